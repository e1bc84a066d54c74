"""Child process management: supervision, output capture, signals and resource checks."""
