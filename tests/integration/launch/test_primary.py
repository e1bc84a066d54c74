"""Tests for the server main loop after losing the controller and while rejoining."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from ps.cluster.join_cluster import ClusterDriver
from ps.config import RunConfig
from ps.control import asyncio_thread
from ps.control.handshake import LinkEnd
from ps.launch.serve import shard_primary
from ps.metrics import Metrics
from ps.testing.transport_helpers import SERVER, WORKER, numbered_message, receive, send
from ps.transport.zmq import ZmqTransport
from ps.web.auth import HttpAuthenticator
from ps.web.http import Request
from ps.web.probes import UNRESPONSIVE_S, ProcessProbes

DEADLINE_S = 60.0


def test_server_without_controller_runs_while_worker_is_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker stays silent for much longer than the timeout, then disconnects without notice."""
    monkeypatch.setattr(shard_primary, "IDLE_S", 0.01)
    server: Any = SimpleNamespace(
        shard=SimpleNamespace(ledger=SimpleNamespace(live_W=np.array([True]))),
        has_unsent=False,
        retry_unsent=lambda: None,
        receive=lambda sender, message, now: message.release(),
        snapshot_metrics=Metrics().snapshot,
        metrics=Metrics(),
    )
    port = ClusterDriver(SERVER)
    port.end = LinkEnd("the controller is gone", failed=True, lost=True)
    port.link = SimpleNamespace(mark_alive=lambda: None, outage=SimpleNamespace(is_partitioned=False))
    port.send_metrics = lambda snapshot: None  # type: ignore[method-assign]
    endpoint = port.transport.listen("tcp://127.0.0.1:0")
    with closing(port.transport), ThreadPoolExecutor(1) as pool:
        with closing(ZmqTransport(WORKER, b"", {SERVER: endpoint}.get)) as worker:
            send(worker, SERVER, numbered_message(0))
            receive(port.transport)  # confirms the connection
            serving = pool.submit(shard_primary._serve_loop, port, server, RunConfig(timeout_s=0.01), None)
            for _ in range(5):
                receive(worker)  # the server's connectivity probe
            assert not serving.done()
        serving.result(DEADLINE_S)


def test_rejoining_server_is_alive_but_not_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    """A server may be on standby for hours, so the idle time of its previous role must not fail the liveness probe."""
    probes, status_codes = ProcessProbes(), []
    ends = [LinkEnd("replaced", failed=False, lost=False, may_rejoin=True), None]
    monkeypatch.setattr(shard_primary, "process_probes", lambda _, insecure: probes)

    def serve_once(*_: object) -> LinkEnd | None:
        status_codes.append(
            [
                probes.handle(Request(path, {}, {}), HttpAuthenticator(None)).status.value
                for path in ("/alive", "/ready")
            ]
        )
        probes.mark_joined("server:0", idle_s=lambda: 2 * UNRESPONSIVE_S)
        return ends.pop(0)

    monkeypatch.setattr(shard_primary, "_serve_once", serve_once)
    shard_primary.serve_shard("127.0.0.1:0", "", None, None)
    assert status_codes == [[200, 503]] * 2


def test_standby_server_keeps_its_event_loop_between_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    """gRPC prints a traceback for each late event of a connection whose loop has been closed."""
    loops = []

    def serve_once(*_: object) -> LinkEnd | None:
        loops.append(asyncio_thread.acquire())
        asyncio_thread.release()
        return LinkEnd("replaced", failed=False, lost=False, may_rejoin=len(loops) < 2)

    monkeypatch.setattr(shard_primary, "_serve_once", serve_once)
    shard_primary.serve_shard("127.0.0.1:0", "", None, None)
    assert loops[0] is loops[1]
