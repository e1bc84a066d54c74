"""The worker side of the protocol, which `ps.client` wraps for training scripts."""
