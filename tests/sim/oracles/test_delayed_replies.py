"""Delayed, lost and retried messages affect neither the parameter values nor the timing of other requests."""

from __future__ import annotations

import numpy as np
import pytest

import ps
from ps import wire
from ps.client.client import Client
from ps.config import RunConfig
from ps.messages import Init
from ps.sim.network import Host, Network
from ps.sim.simulator import JOB, Simulator
from ps.transport.base import Message
from ps.types import PeerId

SLOW = Network(worker=Host(rate=1e7, delay_s=1e-3))


def zeros(size: int) -> np.ndarray[tuple[int], np.dtype[np.float32]]:
    return np.zeros(size, np.float32)


def test_backoff_resets_between_registrations(monkeypatch: pytest.MonkeyPatch) -> None:
    """The sixth registration's lost initial values are resent as quickly as the first one's would be."""

    def train(client: Client) -> list[float]:
        times = [client.now]
        for number in range(6):
            client.register({f"w{number}": zeros(4)})
            times.append(client.now)
        return np.diff(times).tolist()  # type: ignore[no-any-return]

    simulator = Simulator(RunConfig(workers=1, seed=1), seed=1)
    send, seen = simulator.send, [0]

    def lossy(sender: PeerId, to: PeerId, message: Message, replica_id: int = 0) -> None:
        seen[0] += any(isinstance(body, Init) for body in wire.decode(message.header, JOB))
        if seen[0] == 6:
            seen[0] += 1
            message.release()
        else:
            send(sender, to, message, replica_id)

    monkeypatch.setattr(simulator, "send", lossy)
    script = simulator.run_worker(0, train)
    simulator.run()
    assert script.error is None and seen[0] > 6
    resend_s = RunConfig().resend_s
    assert max(script.result[:5]) < resend_s / 2 and resend_s <= script.result[5] < 2 * resend_s


def test_barrier_within_round_preserves_local_steps() -> None:
    def train(client: Client) -> list[float]:
        client.register({"w": zeros(4)})
        seen = []
        for clock in range(4):
            client.push({"w": zeros(4) + 1})
            client.tick()
            if clock == 1:
                client.barrier()
            seen.append(round(float(client.pull()["w"][0]), 3))
        return seen

    options = {"consistency": "downpour:push_every=4,pull_every=4,local_lr=0.1", "optimizer": "sgd:lr=0.1"}
    with ps.LocalCluster(workers=1, seed=1, **options) as cluster:  # type: ignore[arg-type]
        assert cluster.run(train) == [[-0.1, -0.2, -0.3, -0.4]]


def test_reply_to_pull_before_barrier_does_not_revalidate_cache() -> None:
    """An 8 MB reply takes about a second, during which the other worker pushes and both reach the barrier."""

    def train(client: Client) -> float:
        client.register({"large": zeros(2_000_000), "small": zeros(4)})
        grads = {"small": zeros(4) + 1}
        client.barrier()
        if client.rank == 0:
            client.pull_later()
        else:
            client.spend(0.1)
            for _ in range(3):
                client.push(grads).result()
                client.tick()
        client.barrier()
        return float(client.pull()["small"][0])

    options = {"consistency": "ssp:staleness=10", "optimizer": "sgd:lr=1"}
    with ps.LocalCluster(workers=2, seed=1, network=SLOW, **options) as cluster:  # type: ignore[arg-type]
        assert cluster.run(train) == [-1.5, -1.5]


def test_retrying_timed_out_tick_loses_no_update() -> None:
    def train(client: Client) -> int:
        client.register({"w": zeros(1_000_000)})
        timeouts = 0
        for _ in range(8):
            client.push({"w": zeros(1_000_000) + 1})
            while True:
                try:
                    client.tick(timeout=0.05)
                    break
                except ps.DeadlineError:
                    timeouts += 1
        client.barrier()
        return timeouts

    options = {"consistency": "downpour:push_every=2,pull_every=1", "optimizer": "sgd:lr=1", "inflight_clocks": 1}
    with ps.LocalCluster(workers=1, seed=1, network=SLOW, **options) as cluster:  # type: ignore[arg-type]
        assert cluster.run(train)[0] > 0
        assert (cluster.pull()["w"] == -8).all()
