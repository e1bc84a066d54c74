"""Data sharding and leasing: every example appears once per epoch, even if the sizes do not divide evenly."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import ps
from ps.config import RunConfig
from ps.controller.status import job_status
from ps.data import indices, leased, shard, steps_per_epoch
from ps.intervals import Span
from tests.sim.helpers import simulate


class FakeClient(SimpleNamespace):
    """A fake client with the members that argument checks and `leased` use."""

    rank: int
    size: int
    seed: int
    clock: int
    should_stop = False
    config = RunConfig()
    busy_s = 0.0
    _restorer = None
    _worker = SimpleNamespace(datasets=SimpleNamespace(end_loop=lambda name: None))

    @property
    def data_ranks(self) -> int:
        return self.size

    def epoch_done(self, epoch: int) -> None:
        self.done.append(epoch)

    def _open_dataset(self, name, spec):
        return SimpleNamespace(seed=lambda epoch: spec.seed, must_reopen=False)

    def _reach_from_loop(self, point):
        pass


class FakeLeases:
    """Fake leases that hand out a fixed list of ranges. A None entry causes a wait."""

    def __init__(self, spans: list[Span | None]) -> None:
        self.spans, self.computed_in, self.events = spans, list[tuple[Span, int]](), list[str]()
        self.pace, self.size, self.observed = 1.0, 0, list[tuple[int, float]]()

    @property
    def is_over(self) -> bool:
        return not self.spans

    def begin(self, timeout_s: float) -> None:
        self.events.append("begin")

    def ask(self) -> None:
        self.events.append("ask")

    def take(self, timeout_s: float) -> Span | None:
        return self.spans.pop(0) if self.spans else None

    def computed(self, span: Span, clock: int) -> None:
        self.computed_in.append((span, clock))
        self.events.append(f"computed {span[0]}")

    def observe(self, positions: int, seconds: float) -> None:
        self.observed.append((positions, seconds))

    def finish(self, timeout_s: float) -> None:
        self.events.append("finish")

    def wait(self, timeout_s: float) -> None:
        self.events.append("wait")


def worker(rank: int = 0, size: int = 1, *, seed: int = 0, clock: int = 0) -> Any:
    return FakeClient(rank=rank, size=size, seed=seed, clock=clock, done=[])


def epoch_batches(examples: int, workers: int, batch: int, *, seed: int = 0, epoch: int = 0) -> list[list[Any]]:
    """Return the batches of one epoch, indexed by rank and step."""
    return [indices(examples, seed, epoch, rank, workers, batch) for rank in range(workers)]


@given(examples=st.integers(1, 400), workers=st.integers(1, 9), batch=st.integers(1, 70), epoch=st.integers(0, 3))
def test_every_example_once_per_epoch(examples: int, workers: int, batch: int, epoch: int) -> None:
    workers = min(workers, examples)
    steps = steps_per_epoch(examples, workers, batch)
    per_worker = epoch_batches(examples, workers, batch, epoch=epoch)
    assert {len(entry) for entry in per_worker} == {steps}, "all workers must take the same number of steps"
    sizes = [len(step) for entry in per_worker for step in entry]
    assert min(sizes) >= 1 and max(sizes) - min(sizes) <= 1 and max(sizes) <= max(batch, 2)
    assert sorted(np.concatenate([step for entry in per_worker for step in entry]).tolist()) == list(range(examples))


@pytest.mark.parametrize(
    ("examples", "workers", "batch", "steps"),
    [(12, 3, 2, 2), (13, 3, 2, 3), (5, 5, 64, 1), (5, 4, 1, 1), (1, 1, 1, 1), (7, 2, 100, 1), (100, 7, 10, 2)],
)
def test_steps_per_epoch(examples: int, workers: int, batch: int, steps: int) -> None:
    assert steps_per_epoch(examples, workers, batch) == steps


def test_order_depends_on_epoch_and_seed() -> None:
    def order(**options: int) -> list[int]:
        return [int(i) for entry in epoch_batches(50, 2, 4, **options) for step in entry for i in step]

    orders = [order(epoch=0), order(epoch=1), order(epoch=2), order(seed=1)]
    assert len({tuple(permutation) for permutation in orders}) == 4
    assert order(epoch=1) == orders[1]


def test_shard_keeps_rows_aligned_and_inputs_unmodified() -> None:
    images, labels = np.arange(60).reshape(20, 3), np.arange(20)
    images.flags.writeable = False
    [batches] = simulate(
        lambda client: list(shard([images, labels], client, batch=6, epochs=1)), workers=1, seed=0
    ).results
    assert len(batches) == 4
    for rows, label in batches:
        assert rows.shape == (len(label), 3) and (rows[:, 0] == 3 * label).all()


def test_ended_epoch_is_skipped_and_counted() -> None:
    def train(client):
        client.register({"seen": np.zeros(1, np.float32)})
        for (ids,) in shard((np.arange(32),), client, batch=4, epochs=2):  # 4 steps of 4 examples
            client.spend(0.1 + 0.2 * client.rank)
            client.push_pull({"seen": np.full(1, len(ids), np.float32)})

    run = simulate(train, seed=0, workers=2, consistency="async", optimizer="add", epoch_share=0.5)
    [summary] = job_status(run.sim.controller.core)["data"]
    assert summary["trained"] == run.final()["seen"][0] and summary["skipped"] == 64 - summary["trained"] > 0


def test_shard_ends_when_job_stops() -> None:
    def train(client):
        client.register({"w": np.zeros(1, np.float32)})
        for _ in shard((np.arange(400),), client, batch=4, epochs=2):
            client.push_pull({"w": np.ones(1, np.float32)})
            if client.clock == 2:
                client.stop("enough")
        return client.clock

    assert simulate(train, workers=1, seed=0).results[0] < 5


def test_fewer_examples_than_workers_is_rejected_eagerly() -> None:
    with pytest.raises(ps.ConfigError, match="at least one example for each of 4 workers, got 3; run fewer workers"):
        shard((np.arange(3),), worker(0, 4), batch=1, epochs=1)
    assert [len(step) for step in indices(4, 0, 0, 3, 4, 9)] == [1]


def test_no_epochs_no_batches() -> None:
    run = simulate(lambda client: list(shard((np.arange(3),), client, batch=1, epochs=0)), workers=1, seed=0)
    assert run.results == [[]]


# ---- leased ---------------------------------------------------------------------------------------------------------


def leasing_client(*spans: Span | None, **options: Any) -> Any:
    """Return a fake client that is leased these ranges. None means that other workers hold the remaining data."""
    client = worker(**options)
    client.fake_leases, client.config = FakeLeases(list(spans)), RunConfig(timeout_s=1.0)
    client.leases = lambda name, examples, epochs, size: client.fake_leases
    return client


def order(examples: int, epoch: int, seed: int = 0) -> list[int]:
    return [int(i) for entry in indices(examples, seed, epoch, 0, 1, examples) for i in entry]


def test_leased_batches_follow_epoch_permutation() -> None:
    client = leasing_client((0, 6), (6, 10), (13, 20), seed=3)
    batches = leased(10, client, batch=4, epochs=2)
    actual = [(batches.epoch, batch.tolist()) for batch in batches]
    first, second = order(10, 0, 3), order(10, 1, 3)
    assert actual == [(0, first[:4]), (0, first[4:6]), (0, first[6:10]), (1, second[3:7]), (1, second[7:])]
    assert client.done == [0, 1]


def test_next_lease_is_prefetched_with_last_batch() -> None:
    client = leasing_client((0, 4), (4, 6))
    list(leased(6, client, batch=2, epochs=1))
    assert client.fake_leases.events == ["begin", "computed 0", "ask", "computed 2", "ask", "computed 4", "finish"]


@pytest.mark.parametrize(("ticks", "clock"), [(0, 0), (1, 0), (3, 2)])
def test_batch_is_marked_done_when_next_is_requested(ticks: int, clock: int) -> None:
    """A batch may share a clock with other batches or span several clocks. Its last clock is recorded."""
    client = leasing_client((0, 4))
    batches = leased(4, client, batch=2, epochs=1)
    next(batches)
    assert client.fake_leases.computed_in == []
    client.clock += ticks
    next(batches)
    assert client.fake_leases.computed_in == [((0, 2), clock)]


@pytest.mark.parametrize(("balanced", "lengths", "size"), [(False, [4, 4, 4], 0), (True, [6, 6], 12)])
def test_balanced_sizes_scale_with_worker_speed(balanced: bool, lengths: list[int], size: int) -> None:
    """Size 0 means that the lease size was not changed. Each batch reports its compute time for the speed estimate."""
    client = leasing_client((0, 12))
    client.fake_leases.pace = 1.5
    batches = leased(12, client, batch=4, epochs=1, lease=8, balanced=balanced)
    actual = []
    for batch in batches:
        actual.append(len(batch))
        client.busy_s += 0.5 * len(batch)
    assert (actual, client.fake_leases.size) == (lengths, size)
    assert client.fake_leases.observed == [(length, 0.5 * length) for length in lengths]


def test_leased_keeps_rows_aligned() -> None:
    client = leasing_client((0, 5), None, (5, 7))
    x = np.arange(14).reshape(7, 2)
    rows = list(leased((x, x[:, 0]), client, batch=3, epochs=1))
    assert [len(y) for _, y in rows] == [3, 2, 2] and all((a[:, 0] == b).all() for a, b in rows)
    assert client.fake_leases.events.count("wait") == 1


def test_reassigned_examples_use_their_epochs_permutation() -> None:
    client = leasing_client((4, 8), (1, 3), (8, 12))
    batches = leased(4, client, batch=4, epochs=3)
    actual = [batch.tolist() for batch in batches]
    assert actual == [order(4, 1), order(4, 0)[1:3], order(4, 2)]


def test_leased_ends_when_job_stops() -> None:
    client = leasing_client((0, 8), None)
    batches = leased(8, client, batch=2, epochs=1)
    next(batches)
    client.should_stop = True
    assert list(batches) == [] and client.done == []


def test_loader_may_prefetch() -> None:
    """The loader builds all batches up front. The worker must process them before it waits for more."""
    client = leasing_client((0, 4), None, (4, 6))

    def eager(batches: Iterator[list[int]]) -> list[list[int]]:
        prefetched = list(batches)
        client.fake_leases.events.append(f"made {len(prefetched)}")
        return prefetched

    actual = list(leased(6, client, batch=2, epochs=1, loader=eager))
    assert actual == [order(6, 0)[:2], order(6, 0)[2:4], order(6, 0)[4:]]
    events = [event for event in client.fake_leases.events if event != "ask"]
    assert events == ["begin", "made 2", "computed 0", "computed 2", "wait", "made 1", "computed 4", "finish"]


@pytest.mark.parametrize(
    ("loader", "message"),
    [
        (lambda batches: [1, *batches], "a batch for each list of indices, got one more"),
        (lambda batches: list(batches)[1:], "a batch for each list of indices, got 1 too few"),
    ],
)
def test_loader_must_yield_one_batch_per_index_list(loader: Any, message: str) -> None:
    with pytest.raises(ps.ConfigError, match=message):
        list(leased(4, leasing_client((0, 4)), batch=2, epochs=1, loader=loader))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (dict(data=0), "data.leased: data: expected at least one example, got 0"),
        (dict(data=np.arange(3)), "data.leased: arrays: expected a tuple of arrays, got one array"),
        (dict(batch=0), "data.leased: batch: expected >= 1"),
        (dict(epochs=-1), "data.leased: epochs: expected >= 0, got -1"),
        (dict(epochs=2**60), r"epochs: expected at most 2\^62 examples across all epochs, got 1152921504606846976"),
        (dict(name=""), "data.leased: name: expected 1 to 512 bytes, got ''"),
        (dict(lease=3), "data.leased: lease: expected at least one batch of 4 examples, got 3"),
        (dict(data=(np.arange(3),), loader=list), "loader: .* `data` must be the number of examples, not arrays"),
        (dict(client=SimpleNamespace(sync=None)), "data.leased: client: expected a ps.Client, got SimpleNamespace"),
    ],
)
def test_leased_validates_arguments_eagerly(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ps.ConfigError, match=message):
        leased(**{"data": 8, "client": leasing_client(), "batch": 4, "epochs": 1, **arguments})


def test_no_epochs_no_leased_batches() -> None:
    assert list(leased(3, leasing_client(), batch=1, epochs=0)) == []
