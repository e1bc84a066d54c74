"""The replication stream: after an initial sync and the log, a follower is bitwise identical to its primary."""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Any

import numpy as np
import pytest

from ps import wire
from ps.config import RunConfig
from ps.errors import FrameError
from ps.messages import AssignFollower, ReplicationAck, ReplicationEntry, SyncRequest
from ps.messages.data_plane import Reconnected
from ps.server.build import build_follower
from ps.server.replication.stream import ReplicationReceiver, decode_stream_message, encode_stream_message
from ps.sim.simulator import JOB, Simulator
from ps.transport.base import Message
from ps.types import PeerId

FOLLOWER = PeerId("follower:0")


def test_message_round_trips_arrays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ps.server.replication.stream.CHUNK_BYTES_MAX", 40)
    arrays = [np.arange(30.0).reshape(5, 6), np.zeros((2, 0, 3), np.int64), np.array([True, False]), np.float32(3)]
    kind, meta, decoded = decode_stream_message(
        encode_stream_message("slice", [1, "ä", [None, 2.5]], [np.asarray(original) for original in arrays])
    )
    assert (kind, meta) == ("slice", [1, "ä", [None, 2.5]])
    for original, copy in zip(arrays, decoded, strict=True):
        assert np.asarray(original).dtype == copy.dtype and np.array_equal(original, copy) and copy.flags.writeable


@pytest.mark.parametrize("raw", [[], [np.zeros(3, np.uint8)], encode_stream_message("slice", [], [np.ones(3)])[:1]])
def test_malformed_message_is_rejected(raw: list[Any]) -> None:
    with pytest.raises(FrameError, match="Malformed replication stream message"):
        decode_stream_message(raw)


@pytest.mark.parametrize(
    "options",
    [
        {"optimizer": "adam:lr=0.1", "on_worker_loss": "wait"},
        {"consistency": "async", "optimizer": "dcasgd:lam=0.04+sgd:lr=0.1"},
        {"optimizer": "momentum:lr=0.1,decay=0.9", "compression": "onebit:min_elements=0"},
        {"consistency": "quorum:n=2", "optimizer": "add"},
    ],
    ids=["adam", "compensated", "onebit", "quorum"],
)
@pytest.mark.parametrize(("at", "fill_bytes"), [(0.0, 1 << 20), (0.2, 1 << 20), (0.1, 1)])
def test_follower_started_at_any_time_matches_primary(
    options: dict[str, Any], at: float, fill_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With `fill_bytes=1`, each slice is sent after the previous one is acknowledged, so commits interleave."""
    monkeypatch.setattr("ps.server.replication.stream.SYNC_WINDOW_BYTES", fill_bytes)
    config = RunConfig.check({"workers": 3, "seed": 2, **options})
    sim = Simulator(config, seed=2)
    server, receiver, acks = sim.servers[0], ReplicationReceiver(0, 5, partial(build_follower, config)), []

    def deliver(message: Message) -> None:
        for body in wire.decode(message.header, JOB):
            if isinstance(body, ReplicationEntry):
                acks.append(ack := receiver.receive(body, message.buffers))
                assert ack == ReplicationAck(body.stream, body.position)
        message.release()

    send = server._stream_outbox._send
    server._stream_outbox._send = lambda to, message: deliver(message) if to == FOLLOWER else send(to, message)

    def send_to_primary(body: Any) -> None:
        server.receive(FOLLOWER, Message(wire.encode(JOB, body)), sim.now)

    def train(client: Any) -> None:
        client.register({"w": np.ones((40, 60), np.float32), "b": np.zeros(5)})
        for _ in range(12):
            client.spend(0.02 + 0.01 * client.rank)
            client.push({name: (array + 1) / 4 for name, array in client.pull().items()})
            client.tick()
            while acks:
                sim.at(sim.now, partial(send_to_primary, acks.pop(0)))

    sim.at(at, lambda: send_to_primary(AssignFollower(0, 5)))
    sim.at(at, lambda: send_to_primary(SyncRequest(0, 5, 0)))
    scripts = [sim.run_worker(rank, train) for rank in range(3)]
    for _ in range(100_000):
        if sim.is_finished and not acks:
            break
        while acks:
            send_to_primary(acks.pop(0))
        if not sim.is_empty:
            sim.step()
    assert [script.error for script in scripts] == [None] * 3 and all(script.is_over for script in scripts)
    assert receiver.follower is not None
    assert receiver.follower.values.contents() == server.values.contents()
    assert receiver.follower.ledger.state() == server.shard.ledger.state()


def test_training_does_not_wait_for_unsynced_follower(monkeypatch: pytest.MonkeyPatch) -> None:
    """The follower acknowledges nothing: training still finishes, and the follower never becomes promotable."""
    monkeypatch.setattr("ps.server.replication.stream.SYNC_WINDOW_BYTES", 1)
    sim = Simulator(RunConfig.check({"workers": 1, "consistency": "async", "optimizer": "add"}), seed=1)
    server, sent = sim.servers[0], list[ReplicationEntry]()
    send = server._stream_outbox._send

    def capture(to: PeerId, message: Message) -> None:
        sent.extend(wire.decode(message.header, JOB)) if to == FOLLOWER else send(to, message)

    server._stream_outbox._send = capture

    def send_to_primary(body: Any) -> None:
        server.receive(FOLLOWER, Message(wire.encode(JOB, body)), sim.now)

    def train(client: Any) -> float:
        client.register({"w": np.zeros(4, np.float32), "b": np.zeros(2)})
        send_to_primary(AssignFollower(0, 7))
        send_to_primary(SyncRequest(0, 7, 0))
        for _ in range(5):
            client.push_pull({"w": np.ones(4, np.float32), "b": np.ones(2)})
        return float(client.pull()["w"][0])

    script = sim.run_worker(0, train)
    sim.run()
    assert (script.error, script.result) == (None, 5.0)
    assert sent[-1].position > 5 and not sim.controller.core.replicas.synced


def test_duplicate_sync_request_starts_one_stream() -> None:
    sim = Simulator(RunConfig.check({"workers": 1}), seed=1)
    for body in (
        SyncRequest(0, 7, 0),
        AssignFollower(0, 7),
        SyncRequest(0, 6, 0),
        SyncRequest(0, 7, 0),
        SyncRequest(0, 7, 0),
    ):
        sim.servers[0].receive(FOLLOWER, Message(wire.encode(JOB, body)), 0.0)
    assert sim.servers[0]._streams == 1
    # the follower has missed the start of stream 1
    sim.servers[0].receive(FOLLOWER, Message(wire.encode(JOB, SyncRequest(0, 7, 1))), 0.0)
    assert sim.servers[0]._streams == 2


@pytest.mark.parametrize("lost", [2, 12], ids=["initial sync", "log"])
def test_stream_continues_on_new_connection(lost: int) -> None:
    """A message vanishes with a connection, and later ones arrive before the primary notices."""
    config = RunConfig.check({"workers": 1, "consistency": "async", "optimizer": "momentum:lr=0.1,decay=0.9"})
    sim = Simulator(config, seed=1)
    server, receiver, sent = sim.servers[0], ReplicationReceiver(0, 5, partial(build_follower, config)), count(1)

    def send_to_primary(body: Any) -> None:
        server.receive(FOLLOWER, Message(wire.encode(JOB, body)), sim.now)

    def deliver(to: PeerId, message: Message) -> None:
        if next(sent) == lost:
            sim.at(sim.now + 0.5, partial(send_to_primary, Reconnected()))
        else:
            [body] = wire.decode(message.header, JOB)
            sim.at(sim.now, partial(send_to_primary, receiver.receive(body, message.buffers)))

    def train(client: Any) -> None:
        client.register({"w": np.zeros(4, np.float32), "b": np.zeros(2)})
        send_to_primary(AssignFollower(0, 5))
        send_to_primary(SyncRequest(0, 5, 0))
        for _ in range(10):
            client.push_pull({"w": np.ones(4, np.float32), "b": np.ones(2)})
            client.spend(0.1)

    server._stream_outbox._send = deliver
    script = sim.run_worker(0, train)
    sim.run()
    assert script.error is None and server._streams == 1 and next(sent) > lost
    assert receiver.follower is not None and receiver.follower.values.contents() == server.values.contents()
