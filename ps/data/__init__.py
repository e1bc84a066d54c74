"""Data loading: static sharding or dynamic leasing, reshuffled every epoch, with progress recorded by the job."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np

from ps.client.checkpoint_state import DataPosition
from ps.client.client import Client
from ps.client.state_entry import StepPoint
from ps.client.state_restore import StateRestorer
from ps.config.conflict_features import DATA_LEASES
from ps.config.conflicts import check_conflicts
from ps.data.builtin_iterators import waiting_iterators
from ps.data.example_order import EpochOrders, fingerprint, shuffled
from ps.data.row_indexing import RowGetter, rows_of
from ps.data.trained_batch_tracking import LoopPattern, StreamPass
from ps.errors import ConfigError
from ps.intervals import Span
from ps.keyspace import NAME_BYTES_MAX
from ps.messages.data_progress import LEASED, STEP_CLOCKS_MAX
from ps.static_data_sharding import Batch
from ps.types import Array
from ps.wire_fields import COUNT_MAX
from ps.worker.ops.dataset_cursor import DatasetSpec, DatasetStream

log = logging.getLogger("ps")


def steps_per_epoch(examples: int, workers: int, batch: int) -> int:
    """Return the steps per epoch such that every worker gets between 1 and max(batch, 2) examples in each step."""
    return min(-(-examples // (batch * workers)), examples // workers)


def indices(examples: int, seed: int, epoch: int, rank: int, workers: int, batch: int) -> list[Array]:
    """Return one worker's example indices for each step of an epoch.

    The epoch's permutation is split into steps * workers batches, and the worker gets batch `step * workers + rank`.
    Every example appears exactly once per epoch, and batch sizes differ by at most one.
    """
    steps = steps_per_epoch(examples, workers, batch)
    return np.array_split(shuffled(examples, seed, epoch), steps * workers)[rank::workers]


def shard(
    arrays: Sequence[Any], client: Client, *, batch: int, epochs: int, name: str | None = None
) -> Iterator[tuple[Any, ...]]:
    """Iterate over this worker's share of the data in shuffled batches.

    A resumed job or a restarted worker continues after the last batch that its updates contain. When workers come or
    go, the remaining examples are split anew. Iteration ends early if the job is stopped. With `--epoch-share`, an
    epoch ends once that fraction of the workers has finished it, and the skipped examples are counted.

    Args:
        arrays: NumPy arrays, tensors, pandas or polars frames, sparse matrices or HDF5 datasets. They must have the
            same length, with at least one row per worker.
        client: This worker's client.
        batch: Examples per worker and batch.
        epochs: The total number of epochs, including those that the job has already finished.
        name: A unique name for the dataset. By default, each combination of size and `batch` is a dataset.

    Returns:
        An iterator of tuples that hold the same rows of each array.

    Raises:
        ConfigError: An argument is invalid, or the dataset's size differs between workers or from the checkpoint.
    """
    examples, rows = rows_of("shard", arrays)
    _check_loop("shard", client, batch, epochs)
    if examples < client.data_ranks:
        raise ConfigError(
            f"data.shard: arrays: expected at least one example for each of {client.data_ranks} workers, got "
            f"{examples}; run fewer workers"
        )
    spec = DatasetSpec(examples, epochs, batch, "even", client.seed, fingerprint(rows, examples))
    return _batches(
        rows, client, _checked_name("shard", name or client._dataset_name("shard", (examples, batch))), spec
    )


def _batches(rows: tuple[RowGetter, ...], client: Client, name: str, spec: DatasetSpec) -> Iterator[tuple[Any, ...]]:
    try:
        data = client._open_dataset(name, spec, _derived_cursor(client, spec))
        if data is not None:
            _check_start(client, data, spec)
        while data is not None:
            yield from _stream_batches(rows, client, data, spec)
            data = client._open_dataset(name, spec) if data.must_reopen else None
    finally:
        client._worker.datasets.end_loop(name)


def _check_start(client: Client, data: DatasetStream, spec: DatasetSpec) -> None:
    epoch = data.stream.batch_at(data.cursor).epoch
    if epoch >= spec.epochs and data.assignment is not None and data.cursor > data.assignment.cursor:
        log.warning(
            "data.shard: No batches remain at clock %d with epochs=%d. Epochs count from the start of the job, so "
            "request all of them in one call.", client.clock, spec.epochs
        )  # fmt: skip
    if client._restorer is not None and epoch < spec.epochs:
        _warn_if_index_restarts(client, client._restorer)


def _stream_batches(
    rows: tuple[RowGetter, ...], client: Client, data: DatasetStream, spec: DatasetSpec
) -> Iterator[tuple[Any, ...]]:
    current = StreamPass(client, data, LoopPattern(data.expected_period), data.cursor, data.cursor)
    data.can_reopen = lambda: current.takes_single_batches
    orders = EpochOrders(spec.examples, lambda epoch: shuffled(spec.examples, data.seed(epoch), epoch))
    epoch = data.stream.batch_at(data.cursor).epoch
    while (batch := _next_batch(client, data, current, spec.epochs, epoch)) is not None:
        epoch, indices = batch.epoch, orders.indices(batch.spans)
        yield tuple(take(indices) for take in rows)


def _warn_if_index_restarts(client: Client, restorer: StateRestorer) -> None:
    """Name the index from `enumerate` as lost state. Existing scripts may rely on its start in each process."""
    if not restorer.knows_clock and enumerate in map(type, waiting_iterators()):
        log.warning(
            "worker %d: Training continues at clock %d, but enumerate counts the batches from the start again. If the "
            "loop depends on that index, use client.clock instead.", client.rank, client.clock
        )  # fmt: skip


def _next_batch(client: Client, data: DatasetStream, current: StreamPass, epochs: int, epoch: int) -> Batch | None:
    """Hand out the next batch that has examples, or return None at the end. `epoch` is that of the previous batch."""
    with client.lock:
        while not client.should_stop and data.await_assignment() and not data.must_reopen:
            batch = data.stream.batch_at(current.index)
            if epoch < batch.epoch and epoch < epochs:
                client.epoch_done(min(batch.epoch, epochs) - 1)
                data.report()
            if (epoch := batch.epoch) >= epochs:
                current.finish()
                if not current.has_trained:  # such as a pass that computes statistics
                    current.detach()
                data.is_finished = True
                break
            if client.config.epoch_share < 1 and client._worker.epoch_ended >= epoch:  # a poll could revoke the batch
                end = data.stream.first_index(epoch + 1)
                client.epoch_skipped(epoch, data.stream.count(current.index, end)["trained"])
                current.jump(end, is_skip=True)
                epoch += 1  # suppresses `epoch_done` for the epoch that was cut short
            elif batch.spans:
                current.hand_out()
                return batch
            else:  # too few examples were left for all workers
                current.jump(current.index + 1, is_skip=False)
                client._run_idle_clock(math.inf)
        if not data.must_reopen:
            current.reach(StepPoint.BATCH)
    return None


def _derived_cursor(client: Client, spec: DatasetSpec) -> int:
    """Return the position that the clock implies if the job resumes from a checkpoint without a data record, else 0."""
    if not client.data_place.workers:
        return 0
    cursor = client.data_clock(lambda workers: steps_per_epoch(spec.examples, workers, spec.batch))
    client.data_place = DataPosition()
    return cursor


def _checked_name(call: str, name: str) -> str:
    if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
        raise ConfigError(f"data.{call}: name: expected 1 to {NAME_BYTES_MAX} bytes, got {name[:40]!r}")
    return name


def leased(
    data: int | Sequence[Any],
    client: Client,
    *,
    batch: int,
    epochs: int,
    lease: int | None = None,
    balanced: bool = False,
    name: str = "data",
    loader: Callable[[Iterator[list[int]]], Iterable[Any]] | None = None,
    timeout: float | None = None,
) -> LeasedBatches:
    """Iterate over batches that the controller assigns to workers on demand.

    Faster workers get more batches, and a lost worker's batches are reassigned. Every example is processed once per
    epoch. Call `client.tick()` once per batch. Iteration ends when all examples are done or the job is stopped. Until
    then, a worker without batches waits, and ticks without pushing if others depend on its clock.

    Args:
        data: Arrays as in `shard`, to get tuples of rows, or a number of examples, to get arrays of indices.
        client: This worker's client.
        batch: Maximum examples per batch. The last batch of a lease may be smaller, so push with `weight=len(...)`.
        epochs: The number of epochs.
        lease: Examples that a worker holds at a time. Defaults to 8 batches.
        balanced: Scale `batch` and `lease` by this worker's measured speed relative to the mean, so that a clock takes
            equally long on all workers. Under `local`, the batch size stays fixed and slower workers take fewer steps
            per round.
        name: A unique name for the dataset.
        loader: Turns index lists into batches, one per list and in order, such as `lambda batches: DataLoader(dataset,
            batch_sampler=batches)`. `data` must then be a number.
        timeout: Seconds for each wait.

    Raises:
        ConfigError: An argument is invalid.
        DeadlineError: A wait timed out.
    """
    examples, rows = (int(data), ()) if isinstance(data, int | np.integer) else rows_of("leased", data)
    _check_loop("leased", client, batch, epochs)
    check_conflicts({DATA_LEASES: True}, client.config.settings())
    size = 8 * batch if lease is None else lease
    if examples < 1:
        raise ConfigError(f"data.leased: data: expected at least one example, got {examples}")
    if examples * epochs > COUNT_MAX:
        raise ConfigError(f"data.leased: epochs: expected at most 2^62 examples across all epochs, got {epochs}")
    _checked_name("leased", name)
    if size < batch:
        raise ConfigError(f"data.leased: lease: expected at least one batch of {batch} examples, got {size}")
    if loader is not None and rows:
        raise ConfigError("data.leased: loader: With a loader, `data` must be the number of examples, not arrays.")
    make = partial(_select_rows, rows) if loader is None else partial(_apply_loader, loader)
    return LeasedBatches(
        client, name, (examples, epochs, batch, size), balanced, make, timeout, fingerprint(rows, examples)
    )


def _select_rows(rows: tuple[RowGetter, ...], indices: Iterator[Array]) -> Iterable[Any]:
    return (tuple(take(i) for take in rows) if rows else i for i in indices)


def _apply_loader(loader: Callable[[Iterator[list[int]]], Iterable[Any]], indices: Iterator[Array]) -> Iterable[Any]:
    return loader(i.tolist() for i in indices)


class LeasedBatches(Iterator[Any]):
    """The iterator returned by `leased`. Its `epoch` attribute is the epoch of the latest batch."""

    def __init__(
        self,
        client: Client,
        name: str,
        numbers: tuple[int, int, int, int],
        balanced: bool,
        make: Callable[[Iterator[Array]], Iterable[Any]],
        timeout: float | None,
        checksum: int = 0,
    ) -> None:
        self.examples, self.epochs, self.batch, self._lease_size = numbers
        self._balanced = balanced
        self.epoch = 0
        self._client, self._make_batches = client, make
        self._timeout_s = math.inf if timeout is None else timeout
        self._leases = client.leases(name, self.examples, self.epochs, self._lease_size)
        self._in_flight: deque[Span] = deque()  # ranges given to the loader but not yet trained on
        self._spec = DatasetSpec(self.examples, self.epochs, self.batch, LEASED, client.seed, checksum)
        self._completed = self._current = 0  # examples of the completed batches, and of the one in training
        self._began_at = 0  # the clock in which the current batch was handed out
        self._clocks_taken: tuple[int, ...] = ()  # by the last two batches
        self._batches = self._iterate(name) if self.epochs else iter(())

    def __next__(self) -> Any:
        return next(self._batches)

    def _iterate(self, name: str) -> Iterator[Any]:
        try:
            yield from self._iterate_incarnations(name)
        finally:
            self._client._worker.datasets.end_loop(name)

    def _iterate_incarnations(self, name: str) -> Iterator[Any]:
        while (data := self._client._open_dataset(name, self._spec)) is not None:
            self._data, data.on_update, data.can_reopen = data, self._on_update, self._can_reopen
            self._orders = EpochOrders(
                self.examples, lambda epoch: shuffled(self.examples, self._data.seed(epoch), epoch)
            )
            yield from self._train()
            if not data.must_reopen:
                self._client._reach_from_loop(StepPoint.BATCH)
                return
            self._in_flight.clear()  # this worker has rejoined, and others have taken its leases
            self._completed = self._current = 0

    def _can_reopen(self) -> bool:
        """Return whether no gradient of an earlier batch is waiting for a later batch's update."""
        return bool(self._clocks_taken) and all(0 < clocks < STEP_CLOCKS_MAX for clocks in self._clocks_taken)

    def _on_update(self) -> None:
        """Count the current batch as trained if, judging by the job's earlier ones, this clock is its last."""
        clock, taken, usual = self._client.clock, self._clocks_taken, self._data.expected_period
        expected = max(taken, default=usual)
        is_regular = expected <= 1 or taken == (expected, expected) or set(taken) <= {usual}
        is_regular = is_regular and expected <= STEP_CLOCKS_MAX
        is_last = is_regular and clock + 1 - self._began_at == max(expected, 1)
        self._data.advance(self._completed + self._current * is_last)
        self._data.is_mid_batch = is_regular and clock + 1 - self._began_at < expected
        if is_last:
            self._data.report_period(max(expected, 1), clock + 1)

    def _train(self) -> Iterator[Any]:
        client, leases = self._client, self._leases
        leases.begin(self._timeout_s)
        if client._restorer is not None:
            _warn_if_index_restarts(client, client._restorer)
        busy_start_s = client.busy_s
        while True:
            for batch in self._make_batches(self._indices()):
                span, clock = self._pop_in_flight(), client.clock
                self._enter_epoch(span[0] // self.examples)
                self._current, self._began_at = span[1] - span[0], clock
                yield batch
                if self._data.must_reopen:
                    return
                self._completed, self._current = self._completed + self._current, 0
                self._clocks_taken = (*self._clocks_taken[-1:], client.clock - clock)
                leases.computed(span, max(clock, client.clock - 1))  # the batch's last clock, if it took several
                leases.observe(span[1] - span[0], client.busy_s - busy_start_s)
                busy_start_s = client.busy_s
                if client.should_stop or self._data.must_reopen:
                    return
            if self._data.must_reopen:
                return
            if missing := len(self._in_flight):
                raise ConfigError(
                    f"data.leased: loader: expected a batch for each list of indices, got {missing} too few"
                )
            if leases.is_over:
                leases.finish(self._timeout_s)
                client.epoch_done(self.epochs - 1)
                return
            if client.should_stop:
                return
            leases.wait(self._timeout_s)

    def _pop_in_flight(self) -> Span:
        if not self._in_flight:
            raise ConfigError("data.leased: loader: expected a batch for each list of indices, got one more")
        return self._in_flight.popleft()

    def _enter_epoch(self, epoch: int) -> None:
        if epoch > self.epoch:  # it may still get reassigned examples of earlier epochs
            self._client.epoch_done(epoch - 1)
        self.epoch = epoch

    def _indices(self) -> Iterator[Array]:
        """Yield each batch's indices until no lease is available. A prefetching loader may run ahead of training."""
        while not self._data.must_reopen and (span := self._leases.take(self._timeout_s)) is not None:
            batch = self._balance() if self._balanced else self.batch
            for start in range(*span, batch):
                stop = min(start + batch, span[1])
                if stop == span[1]:
                    self._leases.ask()  # prefetch the next lease while this batch is processed
                self._in_flight.append((start, stop))
                self._client._reach_from_loop(StepPoint.BATCH)
                yield self._orders.indices([(start, stop)])

    def _balance(self) -> int:
        """Adapt the batch size, or the number of local steps, to this worker's speed and return the batch size."""
        client, pace = self._client, self._leases.pace
        batch = self.batch
        if client.config.model().cadence.carries == "delta":
            client.take_steps(self._leases.share)
        else:
            batch = max(round(self.batch * pace), 1)
        self._leases.size = max(round(self._lease_size * pace), batch)
        return batch


def _check_loop(call: str, client: Client, batch: int, epochs: int) -> None:
    if hasattr(client, "sync"):
        raise ConfigError(f"data.{call}: client: expected a ps.Client, got {type(client).__name__}; write client.sync")
    if batch < 1:
        raise ConfigError(f"data.{call}: batch: expected >= 1 examples per worker and clock, got {batch}")
    if epochs < 0:
        raise ConfigError(f"data.{call}: epochs: expected >= 0, got {epochs}")
