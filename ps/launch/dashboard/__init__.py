"""The page of a run, and its metrics for Prometheus, served by the process of its controller."""
