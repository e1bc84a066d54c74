"""Primary-follower replication of a shard."""
