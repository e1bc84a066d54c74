"""Data-plane transports, which move messages between named peers.

`base` defines the interface. `memory` implements it within a process and `zmq` between processes, with zero-copy paths
through shared memory (`shm_*`) and RDMA (`fabric`). `shaped` wraps a transport to emulate slow links.
"""
