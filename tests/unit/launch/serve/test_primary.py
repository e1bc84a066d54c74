"""A server process: without its controller, where nobody tells it that all is over, and between two places."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from ps.cluster.processes import ClusterPort
from ps.config import RunConfig
from ps.control.handshake import LinkEnd
from ps.launch.serve import primary
from ps.metrics import Metrics
from ps.testing.peers import SERVER, WORKER, numbered, receive, send
from ps.transport.zmq import ZmqTransport
from ps.web.auth import Guard
from ps.web.http import Request
from ps.web.probes import HANGS_S, Own

DEADLINE_S = 60.0


def test_without_a_controller_it_stays_as_long_as_a_worker_is_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    """One that computes for many times what a wait may take, and says nothing. Its process then ends without a word."""
    monkeypatch.setattr(primary, "IDLE_S", 0.01)
    server: Any = SimpleNamespace(
        shard=SimpleNamespace(ledger=SimpleNamespace(live_W=np.array([True]))),
        has_unsent=False,
        retry_unsent=lambda: None,
        receive=lambda sender, message, now: message.release(),
        measure_tables=lambda: None,
        metrics=Metrics(),
    )
    port = ClusterPort(SERVER)
    port.end = LinkEnd("the controller is gone", failed=True, gone=True)
    port.link = SimpleNamespace(is_at_work=lambda: None)  # type: ignore[assignment]
    port.measured = lambda metrics: None  # type: ignore[method-assign]
    place = port.transport.listen("tcp://127.0.0.1:0")
    with closing(port.transport), ThreadPoolExecutor(1) as pool:
        with closing(ZmqTransport(WORKER, b"", {SERVER: place}.get)) as worker:
            send(worker, SERVER, numbered(0))
            receive(port.transport)  # it is connected
            working = pool.submit(primary._serve_loop, port, server, RunConfig(timeout_s=0.01), None)
            for _ in range(5):
                receive(worker)  # it has looked whether somebody is there
            assert not working.done()
        working.result(DEADLINE_S)


def test_a_server_that_joins_again_is_alive_and_not_ready_until_it_has(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may be a spare one for hours, and nobody says of the place that it had whether it works."""
    own, said = Own(), []
    ends = [LinkEnd("another has its place", failed=False, gone=False, again=True), None]
    monkeypatch.setattr(primary, "own_of_process", lambda _, insecure: own)

    def serve_once(*_: object) -> LinkEnd | None:
        said.append([own.answer(Request(path, {}, {}), Guard(None)).status.value for path in ("/alive", "/ready")])
        own.joined("server:0", idle_s=lambda: 2 * HANGS_S)
        return ends.pop(0)

    monkeypatch.setattr(primary, "_serve_once", serve_once)
    primary.serve_shard("127.0.0.1:0", "", None, None)
    assert said == [[200, 503]] * 2
