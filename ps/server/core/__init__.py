"""The shard state machine, without I/O: push deduplication, commit order, pull gating and membership."""
