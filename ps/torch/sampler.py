"""A resumable, elastic replacement for `torch.utils.data.DistributedSampler`."""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Sized
from types import FrameType
from typing import Any, TypeVar

import numpy as np
import torch
from torch.utils.data.dataloader import _BaseDataLoaderIter

from ps.client.client import Client
from ps.client.state_entry import StepPoint
from ps.data.enumerate_usage_check import IndexUse, find_index_use
from ps.data.example_order import EpochOrders
from ps.data.trained_batch_tracking import LoopPattern, StreamPass
from ps.errors import ConfigError
from ps.messages.data_progress import UNSHUFFLED
from ps.static_data_sharding import Batch, Layout, Split
from ps.types import Array
from ps.worker.ops.dataset_cursor import DatasetSpec, DatasetStream

log = logging.getLogger("ps")

T = TypeVar("T")


class DistributedSampler(torch.utils.data.Sampler[int]):
    """A sampler that gives each worker its share of every epoch and continues where the job was interrupted.

    Use it like PyTorch's: pass it to a `DataLoader` and call `set_epoch` before each epoch. Each step's global batch
    is the same as with PyTorch's sampler and the same seed. When workers come or go, the remaining examples are split
    anew. Epochs that the job has finished are empty; `start_epoch` skips them along with the code that follows them.

    Args:
        dataset: The whole dataset. Only its length is used.
        num_replicas: Ignored, like `rank`, because the job's membership determines both.
        shuffle: Reshuffle the examples in every epoch.
        seed: The shuffling seed, which must be the same on all workers.
        drop_last: Drop an epoch's last step if it has fewer examples than there are workers. By default, the workers
            without an example get a repeated one, whose gradient is ignored.
        client: The client from `ps.connect()`.
        name: A unique name for the dataset. By default, samplers are numbered in the order of their creation.

    Raises:
        ConfigError: The dataset is empty, or (during iteration) its size differs between workers or from a checkpoint.
    """

    def __init__(
        self,
        dataset: Sized,
        num_replicas: int | None = None,
        rank: int | None = None,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        *,
        client: Client,
        name: str | None = None,
    ) -> None:
        if not len(dataset):
            raise ConfigError("DistributedSampler: dataset: expected at least one example, got none")
        self.dataset, self.shuffle, self.seed, self.drop_last = dataset, shuffle, seed, drop_last
        self.num_replicas, self.rank = client.data_ranks, client.data_rank
        self.epoch = 0
        self._client, self._examples = client, len(dataset)
        self._name = name or client._dataset_name("sampler", object())
        self._has_set_epoch = False
        self._offset = 0  # the job's epoch minus the script's, which may repeat its epoch numbers
        self._last: tuple[int, StreamPass] | None = None  # the last iteration and its epoch
        self._pattern = LoopPattern()
        self._data: DatasetStream | None = None
        self._skipped_batches = 0  # of the latest iteration's epoch, before its first batch
        self._count_examples: Callable[[], int | None] = lambda: None  # of the current iteration, if the loop needs it
        self._derived_cursor = 0  # batches trained so far, for a checkpoint that records no data position

    def set_epoch(self, epoch: int) -> None:
        """Select the epoch of the next iteration. A job can resume only if its script calls this."""
        self.epoch, self._has_set_epoch = epoch, True

    @property
    def start_epoch(self) -> int:
        """The first epoch that this process must pass through: `for epoch in range(sampler.start_epoch, n)`.

        That epoch may be empty, in which case only the code after its batches still has to run.
        """
        return self._client._first_epoch(self._name)

    def enumerate(self, loader: Iterable[T], start: int = 0) -> Iterator[tuple[int, T]]:
        """Number a loader's batches like `enumerate`, but by their position in the epoch.

        The built-in restarts at 0 when the job resumes in the middle of an epoch.
        """
        for index, batch in enumerate(loader, start):
            yield self._skipped_batches + index, batch

    def __len__(self) -> int:
        """Return this worker's number of examples in a whole epoch.

        During a loop that finds its last batch with `i + 1 == len(loader)`, the length is that of the iteration.
        """
        return self._count_examples() or self._epoch_examples

    @property
    def _epoch_examples(self) -> int:
        return (math.floor if self.drop_last else math.ceil)(self._examples / self.num_replicas)

    def __iter__(self) -> Iterator[int]:
        # This body runs when the loader asks for the first index, so the loader's iterator is on the call stack.
        loader = _calling_loader(sys._getframe(1))
        batcher = None if loader is None else loader._index_sampler
        batch, drops_short = getattr(batcher, "batch_size", None) or 1, getattr(batcher, "drop_last", False)
        layout: Layout = "drop_short" if drops_short else "drop_empty" if self.drop_last else "pad"
        self._skipped_batches, self._count_examples = 0, lambda: None
        if torch.is_grad_enabled() and (self.shuffle or self._has_set_epoch):
            fetched = None if loader is None else _batch_counter(loader)
            batches = self._training_batches(batch, layout, fetched, find_index_use(sys._getframe(1)))
        else:
            batches = self._evaluation_batches(batch, layout)
        del loader  # a reference from this generator would keep the loader's worker processes alive
        orders = EpochOrders(self._examples, self._permutation)
        for epoch, spans, padding in batches:
            yield from orders.indices(spans).tolist()
            yield from np.resize(orders.order(epoch), padding).tolist()

    def _permutation(self, epoch: int) -> Array:
        seed = self._seed if self._data is None else self._data.seed(epoch)
        if seed == UNSHUFFLED:
            return np.arange(self._examples)
        order: Array = torch.randperm(self._examples, generator=torch.Generator().manual_seed(seed + epoch)).numpy()
        return order

    @property
    def _seed(self) -> int:
        return self.seed if self.shuffle else UNSHUFFLED

    def _evaluation_batches(self, batch: int, layout: Layout) -> Iterator[Batch]:
        """Return this worker's plain share of the epoch, without recording progress."""
        first = self.epoch * self._examples
        spans, starts = [(first, first + self._examples)], (0,) * max(self.num_replicas, self.rank + 1)
        split = Split(self._examples, batch, layout, self.epoch, spans, starts)
        return (split.batch_at(self.rank, step) for step in range(split.first_step(self.epoch + 1)))

    def _training_batches(
        self, batch: int, layout: Layout, fetched: Callable[[], int] | None, index_use: IndexUse
    ) -> Iterator[Batch]:
        client, epoch = self._client, self._next_epoch()
        if (data := self._open(epoch, batch, layout)) is None:
            return
        upcoming = data.stream.batch_at(data.cursor).epoch
        if epoch < upcoming and not self._has_set_epoch and client._worker.start_clock:
            yield from self._peek_batches(data, upcoming)
            return
        previous = None if self._last is None else self._last[1]
        follows_peek = previous is not None and not previous.is_complete
        job_epoch = data.stream.batch_at(data.cursor - 1).epoch if data.cursor else 0
        client._begin_epoch(epoch, job_epoch, epoch >= upcoming or self._is_barrier_due(data, epoch), follows_peek)
        handled = data.cursor if previous is None or not previous.is_complete else previous.index
        current = StreamPass(
            client, data, self._pattern, handled, max(data.stream.first_index(epoch), handled), fetched
        )
        self._last = epoch, current
        self._adapt_to_index(index_use, data, current, epoch, batch, layout)
        while True:
            with client.lock:
                if not data.await_assignment():
                    return
                if (upcoming_batch := data.stream.batch_at(current.index)).epoch > epoch:
                    current.finish()
                    current.reach(StepPoint.EPOCH_END if current.is_trained else StepPoint.BATCH)
                    client.epoch_done(epoch)
                    return
                current.hand_out(is_padding=not upcoming_batch.spans)
            yield upcoming_batch

    def _adapt_to_index(
        self, use: IndexUse, data: DatasetStream, current: StreamPass, epoch: int, batch: int, layout: Layout
    ) -> None:
        """Keep a loop's batch index meaningful in a partial epoch, or warn if the script has to do that."""
        first = current.index

        def count_examples() -> int | None:
            is_over = current.is_exhausted and current.is_trained
            return None if is_over else max(data.stream.first_index(epoch + 1) - first, 0) * batch

        if use.finds_last:
            self._count_examples = count_examples
        whole = (math.floor if layout == "drop_short" else math.ceil)(self._epoch_examples / batch)
        if self._client._in_setup and 0 < (remaining := data.stream.first_index(epoch + 1) - first) < whole:
            self._skipped_batches = whole - remaining
        if use.affects_training and self._skipped_batches:
            log.warning(
                "worker %d: Epoch %d continues at batch %d, but the loop at %s numbers its batches from 0 and uses "
                "that index. Replace enumerate(loader) with sampler.enumerate(loader).",
                self._client.rank, epoch, self._skipped_batches, use.location,
            )  # fmt: skip

    def _next_epoch(self) -> int:
        """Return the job's epoch for a new iteration. Only a peek at the first batches may repeat an epoch."""
        if self._last is not None:
            last, current = self._last
            is_over = current.is_complete or current.has_trained
            self._offset = max(self._offset, last + is_over - self.epoch)
        return self.epoch + self._offset

    def _open(self, epoch: int, batch: int, layout: Layout) -> DatasetStream | None:
        spec = DatasetSpec(self._examples, epoch + 1, batch, layout, self._seed)
        if self._data is None or self._data.spec is None or self._data.spec.batch != batch:
            self._data = self._client._open_dataset(self._name, spec, self._derived_cursor)
        else:
            with self._client.lock:
                self._data.report()
        return self._data

    def _is_barrier_due(self, data: DatasetStream, epoch: int) -> bool:
        """Return whether the other workers have yet to run the code that follows a finished epoch."""
        is_latest = (
            data.stream.first_index(epoch + 1) == data.cursor and epoch + 1 == data.stream.batch_at(data.cursor).epoch
        )
        return is_latest and data.assignment is not None and data.assignment.barrier_is_due

    def _peek_batches(self, data: DatasetStream, epoch: int) -> Iterator[Batch]:
        """Let a resumed script's setup code look at batches, but refuse to train without knowing the epoch."""

        def refuse() -> None:
            raise ConfigError(
                f"DistributedSampler: The job continues in epoch {epoch}, but the script does not say which epoch it "
                "is in. Call sampler.set_epoch(epoch) before each epoch."
            )

        data.on_update = refuse
        try:
            yield from map(data.stream.batch_at, range(data.cursor, data.stream.first_index(epoch + 1)))
        finally:
            if data.on_update is refuse:
                data.on_update = lambda: None


def _calling_loader(frame: FrameType | None) -> Any:
    """Return the innermost DataLoader iterator on the call stack, or None."""
    while frame is not None:
        if frame.f_code.co_name in ("_next_index", "__next__"):
            caller = frame.f_locals.get("self")
            if isinstance(caller, _BaseDataLoaderIter):
                return caller
        frame = frame.f_back
    return None


def _batch_counter(loader: Any) -> Callable[[], int]:
    """Return a function that counts the batches that a loader has delivered, even once the loader is gone."""
    attributes = vars(loader)
    return lambda: int(attributes["_num_yielded"])
