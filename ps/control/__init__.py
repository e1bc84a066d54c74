"""The gRPC control plane of proto/control.proto: its frames, its handshake and the clients of the controller."""
