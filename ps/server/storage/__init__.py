"""In-memory parameter values, optimizer state and the per-worker state of compressed pulls."""
