"""Keep unit tests fast: one that opens a socket or starts a process fails."""

import os
import socket
import subprocess

import pytest
import zmq

from ps.control.grpc_channels import grpc

FORBIDDEN = [
    (subprocess.Popen, "__init__"),
    (os, "fork"),
    (socket.socket, "bind"),
    (socket.socket, "connect"),
    (zmq.Context, "socket"),
    (grpc.aio, "server"),
    (grpc, "insecure_channel"),
]


@pytest.fixture(scope="module", autouse=True)
def no_sockets_or_processes():
    def fail(*args, **kwargs):
        pytest.fail("This test opens a socket or starts a process. Move it to tests/integration.")

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in FORBIDDEN:
            patch.setattr(owner, name, fail)
        yield
