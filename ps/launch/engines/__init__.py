"""Launcher backends ("engines") with which `psctl run --on ENGINE` starts processes on remote hosts.

A backend supplies host names and a command that runs a program on a host with its stdio forwarded. The rest is shared:
`host_probe` checks each host, `placement` assigns processes to hosts, `remote_exec` runs on the host, and
`remote_process_proxy` represents it locally. Backends without stdio forwarding (Kubernetes, Ray, Spark) use the
`stdio_tunnel_*` modules.
"""
