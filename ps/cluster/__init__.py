"""Ways to start or join a cluster: `LocalCluster`, `connect`, and their thread and process backends."""
