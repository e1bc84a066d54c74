"""The diagnostics behind `psctl doctor`: checks of this machine and of its connectivity to a cluster."""
