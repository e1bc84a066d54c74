"""Data-plane authentication: TCP clients need the cluster key, and IPC clients must run as the same user."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from ps.testing.transport_helpers import SERVER, WORKER, ReleaseCounter, receive, send, send_until_unreachable
from ps.transport.base import Message
from ps.transport.key import Key, make_key, read_key
from ps.transport.zmq import ZmqTransport

JOB = bytes(16)
DEADLINE_S = 30.0
OTHER_UID = 65534

# Connects as the given user and prints the first byte received in hex, or an empty line if it is disconnected.
CONNECT_SCRIPT = """
import os, socket, sys
os.setuid(int(sys.argv[2]))
with socket.socket(socket.AF_UNIX) as client:
    client.settimeout(20)
    client.connect("\\0" + sys.argv[1])
    try:
        print(client.recv(1).hex())
    except ConnectionResetError:
        print()
"""


@pytest.fixture
def keys(tmp_path: Path) -> list[Key]:
    """Two different cluster keys."""
    paths = [str(tmp_path / name) for name in ("one", "two")]
    for path in paths:
        make_key(path)
    return [read_key(path) for path in paths]


@pytest.mark.parametrize(("server", "worker"), [(0, 1), (0, None), (None, 0)])
def test_mismatched_or_missing_key_is_rejected(keys: list[Key], server: int | None, worker: int | None) -> None:
    """A client that has a key gets an error that suggests a key mismatch."""
    server_key, client_key = (None if number is None else keys[number] for number in (server, worker))
    with closing(ZmqTransport(SERVER, JOB, key=server_key)) as listener:
        endpoint = {SERVER: listener.listen("tcp://127.0.0.1:0")}
        releases = ReleaseCounter()
        with closing(ZmqTransport(WORKER, JOB, endpoint.get, key=client_key)) as client:
            send_until_unreachable(client, releases)
            with pytest.raises(Exception, match="same key" if client_key else "has not responded at"):
                client.send_nowait(SERVER, Message(b"again"))
        releases.assert_each_released_once()
        assert listener.recv(0.0) is None


def test_rejected_client_does_not_block_authorized_client(keys: list[Key]) -> None:
    with closing(ZmqTransport(SERVER, JOB, key=keys[0])) as listener:
        endpoint = {SERVER: listener.listen("tcp://127.0.0.1:0")}
        with (
            closing(ZmqTransport(WORKER, JOB, endpoint.get, key=keys[1])) as unauthorized,
            closing(ZmqTransport(WORKER, JOB, endpoint.get, key=keys[0])) as authorized,
        ):
            unauthorized.send_nowait(SERVER, Message(b"unauthorized"))
            send(authorized, SERVER, Message(b"authorized"))
            sender, message = receive(listener)
            assert (sender, message.header) == (WORKER, b"authorized")


def test_ipc_endpoint_rejects_other_users() -> None:
    if os.getuid() != 0:
        pytest.skip("connecting as another user requires root")
    with closing(ZmqTransport(SERVER, JOB)) as listener:
        endpoint = listener.listen(f"ipc://@ps-test-{os.getpid()}").removeprefix("ipc://@")
        results = []
        for user in (0, OTHER_UID):
            command = [sys.executable, "-I", "-S", "-c", CONNECT_SCRIPT, endpoint, str(user)]
            results.append(subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S))
    assert [(result.stdout, result.stderr) for result in results] == [("ff\n", ""), ("\n", "")]
