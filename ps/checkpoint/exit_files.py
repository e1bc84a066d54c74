"""The files that workers write when they exit, and the entries of a state that are valid only at its own clock."""

EXIT_FILE_PREFIX = "exit-"  # outside the numbered checkpoints; the final checkpoint copies and deletes them

LEASE_STATE_PREFIX = "ps.data."  # the entries that record progress on leased datasets
RESIDUALS = "ps.compression"
EXACT_SLICES = "ps.exact_slices"  # slices that bypassed pull compression after a barrier at the checkpoint's clock
LOCAL_STEPS = "ps.local_steps"
UNSENT_UPDATE_KEYS = RESIDUALS, EXACT_SLICES, LOCAL_STEPS  # restoring outdated ones would apply updates twice
