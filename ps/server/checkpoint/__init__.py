"""Saving a shard to a checkpoint and restoring it."""
