"""Controller restarts: peers reconnect, and no message is lost or duplicated."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from ps.config import RunConfig
from ps.control.handshake import Hello
from ps.controller.rpc.router import Router
from ps.controller.rpc.service import ControlServer
from ps.controller.rpc.wal import WriteAheadLog
from ps.errors import StoppedError
from ps.messages import (
    Barrier,
    BarrierOpen,
    CheckpointFileWritten,
    ProgressReport,
    Register,
    RegisterReply,
    RegistrationReady,
    Waiting,
)
from ps.types import Clock, WorkerId
from tests.integration.control.peers import SPEC, WAIT_S, ScriptedPeer, confirm_placement, send_done


class RestartableJob:
    """A job with scripted peers whose controller can be stopped and restarted."""

    def __init__(self, folder: Path, **options: Any) -> None:
        self.path, self.config = folder / "state", RunConfig(**options)
        self.peers: list[ScriptedPeer] = []
        self.start_controller()

    def start_controller(self) -> None:
        """Start a controller, on the previous one's port if there was one."""
        log = WriteAheadLog(self.path, self.config)
        previous = {} if log.is_new else {"port": log.port, "job": log.job}
        self.server = ControlServer(self.config, log=log, **previous)
        self.server.start()

    def drop_controller(self) -> None:
        """Wait until all peers are connected, then drop the controller without a Goodbye."""
        for peer in self.peers:
            assert peer.link._connected.wait(WAIT_S)
        self.server.detach()
        for peer in self.peers:
            end = peer.ends.get(timeout=WAIT_S)
            assert end.lost and end.may_reconnect

    def restart(self) -> None:
        self.drop_controller()
        self.start_controller()

    def join(self, role: Any, **hello: Any) -> ScriptedPeer:
        peer = ScriptedPeer(self.server.address, self.server.job, Hello(role, **hello))
        self.peers.append(peer)
        return peer

    def close(self) -> None:
        """Close and drop everything: pytest keeps this object, and gRPC keeps its thread while any link exists."""
        while self.peers:
            self.peers.pop().link.close()
        self.server.close()
        del self.server


@pytest.fixture
def job(tmp_path: Path) -> Iterator[RestartableJob]:
    restartable = RestartableJob(tmp_path, workers=2)
    yield restartable
    restartable.close()


def test_job_survives_controller_restart_at_every_step(job: RestartableJob) -> None:
    """Messages that are in flight or sent during an outage are delivered exactly once."""
    server = job.join("server", data_address="tcp://127.0.0.1:1001")
    server.send(CheckpointFileWritten(1, "a checkpoint file", 0, 0))  # ignored during replay
    job.restart()
    workers = [job.join("worker") for _ in range(2)]
    for rank, peer in enumerate(workers):
        peer.enroll(nonce=5 + rank)
    workers[0].send(Register(WorkerId(0), 1, 0, (SPEC,)))
    job.restart()
    confirm_placement(server, 0)
    assert workers[0].expect(RegisterReply).initialize
    job.drop_controller()
    workers[0].send(RegistrationReady(WorkerId(0), 1, 0))  # sent while the controller is down
    for clock in range(200):
        workers[0].send(ProgressReport(WorkerId(0), 1, Clock(clock)))
    job.start_controller()
    workers[1].send(Register(WorkerId(1), 1, 0, (SPEC,)))
    for peer in workers:
        while isinstance(body := peer.inbox.get(timeout=WAIT_S), Waiting):
            pass
        assert isinstance(body, RegisterReply) and not body.initialize
    workers[0].send(Barrier(WorkerId(0), 1, 1, True))
    job.restart()
    workers[1].send(Barrier(WorkerId(1), 1, 1, True))
    assert [peer.expect(BarrierOpen).number for peer in workers] == [1, 1]
    send_done(workers[0], 0)
    job.restart()
    send_done(workers[1], 1)
    assert [peer.wait_for_end() for peer in job.peers] == [("all workers are done", False)] * 3
    assert job.server.wait(WAIT_S) and not job.path.exists()
    assert server.inbox.empty() and all(peer.inbox.empty() for peer in workers)


def test_peer_reconnecting_after_job_end_receives_outcome(job: RestartableJob) -> None:
    server = job.join("server", data_address="tcp://127.0.0.1:1001")
    for rank in range(2):
        job.join("worker").enroll(rank)
    job.drop_controller()
    server.link._task.cancel()
    job.start_controller()
    for rank, peer in enumerate(job.peers[1:]):
        send_done(peer, rank)
    assert [peer.wait_for_end() for peer in job.peers[1:]] == [("all workers are done", False)] * 2
    with pytest.raises(StoppedError, match="all workers are done"):
        job.join("server", data_address="tcp://127.0.0.1:1001", line=server.link.welcome.line, job=server.job)
    assert job.server.wait(WAIT_S)


def test_replay_reproduces_messages_and_sequence_numbers(job: RestartableJob) -> None:
    """Reconnecting peers rely on this to identify the last message that they received."""
    server = job.join("server", data_address="tcp://127.0.0.1:1001")
    workers = [job.join("worker") for _ in range(2)]
    for rank, peer in enumerate(workers):
        peer.enroll(nonce=rank)
        peer.send(Register(WorkerId(rank), 1, 0, (SPEC,)))
    confirm_placement(server, 0)
    assert workers[0].expect(RegisterReply).initialize
    connections = dict(job.server._router.connections.by_number)
    job.drop_controller()
    sent = {number: connection.resend_buffer.unacknowledged() for number, connection in connections.items()}

    async def replay() -> dict[int, list[bytes]]:
        log = WriteAheadLog(job.path, job.config)
        router = Router(job.config, job.server.job, 60.0, lambda: None, log=log)
        router.recover()
        log.close()
        return {
            number: connection.resend_buffer.unacknowledged()
            for number, connection in router.connections.by_number.items()
        }

    replayed = asyncio.run(replay())
    job.start_controller()  # otherwise the workers' links would wait for a controller when closing
    assert replayed == sent and any(sent.values())


def test_peer_does_not_abandon_connection_that_reached_controller(
    job: RestartableJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A busy controller replies late. If the peer disconnected before then, it would be declared lost."""
    monkeypatch.setattr("ps.control.controller_connection.RECONNECT_TIMEOUT_S", 1e-3)
    job.join("server", data_address="tcp://127.0.0.1:1001")
    workers = [job.join("worker") for _ in range(2)]
    for rank, peer in enumerate(workers):
        peer.enroll(rank)
    for _ in range(6):
        job.restart()
    for rank, peer in enumerate(workers):
        send_done(peer, rank)
    assert [peer.wait_for_end() for peer in job.peers] == [("all workers are done", False)] * 3


def test_peer_that_does_not_reconnect_is_lost(job: RestartableJob, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ps.controller.rpc.reconnect.RECONNECT_S", 0.1)
    job.config = RunConfig(workers=2, timeout_s=0.2)
    job.path = job.path.with_name("other")
    job.server.close()
    job.start_controller()
    job.join("server", data_address="tcp://127.0.0.1:1001")
    for _ in range(2):
        job.join("worker").enroll()
    job.drop_controller()
    for peer in job.peers[1:]:
        peer.link._task.cancel()  # simulate a crash
    job.start_controller()
    assert job.server.wait(WAIT_S) and job.server.outcome is not None
    assert "it did not reconnect after the controller restarted" in job.server.outcome[0]


def test_job_whose_servers_died_too_gives_way_to_new_ones(job: RestartableJob, tmp_path: Path) -> None:
    job.config = RunConfig(timeout_s=2, checkpoint_dir=str(tmp_path / "checkpoints"))
    job.path = job.path.with_name("other")
    job.server.close()
    job.start_controller()
    job.join("server", data_address="tcp://127.0.0.1:1001")
    job.join("worker").enroll()
    job.drop_controller()
    for peer in job.peers:
        peer.link._task.cancel()  # simulate a crash
    job.start_controller()
    port = int(job.server.address.rpartition(":")[2])
    with ThreadPoolExecutor(1) as pool:
        hello = Hello("server", data_address="tcp://127.0.0.1:1002")
        new = pool.submit(ScriptedPeer, job.server.address, b"", hello)
        deadline = time.monotonic() + WAIT_S
        while not job.server.status()["abandoned"]:
            assert time.monotonic() < deadline
            time.sleep(0.02)
        job.server.detach()
        assert not job.path.exists()
        job.server = ControlServer(job.config, port=port)
        job.server.start()
        job.peers.append(new.result())
    assert job.server.status()["servers"][0]["address"] == hello.data_address
