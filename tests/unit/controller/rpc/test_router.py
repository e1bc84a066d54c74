"""The router fails the job, rather than hanging, on a stalled server or an exception in the core."""

from __future__ import annotations

import asyncio

import pytest

from ps import wire
from ps.config import RunConfig
from ps.control import bounded_send_queue
from ps.control.frames import MessageFrame, decode_controller_frame, encode_peer_frame
from ps.control.handshake import ControlWelcome, Goodbye, Hello
from ps.controller.rpc.connection import ControlConnection
from ps.controller.rpc.router import Router
from ps.messages import Enroll, SlicesPlaced
from ps.types import WorkerId

JOB = bytes(16)


def join(router: Router, hello: Hello) -> ControlConnection:
    connection = router.open()
    router.receive(connection, encode_peer_frame(hello))
    return connection


def test_server_that_stops_reading_is_dropped_and_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounded_send_queue, "BYTES_MAX", 4096)

    async def scenario() -> None:
        router = Router(RunConfig(), JOB, 60.0, lambda: None)
        server, worker = join(router, Hello("server", data_address="tcp://h:1")), join(router, Hello("worker"))
        router.receive(worker, encode_peer_frame(MessageFrame(wire.encode(JOB, Enroll(WorkerId(-1), False, 1)))))
        for _ in range(1000):
            router.receive(server, encode_peer_frame(MessageFrame(wire.encode(JOB, SlicesPlaced(7, 1)))))
            if server.abort.is_set():
                break
        assert server.abort.is_set() and not worker.abort.is_set()
        router.on_closed(server)
        assert router.core.stopped is not None
        assert "server 0 was lost (it stopped reading control messages)" in router.core.stopped.reason
        router.finish()
        raw = [frame for _ in range(4) if (frame := await worker.outbox.get()) is not None]
        first, *_, last = map(decode_controller_frame, raw)
        assert isinstance(first, ControlWelcome) and isinstance(last, Goodbye) and last.failed

    asyncio.run(scenario())


def test_exception_in_core_fails_job(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        router = Router(RunConfig(), JOB, 60.0, lambda: None)
        monkeypatch.setattr(router.core, "handle", lambda *event: 1 // 0)
        server = join(router, Hello("server", data_address="tcp://h:1"))
        router.receive(server, encode_peer_frame(MessageFrame(wire.encode(JOB, SlicesPlaced(0, 1)))))
        assert router.outcome is not None and "ZeroDivisionError" in router.outcome[0] and router.outcome[1]

    asyncio.run(scenario())
