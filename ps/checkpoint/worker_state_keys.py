"""The names of built-in entries of a worker's saved state that other processes read."""

DATA_CURSORS = "ps.cursors"  # the position in each statically sharded dataset
MODEL_PREFIX = "ps.model."  # entries that complete the servers' parameters to a whole model
MODEL_BUFFERS = f"{MODEL_PREFIX}buffers"
MODEL_UNTRAINED = f"{MODEL_PREFIX}untrained"  # parameters that the script, not an optimizer, has changed
MOMENT = "ps.moment"  # the entry that holds the clock, step point and rank of a saved state
