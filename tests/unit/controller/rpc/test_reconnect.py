"""A controller dies and is started again: its peers come back, and nothing that it was told is lost."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ps.config import RunConfig
from ps.control.handshake import Hello
from ps.controller.rpc.recovery import Lasting
from ps.controller.rpc.router import Hub
from ps.controller.rpc.service import ControlServer
from ps.controller.rpc.wal import EventLog
from ps.errors import ConfigError, StoppedError
from ps.messages import Barrier, BarrierOpen, BatchReady, Progress, Register, Registered, Waiting, Written
from ps.types import Clock, WorkerId
from tests.unit.control.peers import SPEC, WAIT_S, Peer, done, place


class Lives:
    """One run's controllers, one after the other, and its peers."""

    def __init__(self, folder: Path, **options: Any) -> None:
        self.path, self.config = folder / "state", RunConfig(**options)
        self.peers: list[Peer] = []
        self.begin()

    def begin(self) -> None:
        """The next controller, where the last one listened."""
        log = EventLog(self.path, self.config)
        old = {} if log.is_new else {"port": log.port, "job": log.job}
        self.server = ControlServer(self.config, log=log, **old)
        self.server.start()

    def end(self) -> None:
        """The controller ends without a word, once all peers of the one before have found it."""
        for peer in self.peers:
            assert peer.link._here.wait(WAIT_S)
        self.server.leave()
        for peer in self.peers:
            end = peer.ends.get(timeout=WAIT_S)
            assert end.gone and end.stays

    def again(self) -> None:
        """Another one begins at once."""
        self.end()
        self.begin()

    def join(self, role: Any, **hello: Any) -> Peer:
        peer = Peer(self.server.address, self.server.job, Hello(role, **hello))
        self.peers.append(peer)
        return peer

    def close(self) -> None:
        """Nothing is kept: pytest keeps this object, and gRPC its thread until the last of its own goes."""
        while self.peers:
            self.peers.pop().link.close()
        self.server.close()
        del self.server


@pytest.fixture
def lives(tmp_path: Path) -> Iterator[Lives]:
    made = Lives(tmp_path, workers=2)
    yield made
    made.close()


def test_a_run_goes_on_whenever_its_controller_ends(lives: Lives) -> None:
    """It does so between any two steps; what peers say meanwhile, and what was under way to them, arrives once."""
    server = lives.join("server", data_address="tcp://127.0.0.1:1001")
    server.say(Written(1, "a part of a checkpoint", 0, 0))  # which the next controller begins anew
    lives.again()
    workers = [lives.join("worker") for _ in range(2)]
    for rank, peer in enumerate(workers):
        peer.enroll(nonce=5 + rank)
    workers[0].say(Register(WorkerId(0), 1, 0, (SPEC,)))
    lives.again()
    place(server, 0)
    assert workers[0].expect(Registered).initialise
    lives.end()
    workers[0].say(BatchReady(WorkerId(0), 1, 0))  # while nobody is there
    for clock in range(200):
        workers[0].say(Progress(WorkerId(0), 1, Clock(clock)))
    lives.begin()
    workers[1].say(Register(WorkerId(1), 1, 0, (SPEC,)))
    for peer in workers:
        while isinstance(body := peer.inbox.get(timeout=WAIT_S), Waiting):
            pass
        assert isinstance(body, Registered) and not body.initialise
    workers[0].say(Barrier(WorkerId(0), 1, 1, True))
    lives.again()
    workers[1].say(Barrier(WorkerId(1), 1, 1, True))
    assert [peer.expect(BarrierOpen).number for peer in workers] == [1, 1]
    done(workers[0], 0)
    lives.again()
    done(workers[1], 1)
    assert [peer.end() for peer in lives.peers] == [("all workers are done", False)] * 3
    assert lives.server.wait(WAIT_S) and not lives.path.exists()
    assert server.inbox.empty() and all(peer.inbox.empty() for peer in workers)


def test_who_comes_back_behind_the_end_hears_of_it(lives: Lives) -> None:
    server = lives.join("server", data_address="tcp://127.0.0.1:1001")
    for rank in range(2):
        lives.join("worker").enroll(rank)
    lives.end()
    server.link._life.cancel()
    lives.begin()
    for rank, peer in enumerate(lives.peers[1:]):
        done(peer, rank)
    assert [peer.end() for peer in lives.peers[1:]] == [("all workers are done", False)] * 2
    with pytest.raises(StoppedError, match="all workers are done"):
        lives.join("server", data_address="tcp://127.0.0.1:1001", line=server.link.welcome.line, job=server.job)
    assert lives.server.wait(WAIT_S)


def test_the_same_events_give_the_same_messages(lives: Lives) -> None:
    """So a peer can say by a number what it has got from a controller that is dead."""
    server = lives.join("server", data_address="tcp://127.0.0.1:1001")
    workers = [lives.join("worker") for _ in range(2)]
    for rank, peer in enumerate(workers):
        peer.enroll(nonce=rank)
        peer.say(Register(WorkerId(rank), 1, 0, (SPEC,)))
    place(server, 0)
    assert workers[0].expect(Registered).initialise
    lines = dict(lives.server._hub.connections.by_number)
    lives.end()
    sent = {number: line.kept.left() for number, line in lines.items()}

    async def repeat() -> dict[int, list[bytes]]:
        log = EventLog(lives.path, lives.config)
        hub = Hub(lives.config, lives.server.job, 60.0, lambda: None, log=log)
        hub.recover()
        log.close()
        return {number: line.kept.left() for number, line in hub.connections.by_number.items()}

    repeated = asyncio.run(repeat())
    lives.begin()  # else workers wait for it to say how they end
    assert repeated == sent and any(sent.values())


def test_who_was_heard_is_not_given_up_by_its_own_impatience(lives: Lives, monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy controller answers late. Had the peer hung up by then, its run would have lost it."""
    monkeypatch.setattr("ps.control.link.ANEW_S", 1e-3)
    lives.join("server", data_address="tcp://127.0.0.1:1001")
    workers = [lives.join("worker") for _ in range(2)]
    for rank, peer in enumerate(workers):
        peer.enroll(rank)
    for _ in range(6):
        lives.again()
    for rank, peer in enumerate(workers):
        done(peer, rank)
    assert [peer.end() for peer in lives.peers] == [("all workers are done", False)] * 3


def test_who_does_not_come_back_is_lost(lives: Lives, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ps.controller.rpc.reconnect.BACK_S", 0.1)
    lives.config = RunConfig(workers=2, timeout_s=0.2)
    lives.path = lives.path.with_name("other")
    lives.server.close()
    lives.begin()
    lives.join("server", data_address="tcp://127.0.0.1:1001")
    for _ in range(2):
        lives.join("worker").enroll()
    lives.end()
    for peer in lives.peers[1:]:
        peer.link._life.cancel()  # its process dies
    lives.begin()
    assert lives.server.wait(WAIT_S) and lives.server.outcome is not None
    assert "it has not come back to the controller" in lives.server.outcome[0]


def test_the_file_of_another_run_is_refused(tmp_path: Path) -> None:
    path, config = tmp_path / "deep" / "state", RunConfig(workers=3)
    log = EventLog(path, config)
    log.begin(config, bytes(16), "127.0.0.1:7070")
    log.write(1.0, "timer")
    log.close()
    with pytest.raises(ConfigError, match=r"workers: expected 3 as in .*state, whose run goes on, got 4"):
        EventLog(path, RunConfig(workers=4))
    with path.open("ab") as file:
        file.write(b"\x94\x01")  # it was killed while it wrote
    again = EventLog(path, config)
    again.close()
    assert (again.entries, again.port, again.job) == ([[1.0, "timer"]], 7070, bytes(16))
    path.write_text("a letter")
    with pytest.raises(ConfigError, match="expected the file of a controller of this release"):
        EventLog(path, config)
    with pytest.raises(ConfigError, match="expected a file that can be written"):
        EventLog(tmp_path, config)


def test_two_controllers_cannot_have_one_file(tmp_path: Path) -> None:
    log = EventLog(tmp_path / "state", RunConfig())
    with pytest.raises(ConfigError, match="expected a file that no other controller has"):
        EventLog(tmp_path / "state", RunConfig())
    log.close()


def test_on_a_full_disk_the_run_goes_on_and_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = EventLog(tmp_path / "state", RunConfig())
    log.begin(RunConfig(), bytes(16), "127.0.0.1:7070")
    lasting, size = Lasting(log), log.path.stat().st_size
    with log._file as whole, Path("/dev/full").open("ab", buffering=0) as full:
        monkeypatch.setattr(log, "_file", full)
        with lasting.event("timer"):
            pass
        assert whole.tell() == size
    assert lasting.log is None and "No space left on device; from now on the run ends" in lasting.failed
