"""Non-finite gradients and malformed frames are reported and counted, and do not affect other workers."""

from __future__ import annotations

import logging
from typing import Any

import numpy as np
import pytest

from ps import wire
from ps.client.client import Client
from ps.errors import PeerError
from ps.messages import Push
from ps.sim.link_faults import LinkFaults
from ps.sim.script_threads import Script
from ps.sim.simulator import JOB, Simulator
from ps.transport.base import Message
from ps.types import Clock, PeerId, WorkerId, server_peer, worker_peer
from ps.worker.ops.push_future import Refused
from tests.sim.helpers import MODELS, simulate


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize(("seed", "model"), list(enumerate(MODELS)))
def test_nonfinite_push_is_dropped_and_reported(
    seed: int, model: str, bad: float, caplog: pytest.LogCaptureFixture
) -> None:
    """The run continues as if the worker had not pushed in that clock."""
    workers, clocks = 2, 6

    def train(client: Client) -> tuple[Any, int]:
        shape = (workers, clocks)
        client.register({"w": np.zeros(shape, np.float32), "b": np.zeros(3)})
        result: Any = None
        for clock in range(clocks):
            client.pull()
            one_hot = np.zeros(shape, np.float32)
            one_hot[client.rank, clock] = 1
            is_poisoned = (client.rank, clock) == (1, 2)
            future = client.push({"w": one_hot, "b": np.full(3, bad if is_poisoned else 1.0)})
            if is_poisoned:
                result = list(future.verdicts().values())
            client.tick()
        client.barrier()
        return result, client.metrics.snapshot().total("nonfinite_pushes")

    with caplog.at_level(logging.WARNING, "ps"):
        run = simulate(train, seed=seed, workers=workers, consistency=model, optimizer="add")
    results, counts = zip(*run.results, strict=True)
    assert counts == (0, 1), run.describe(f"counted {counts}")
    assert isinstance(results[1][0], Refused) and "b" in results[1][0].reason, run.describe(f"result {results[1]}")
    assert "worker 1" in caplog.text and "clock 2" in caplog.text and " b" in caplog.text, run.describe(caplog.text)
    assert run.counter_total("nonfinite_pushes") == 0, run.describe("the non-finite push reached a server")
    if model.partition(":")[0] in ("bsp", "ssp", "async"):
        expected = np.ones((workers, clocks), np.float32)
        expected[1, 2] = 0
        assert (run.final()["w"] == expected).all(), run.describe(f"updates: {run.final()['w']}")
    assert all(np.isfinite(value).all() for value in run.final().values()), run.describe(
        "non-finite values on a server"
    )


@pytest.mark.parametrize("model", ["bsp", "async", "ssp:staleness=1", "quorum:n=1"])
def test_server_rejects_nonfinite_frame_and_fences_worker(model: str) -> None:
    """Rank 1 bypasses the client-side check and sends NaN."""
    errors: list[str] = []

    def train(client: Client) -> None:
        client.register({"w": np.zeros(5, np.float32)})
        for clock in range(4):
            client.pull()
            if (client.rank, clock) == (1, 2):
                client._worker.pusher.push({"w": np.full(5, np.nan, np.float32)}, 1.0, True, 1.0)
                client.tick()
                with pytest.raises(PeerError) as caught:
                    client.pull()
                errors.append(str(caught.value))
                raise caught.value
            client.push({"w": np.ones(5, np.float32)})
            client.tick()

    run = simulate(train, seed=3, workers=2, consistency=model, optimizer="add", faults=LinkFaults(), fails=True)
    assert run.counter_total("nonfinite_pushes") == 1, run.describe(f"counted {run.counter_total('nonfinite_pushes')}")
    assert "Worker 1" in errors[0] and "'w'" in errors[0] and "fenced" in errors[0], run.describe(errors[0])
    assert np.isfinite(run.final()["w"]).all(), run.describe(f"values {run.final()['w']}")
    assert not run.scripts[0].error or "worker 1" in str(run.scripts[0].error), run.describe(str(run.scripts[0].error))


def test_malformed_frames_from_unknown_peer_are_harmless() -> None:
    """The headers are well formed, but name invalid sizes, slices and ranks."""
    bad_pushes = [
        (1, [0], [1], 4),  # too short
        (1, [0], [1], 44),  # too long
        (1, [7], [1], 20),  # no such slice
        (9, [0], [1], 20),  # no such worker
        (-1, [0], [1], 20),
        (1, [0, 0], [1, 2], 20),  # one buffer for two slices
    ]

    def unknown_peer(script: Script) -> int:
        script.spend(0.05)
        for rank, slices, numbers, size in bad_pushes:
            body = Push(WorkerId(rank), 1, Clock(0), 1.0, slices, numbers, [0] * len(slices))
            script.send_nowait(server_peer(0), Message(wire.encode(JOB, body), [np.zeros(size, np.uint8)]))
        script.send_nowait(server_peer(0), Message(b"\xff\x00 not a header"))
        script.spend(0.5)
        return len(script.inbox)

    def train(client: Client) -> None:
        client.register({"w": np.zeros(5, np.float32)})
        for _ in range(5):
            client.pull()
            client.spend(0.05)
            client.push({"w": np.ones(5, np.float32)})
            client.tick()

    def plan(sim: Simulator) -> None:
        sim.spawn(PeerId("unknown:0"), unknown_peer)

    run = simulate(
        {0: train}, seed=1, workers=1, servers=1, consistency="async", optimizer="add", faults=LinkFaults(), plan=plan
    )
    assert (run.final()["w"] == 5).all(), run.describe(f"values {run.final()['w']}")
    assert run.counter_total("rejected_messages") >= 3, run.describe(
        f"{run.counter_total('rejected_messages')} rejected"
    )
    assert run.sim.scripts[worker_peer(0)].error is None
