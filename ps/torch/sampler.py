"""A resumable, elastic replacement for `torch.utils.data.DistributedSampler`."""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Iterable, Iterator, Sized
from functools import partial
from typing import TypeVar

import numpy as np
import torch

from ps.client.client import Client
from ps.client.state_entry import StepPoint
from ps.data.example_order import EpochOrders
from ps.data.trained_batch_tracking import LoopPattern, StreamPass
from ps.errors import ConfigError
from ps.messages.data_progress import UNSHUFFLED
from ps.static_data_sharding import Batch, Layout, Split
from ps.torch.loader_progress import LoaderProgress
from ps.torch.loop_position import SEARCHES_MAX, ResumedPass
from ps.torch.sampler_group import SamplerRole, sampler_group
from ps.types import Array
from ps.worker.ops.dataset_cursor import DatasetSpec, DatasetStream

log = logging.getLogger("ps")

T = TypeVar("T")


class DistributedSampler(torch.utils.data.Sampler[int]):
    """A sampler that gives each worker its share of every epoch and continues where the job was interrupted.

    Use it like PyTorch's: pass it to a `DataLoader` and call `set_epoch` before each epoch. Each step's global batch
    is the same as with PyTorch's sampler and the same seed. When workers come or go, the remaining examples are split
    anew. Epochs that the job has finished are empty; `start_epoch` skips them along with the code that follows them.
    In an interrupted epoch, `enumerate(loader)` continues at the number of the next batch.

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
        ConfigError: The dataset is empty. During iteration: its size differs between workers or from a checkpoint, or
            the loader regroups or reorders the batches.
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
        self._first_batch = 0  # the number in its epoch of the latest iteration's first batch
        self._group = sampler_group(client)
        self._restores_position = True  # false under the Trainer, which tracks its position itself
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

    def enumerate(self, batches: Iterable[T], start: int = 0) -> Iterator[tuple[int, T]]:
        """Number batches by their position in the epoch. The built-in does too, unless a thread prefetches them."""
        index = start
        for batch in batches:
            yield self._first_batch + index, batch
            index += 1  # the built-in would be advanced too

    def __len__(self) -> int:
        """Return this worker's number of examples in the selected epoch, including those trained before a resume.

        It changes when workers come or go, so that `i + 1 == len(loader)` always finds the last batch.
        """
        data, planned = self._data, self._planned_examples
        if data is None or data.spec is None or self._last is None:
            return planned
        epoch, (last, current) = self.epoch + self._offset, self._last
        first = current.first if epoch == last else data.stream.first_index(epoch)
        if (remaining := data.stream.first_index(epoch + 1) - first) <= 0:
            return planned
        batches = remaining + (self._first_batch if epoch == last else data.stream.number_at(first))
        return planned if batches == self._planned_batches(data.spec) else batches * data.spec.batch

    @property
    def _planned_examples(self) -> int:
        return (math.floor if self.drop_last else math.ceil)(self._examples / self.num_replicas)

    def _planned_batches(self, spec: DatasetSpec) -> int:
        return (math.floor if spec.layout == "drop_short" else math.ceil)(self._planned_examples / spec.batch)

    def __iter__(self) -> Iterator[int]:
        # This body runs when the loader asks for the first index, so the loader's iterator is on the call stack.
        loader = LoaderProgress.find(sys._getframe(1))
        batch, drops_short = (1, False) if loader is None else (loader.batch, loader.drops_short)
        layout: Layout = "drop_short" if drops_short else "drop_empty" if self.drop_last else "pad"
        if torch.is_grad_enabled() and (self.shuffle or self._has_set_epoch):
            batches = self._training_batches(batch, layout, loader)
        else:
            batches = self._evaluation_batches(batch, layout)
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

    def _training_batches(self, batch: int, layout: Layout, loader: LoaderProgress | None) -> Iterator[Batch]:
        client, epoch = self._client, self._next_epoch()
        if (data := self._open(epoch, batch, layout)) is None:
            return
        upcoming = data.stream.batch_at(data.cursor).epoch
        if epoch < upcoming and not self._has_set_epoch and client._worker.start_clock:
            yield from self._peek_batches(data, upcoming)
            return
        role, is_first = self._group.role(client, self._name), self._last is None
        is_cut_short = self._track_early_end(data, role, epoch)
        if not role.is_secondary:
            has_barriers = not is_cut_short and (epoch >= upcoming or self._is_barrier_due(data, epoch))
            job_epoch = data.stream.batch_at(data.cursor - 1).epoch if data.cursor else 0
            client._begin_epoch(epoch, job_epoch, has_barriers, self._follows_peek, is_cut_short or epoch < upcoming)
        current = self._begin_pass(data, epoch, loader)
        if client._restorer is not None and self._restores_position:
            # A heap search in each finished epoch would be slow. Iterators that span them all are found in the first.
            searches = SEARCHES_MAX if is_first or epoch + 1 >= upcoming else 0
            self._restore_position(data, current, epoch, is_cut_short or epoch < upcoming, searches, loader)
        if is_cut_short:
            current.reach(StepPoint.EPOCH_END)
            return
        while True:
            with client.lock:
                if not data.await_assignment():
                    return
                if (upcoming_batch := data.stream.batch_at(current.index)).epoch > epoch:
                    current.finish()
                    current.reach(StepPoint.EPOCH_END if current.is_trained else StepPoint.BATCH)
                    client.epoch_done(epoch)
                    return
                if loader is not None:
                    _check_order(loader, current.index - current.first)
                if not client._in_setup:
                    self._group.on_batch(self._name, client._worker.session.clock)
                current.hand_out(is_padding=not upcoming_batch.spans)
            yield upcoming_batch

    @property
    def _follows_peek(self) -> bool:
        """Whether the script has abandoned its previous iteration."""
        return self._last is not None and not self._last[1].is_complete

    def _begin_pass(self, data: DatasetStream, epoch: int, loader: LoaderProgress | None) -> StreamPass:
        handled = data.cursor if self._last is None or self._follows_peek else self._last[1].index
        first, fetched = (
            max(data.stream.first_index(epoch), handled),
            None if loader is None else loader.count_delivered,
        )
        self._last = epoch, StreamPass(self._client, data, self._pattern, handled, first, fetched)
        self._first_batch = data.stream.number_at(first)
        return self._last[1]

    def _track_early_end(self, data: DatasetStream, role: SamplerRole, epoch: int) -> bool:
        """Record where the script broke out of the previous epoch. Return whether the job has left `epoch` that way.

        The cursor moves past the rest of such an epoch only with the next update.
        """
        position = [data.stream.batch_at(data.cursor).epoch, data.stream.number_at(data.cursor)]
        if self._last is not None and self._last[1].has_trained and self._follows_peek:
            role.early_end = position
        return self._client._in_setup and epoch == position[0] and role.early_end == position

    def _restore_position(
        self,
        data: DatasetStream,
        current: StreamPass,
        epoch: int,
        is_finished: bool,
        searches: int,
        loader: LoaderProgress | None,
    ) -> None:
        """Advance the loop's iterators past the batches that were trained before this process began."""
        client, position = self._client, self._group.position
        assert data.spec is not None and client._restorer is not None
        whole, known_clock = self._planned_batches(data.spec), client.clock if client._restorer.knows_clock else None
        omitted = whole if is_finished else self._first_batch
        resumed = ResumedPass(epoch, whole, omitted, is_finished, current.count_fetched, known_clock, searches)
        if position.on_fetch(resumed) and loader is not None:
            loader.call_on_fetch(partial(position.on_fetch, resumed))
        if not is_finished:
            current.check = partial(self._verify_position, resumed, current)

    def _verify_position(self, resumed: ResumedPass, current: StreamPass) -> bool:
        client = self._client
        is_reporter = client._worker.joins_late or client.rank == client._worker.chief
        if resumed.omitted and resumed.index_offsets is None and is_reporter:
            log.warning(
                "worker %d: Epoch %d of dataset %r continues at batch %d. The script's own counters start over unless "
                "it registers them or derives them from the index of %s.",
                client.rank, resumed.epoch, self._name, resumed.omitted,
                "enumerate" if resumed.counters else "sampler.enumerate(loader)",
            )  # fmt: skip
        self._group.position.on_update()
        return resumed.on_update(current.is_complete)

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
            self._pattern.period = 1 if self._data is None else self._data.expected_period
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


def _check_order(loader: LoaderProgress, handed_out: int) -> None:
    """Raise ConfigError unless the loader's batches are the sampler's, on which the job's data record relies."""
    if not loader.keeps_order or handed_out > loader.count_requested():
        raise ConfigError(
            "DistributedSampler: The loader regroups or reorders the examples, so the job could not record which ones "
            "it has trained. Use batch_size= and in_order=True, or pass your own batches through ps.data.leased."
        )
