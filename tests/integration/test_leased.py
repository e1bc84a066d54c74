"""`ps.data.leased` end to end, with threads and in the simulator."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

import ps
from tests.integration.helpers import DEADLINE_S, make_cluster, run

EXAMPLES = 60


def train(client: ps.Client, begin: Callable[[], object] = int) -> list[int]:
    """Train and return the examples that this worker processed. `begin` is called after registration."""
    client.register({"w": np.zeros(EXAMPLES, np.float32)})
    begin()
    seen: list[int] = []
    for indices in ps.data.leased(EXAMPLES, client, batch=4, epochs=2, lease=10):
        client.pull()
        grad = np.zeros(EXAMPLES, np.float32)
        grad[indices] = 1 / len(indices)
        client.push({"w": grad}, weight=len(indices))
        client.tick()
        seen += indices.tolist()
    return seen


@pytest.mark.parametrize("model", ["bsp", "ssp:staleness=2", "async"])
def test_each_example_is_processed_once_per_epoch(seed: int | None, model: str) -> None:
    per_worker = run(seed, train, workers=3, servers=2, consistency=model, optimizer="add")
    assert sorted(i for examples in per_worker for i in examples) == sorted(2 * list(range(EXAMPLES)))


@pytest.mark.parametrize("model", ["bsp", "async"])
def test_killed_workers_examples_are_reassigned(model: str) -> None:
    held = threading.Event()

    def body(client: ps.Client) -> list[int]:
        if client.rank == 0:
            return train(client, lambda: held.wait(DEADLINE_S))  # wait until worker 1 holds a lease
        client.register({"w": np.zeros(EXAMPLES, np.float32)})
        next(ps.data.leased(EXAMPLES, client, batch=4, epochs=2, lease=10))
        local.kill("worker:1")
        held.set()
        client.pull()
        raise AssertionError("a killed worker must not continue")

    with make_cluster(None, workers=2, consistency=model, optimizer="add") as local:
        first, killed = local.run(body, timeout=DEADLINE_S)
        assert killed is None and sorted(first) == sorted(2 * list(range(EXAMPLES)))
        assert (local.pull()["w"] == 2).all()


def test_timeout_names_lease_holder() -> None:
    """An idle but live worker holds the last lease, so it cannot be reassigned."""
    finished = threading.Event()

    def hold_lease(client: ps.Client) -> str:
        client.register({"w": np.zeros(1, np.float32)})
        batches = ps.data.leased(8, client, batch=8, epochs=1, timeout=0.3)
        if client.rank == 1:
            next(batches)
        client.barrier()
        if client.rank == 1:
            finished.wait(DEADLINE_S)
            return ""
        with pytest.raises(ps.DeadlineError) as caught:
            next(batches)
        finished.set()
        return str(caught.value)

    with make_cluster(None, workers=2, consistency="async") as local:
        message, _ = local.run(hold_lease, timeout=DEADLINE_S)
    assert message.startswith("Timed out after 0.3 s: dataset 'data': waiting for worker 1 (clock 0, last seen ")
    assert message.endswith(" s ago), which holds the remaining examples")


def test_dataset_size_mismatch_raises(seed: int | None) -> None:
    def lease_different_sizes(client: ps.Client) -> None:
        client.register({"w": np.zeros(1, np.float32)})
        list(ps.data.leased(8 + client.rank, client, batch=8, epochs=1))

    with pytest.raises(ps.ConfigError, match=r"worker \d: dataset 'data': expected [89] examples like the other"):
        run(seed, lease_different_sizes, consistency="async")


def test_files_can_be_leased_by_index(tmp_path: Path) -> None:
    """Each file is one example that takes several clocks, as in docs/training/data-loading.md."""
    for number in range(7):
        np.save(tmp_path / f"{number}.npy", np.arange(10 * number, 10 * number + 10))
    files = sorted(tmp_path.glob("*.npy"))

    def read_data(client: ps.Client) -> list[int]:
        client.register({"w": np.zeros(1, np.float32)})
        seen: list[int] = []
        for [number] in ps.data.leased(len(files), client, batch=1, epochs=1, lease=1, name="files"):
            for rows in np.array_split(np.load(files[number]), 3):
                client.pull()
                client.push({"w": np.ones(1, np.float32)}, weight=len(rows))
                client.tick()
                seen += rows.tolist()
        return seen

    per_worker = run(1, read_data, workers=3, consistency="ssp:staleness=2")
    assert sorted(i for examples in per_worker for i in examples) == list(range(70))
    assert min(map(len, per_worker)) > 0


def test_memory_mapped_tokens_can_be_leased_by_block(tmp_path: Path) -> None:
    np.arange(103, dtype=np.uint16).tofile(tmp_path / "tokens.bin")

    def read_data(client: ps.Client) -> list[int]:
        client.register({"w": np.zeros(1, np.float32)})
        tokens, length = np.memmap(tmp_path / "tokens.bin", np.uint16, mode="r"), 10
        blocks = tokens[: len(tokens) // length * length].reshape(-1, length)
        seen: list[int] = []
        for (block,) in ps.data.leased((blocks,), client, batch=3, epochs=1, lease=3):
            assert block.shape == (len(block), length) and (np.diff(block, axis=1) == 1).all()
            client.pull()
            client.push({"w": np.ones(1, np.float32)}, weight=len(block))
            client.tick()
            seen += block.reshape(-1).tolist()
        return seen

    per_worker = run(1, read_data, workers=2)
    assert sorted(i for examples in per_worker for i in examples) == list(range(100))


def test_short_steps_do_not_wait_for_retransmission() -> None:
    """If a lease is withheld for a clock that has already ended, the worker must request it again immediately."""

    def timed(client: ps.Client) -> float:
        client.register({"w": np.zeros(3, np.float32)})
        for _ in ps.data.leased(48, client, batch=1, epochs=1, lease=8):
            client.spend(0.001)
            client.push_pull({"w": np.ones(3, np.float32)})
        return client.now

    assert max(run(1, timed, workers=3, resend_s=100.0)) < 1.0  # virtual seconds
