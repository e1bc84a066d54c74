"""Main loops of server processes."""
