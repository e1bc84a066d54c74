"""HTTP endpoints of a process: health probes, Prometheus metrics and their authentication."""
