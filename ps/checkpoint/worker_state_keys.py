"""The names of built-in entries of a worker's saved state that other processes read."""

DATA_CURSORS = "ps.cursors"  # the position in each statically sharded dataset
MODEL_PREFIX = "ps.model."  # entries that complete the servers' parameters to a whole model
MODEL_BUFFERS = f"{MODEL_PREFIX}buffers"
MODEL_UNTRAINED = f"{MODEL_PREFIX}untrained"  # parameters that the script, not an optimizer, has changed
MODEL_REPLICA = f"{MODEL_PREFIX}replica"  # all that the servers lack of a DistributedDataParallel model, and its clock
# The prefix of server parameters that only average the gradients of a model whose weights the workers hold.
GRADIENT_PREFIX = "ps.gradient."
GRADIENT_FLAGS = "ps.gradient_flags."  # the same, for the flags that accompany each model's gradients
MOMENT = "ps.moment"  # the entry that holds the clock, step point and rank of a saved state
