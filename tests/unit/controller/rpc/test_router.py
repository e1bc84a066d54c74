"""The router fails the job, rather than hanging, on a stalled server or an exception in the core."""

from __future__ import annotations

import asyncio

import pytest

from ps import wire
from ps.config import RunConfig
from ps.control import outbox
from ps.control.frames import Body, read_from_controller, to_controller
from ps.control.handshake import Goodbye, Hello, Welcome
from ps.controller.rpc.connection import Line
from ps.controller.rpc.router import Hub
from ps.messages import Enroll, Placed
from ps.types import WorkerId

JOB = bytes(16)


def join(router: Hub, hello: Hello) -> Line:
    connection = router.open()
    router.receive(connection, to_controller(hello))
    return connection


def test_server_that_stops_reading_is_dropped_and_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "BYTES_MAX", 4096)

    async def scenario() -> None:
        router = Hub(RunConfig(), JOB, 60.0, lambda: None)
        server, worker = join(router, Hello("server", data_address="tcp://h:1")), join(router, Hello("worker"))
        router.receive(worker, to_controller(Body(wire.encode(JOB, Enroll(WorkerId(-1), False, 1)))))
        for _ in range(1000):
            router.receive(server, to_controller(Body(wire.encode(JOB, Placed(7, 1)))))
            if server.cut.is_set():
                break
        assert server.cut.is_set() and not worker.cut.is_set()
        router.closed(server)
        assert router.core.stopped is not None
        assert "server 0 was lost (it stopped reading control messages)" in router.core.stopped.reason
        router.finish()
        raw = [frame for _ in range(4) if (frame := await worker.outbox.take()) is not None]
        first, *_, last = map(read_from_controller, raw)
        assert isinstance(first, Welcome) and isinstance(last, Goodbye) and last.failed

    asyncio.run(scenario())


def test_exception_in_core_fails_job(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        router = Hub(RunConfig(), JOB, 60.0, lambda: None)
        monkeypatch.setattr(router.core, "handle", lambda *event: 1 // 0)
        server = join(router, Hello("server", data_address="tcp://h:1"))
        router.receive(server, to_controller(Body(wire.encode(JOB, Placed(0, 1)))))
        assert router.outcome is not None and "ZeroDivisionError" in router.outcome[0] and router.outcome[1]

    asyncio.run(scenario())
