"""Monitoring of a running job: worker processes, metrics, terminal output and exit status."""
