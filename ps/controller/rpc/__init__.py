"""The controller as a gRPC service: connections, message routing, failover and crash recovery."""
