"""Data loading: static sharding by (seed, clock, rank) or dynamic leasing, reshuffled every epoch."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np

from ps.client.client import Client
from ps.config.conflict_features import DATA_LEASES
from ps.config.conflicts import check_conflicts
from ps.data.row_indexing import RowGetter, rows_of
from ps.errors import ConfigError
from ps.intervals import Span
from ps.keyspace import NAME_BYTES_MAX
from ps.types import Array
from ps.wire_fields import COUNT_MAX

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
    order = np.random.default_rng([seed, epoch]).permutation(examples)
    return np.array_split(order, steps * workers)[rank::workers]


def shard(arrays: Sequence[Any], client: Client, *, batch: int, epochs: int) -> Iterator[tuple[Any, ...]]:
    """Iterate over this worker's share of the data in shuffled batches.

    Call `client.tick()` once per batch, so that a restarted worker can resume at `client.clock`. Iteration ends early
    if the job is stopped. With `--epoch-share`, an epoch ends once that fraction of the workers has finished it, and
    the skipped examples are counted.

    Args:
        arrays: NumPy arrays, tensors, pandas or polars frames, sparse matrices or HDF5 datasets. They must have the
            same length, with at least one row per worker.
        client: This worker's client.
        batch: Examples per worker and clock.
        epochs: The total number of epochs, counted from clock 0.

    Returns:
        An iterator of tuples that hold the same rows of each array.

    Raises:
        ConfigError: An argument is invalid.
    """
    examples, rows = rows_of("shard", arrays)
    _check_loop("shard", client, batch, epochs)
    if examples < client.data_ranks:
        raise ConfigError(
            f"data.shard: arrays: expected at least one example for each of {client.data_ranks} workers, got "
            f"{examples}; run fewer workers"
        )
    return _batches(rows, examples, client, batch, epochs)


def _batches(
    rows: tuple[RowGetter, ...], examples: int, client: Client, batch: int, epochs: int
) -> Iterator[tuple[Any, ...]]:
    steps = steps_per_epoch(examples, client.data_ranks, batch)
    start = client.data_clock(lambda workers: steps_per_epoch(examples, workers, batch))
    if start >= steps * epochs and client.has_ticked:  # without a tick, the run resumed from a finished checkpoint
        log.warning(
            "data.shard: No batches remain at clock %d with epochs=%d. Epochs count from clock 0, so request all of "
            "them in one call.", start, epochs
        )  # fmt: skip
    for epoch in range(start // steps, epochs):
        batches = indices(examples, client.seed, epoch, client.data_rank, client.data_ranks, batch)
        for step in range(start % steps if epoch == start // steps else 0, steps):
            if client.should_stop:
                return
            if client.epoch_ended(epoch):
                client.epoch_skipped(epoch, sum(len(skipped) for skipped in batches[step:]), steps - step)
                break
            yield tuple(take(batches[step]) for take in rows)
        else:
            client.epoch_done(epoch)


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
    if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
        raise ConfigError(f"data.leased: name: expected 1 to {NAME_BYTES_MAX} bytes, got {name[:40]!r}")
    if size < batch:
        raise ConfigError(f"data.leased: lease: expected at least one batch of {batch} examples, got {size}")
    if loader is not None and rows:
        raise ConfigError("data.leased: loader: With a loader, `data` must be the number of examples, not arrays.")
    make = partial(_select_rows, rows) if loader is None else partial(_apply_loader, loader)
    return LeasedBatches(client, name, (examples, epochs, batch, size), balanced, make, timeout)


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
    ) -> None:
        self.examples, self.epochs, self.batch, self._lease_size = numbers
        self._balanced = balanced
        self.epoch = 0
        self._client, self._make_batches = client, make
        self._timeout_s = math.inf if timeout is None else timeout
        self._leases = client.leases(name, self.examples, self.epochs, self._lease_size)
        self._in_flight: deque[Span] = deque()  # ranges given to the loader but not yet trained on
        self._orders: dict[int, Array] = {}  # epoch -> its permutation
        self._batches = self._iterate()

    def __next__(self) -> Any:
        return next(self._batches)

    def _iterate(self) -> Iterator[Any]:
        client, leases = self._client, self._leases
        leases.begin(self._timeout_s)
        busy_start_s = client.busy_s
        while self.epochs:
            for batch in self._make_batches(self._indices()):
                span, clock = self._pop_in_flight(), client.clock
                self._enter_epoch(span[0] // self.examples)
                yield batch
                leases.computed(span, max(clock, client.clock - 1))  # the batch's last clock, if it took several
                leases.observe(span[1] - span[0], client.busy_s - busy_start_s)
                busy_start_s = client.busy_s
                if client.should_stop:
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
        while (span := self._leases.take(self._timeout_s)) is not None:
            batch = self._balance() if self._balanced else self.batch
            for start in range(*span, batch):
                stop = min(start + batch, span[1])
                if stop == span[1]:
                    self._leases.ask()  # prefetch the next lease while this batch is processed
                self._in_flight.append((start, stop))
                epoch = start // self.examples
                yield self._order(epoch)[start - epoch * self.examples : stop - epoch * self.examples]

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

    def _order(self, epoch: int) -> Array:
        if epoch not in self._orders:
            previous = dict(list(self._orders.items())[-1:])  # reassigned examples of the previous epoch may follow
            order = np.random.default_rng([self._client.seed, epoch]).permutation(self.examples)
            self._orders = {**previous, epoch: order}
        return self._orders[epoch]


def _check_loop(call: str, client: Client, batch: int, epochs: int) -> None:
    if hasattr(client, "sync"):
        raise ConfigError(f"data.{call}: client: expected a ps.Client, got {type(client).__name__}; write client.sync")
    if batch < 1:
        raise ConfigError(f"data.{call}: batch: expected >= 1 examples per worker and clock, got {batch}")
    if epochs < 0:
        raise ConfigError(f"data.{call}: epochs: expected >= 0, got {epochs}")
