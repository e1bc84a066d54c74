"""Only peers with the cluster key can reach the controller, and every client reports a key mismatch."""

from __future__ import annotations

import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from ps.control import key_mismatch_diagnosis
from ps.control.admin_client import ask_stop, fetch_status
from ps.control.controller_connection import ControlLink
from ps.control.handshake import Hello
from ps.control.job_submission_client import AgentLink, submit
from ps.control.key_mismatch_diagnosis import check_key
from ps.errors import DeadlineError
from ps.transport.key import Key, OtherKey, make_key, read_key
from tests.integration.control.peers import WAIT_S, ScriptedCluster, send_done

MESSAGES = {
    (0, 1): "uses a different key than .*/two",
    (0, None): "requires a cluster key, but none was given",
    (None, 0): r"uses no key \(or is another program\), but this process uses .*/one",
}
CLIENTS: dict[str, Callable[[str, Key | None], Any]] = {
    "status": lambda address, key: fetch_status(address, WAIT_S, key),
    "stop": lambda address, key: ask_stop(address, "enough", key=key),
    "submit": lambda address, key: next(submit(address, "train.py", [], key)),
    "agent": lambda address, key: AgentLink(address, b"", "/", WAIT_S, key),
    "join": lambda address, key: ControlLink(address, Hello("worker"), print, print, WAIT_S, key),
}


@pytest.fixture
def keys(tmp_path: Path) -> dict[int | None, Key | None]:
    """Two different keys, and None for no key."""
    by_number: dict[int | None, Key | None] = {None: None}
    for number, name in enumerate(("one", "two")):
        make_key(path := str(tmp_path / name))
        by_number[number] = read_key(path)
    return by_number


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize(("controller", "peer"), MESSAGES)
def test_key_mismatch_is_reported(
    keys: dict[int | None, Key | None], client: str, controller: int | None, peer: int | None
) -> None:
    expected = f"{MESSAGES[controller, peer]}. Use the same --key FILE"
    with ScriptedCluster(key=keys[controller]) as cluster, pytest.raises(OtherKey, match=expected):
        CLIENTS[client](cluster.server.address, keys[peer])
    assert cluster.server.outcome == ("the controller was closed", True), "the stop must not succeed"


def test_job_completes_with_matching_key(keys: dict[int | None, Key | None]) -> None:
    with ScriptedCluster(key=keys[0]) as cluster:
        cluster.servers()
        (worker,) = cluster.workers(1)
        assert fetch_status(cluster.server.address, WAIT_S, keys[0])["workers"][0]["state"] == "running"
        send_done(worker, 0)
        assert worker.wait_for_end() == ("all workers are done", False)


def test_absent_controller_is_not_a_key_mismatch(
    keys: dict[int | None, Key | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_mismatch_diagnosis, "PROBE_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        check_key(address, keys[0])
        with pytest.raises(DeadlineError, match=f"Cannot reach a controller at {address}"):
            fetch_status(address, 0.2, keys[0])
    check_key(address, keys[0])
    check_key(address, None)


def test_proxy_closing_connection_is_not_a_key_mismatch(keys: dict[int | None, Key | None]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as proxy, ThreadPoolExecutor(1) as pool:
        check = pool.submit(check_key, f"127.0.0.1:{proxy.getsockname()[1]}", keys[0])
        connection, _ = proxy.accept()
        with connection:
            connection.recv(1 << 16)  # closing with unread input would send a reset
        assert check.result(WAIT_S) is None


def test_invalid_host_name_is_not_a_key_mismatch() -> None:
    check_key("a..b:7070", None)
    check_key(f"{'x' * 70}:7070", None)
