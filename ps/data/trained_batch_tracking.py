"""Inferring from a loop's batches and updates which batches its updates contain.

A loop may take several batches per clock (gradient accumulation) or several clocks per batch (alternating optimizers),
and it may fetch batches ahead of the one that it trains on.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Callable

from ps.client.client import Client
from ps.client.state_entry import StepPoint
from ps.intervals import Spans
from ps.messages.data_progress import STEP_CLOCKS_MAX
from ps.worker.ops.dataset_cursor import DatasetStream, Pace


class LoopPattern:
    """The pattern of a loop's batches per clock, learned from its first clocks.

    Attributes:
        stride: Batches per clock.
        period: Clocks per batch.
        is_mid_batch: The current clock is not the last of its batch.
    """

    def __init__(self, period: int = 1) -> None:
        self.stride, self.period = 1, period
        self.is_mid_batch = False
        self._lookahead = 0  # batches that the loop has fetched but not trained on
        self._is_learned = False
        self.restart()

    @property
    def is_plain(self) -> bool:
        """Whether the loop is known to train on each batch before it fetches the next."""
        return self._is_learned and self.stride == 1 and not self._lookahead

    def restart(self) -> None:
        """Begin a new iteration over the data, keeping what has been learned."""
        self._clock, self._clocks = -1, 0  # of the last update, and the number of earlier clocks
        self._first = 0  # batches fetched up to the first clock's update
        self._fetched_before = self._fetched = self._trained_before = self._trained = 0
        self._batch_clocks = 0  # clocks since the last one that fetched a batch
        self._was_exhausted = False

    @property
    def in_update(self) -> range:
        """The numbers of the batches that the current clock trains on."""
        return range(self._trained_before, self._trained + self.is_mid_batch)

    def count_trained(self, fetched: int, clock: int, is_exhausted: bool) -> int:
        """Return how many of the batches fetched so far are complete once the update in `clock` is."""
        if clock != self._clock and self._clock >= 0:
            self._close_clock()
        new = fetched - self._fetched_before
        if not self._clocks:
            self._first = new
        elif new and self._fetched == self._fetched_before and self._batch_clocks < STEP_CLOCKS_MAX:
            self.period = self._batch_clocks + 1
        if self._clocks == 1 and new and not (self._is_learned or is_exhausted):
            self.stride, self._lookahead = new, max(self._first - new, 0)
            self._trained_before = self._first - self._lookahead
        self._clock, self._fetched, self._was_exhausted = clock, fetched, is_exhausted
        self.is_mid_batch = (0 if new else self._batch_clocks + 1) + 1 < self.period
        if self._lookahead and (is_exhausted or new == self.stride or not self._clocks):
            self._trained = min(fetched, self._trained_before + self.stride)
        else:
            self._trained = max(fetched - self.is_mid_batch, 0)
        return self._trained

    def _close_clock(self) -> None:
        new = self._fetched - self._fetched_before
        self._batch_clocks = 0 if new else self._batch_clocks + 1
        if self._clocks and not self._was_exhausted:
            if new != self.stride:  # an irregular loop only seemed to fetch ahead
                self._lookahead = 0
            self._is_learned, self.stride = True, new or self.stride
        self._clocks += 1
        self._fetched_before, self._trained_before = self._fetched, self._trained


class StreamPass:
    """One iteration over a worker's stream of batches, which moves the cursor as the script trains on them.

    Args:
        handled: The batches below this index belong to earlier updates or to the next one.
        first: The index of the first batch. Those from `handled` to this one count as skipped.
        fetched: Returns the number of batches that the loop has received, if a loader prefetches the others.

    Attributes:
        check: Called at each update that has new batches, until it returns False.
    """

    def __init__(
        self,
        client: Client,
        data: DatasetStream,
        pattern: LoopPattern,
        handled: int,
        first: int,
        fetched: Callable[[], int] | None = None,
    ) -> None:
        self._client, self._data, self._pattern = client, data, pattern
        self._count = self._trained = 0  # batches handed out, and trained on
        self.count_fetched = fetched or (lambda: self._count)
        self.first = self.index = first  # of the first and the next batch
        self.is_exhausted = False
        self._origin, self._origin_clock = handled, client.clock
        self._jumps = [(0, first)]  # (count, index) wherever the index jumps
        self._skips: Spans = [(handled, first)] if first > handled else []
        self._padding: dict[int, int] = {}  # count -> index, for the batches that hold only padding
        self._thread = threading.get_ident()  # that iterates
        self.check: Callable[[], bool] | None = None
        self._checked = 0  # batches fetched at the last check
        pattern.restart()
        data.started, data.on_update = first, self._on_update

    @property
    def is_complete(self) -> bool:
        """Whether the loop has received all batches."""
        return self.is_exhausted and self.count_fetched() >= self._count

    @property
    def is_trained(self) -> bool:
        """Whether the script's updates contain all batches that have been handed out."""
        return self._trained == self._count

    @property
    def has_trained(self) -> bool:
        """Whether the script's updates contain any batch of this pass."""
        return self._trained > 0

    @property
    def takes_single_batches(self) -> bool:
        """Whether the script holds at most the batch of its current step."""
        return self._pattern.is_plain and self._thread == threading.get_ident()

    def hand_out(self, is_padding: bool = False) -> None:
        """Record that the script gets the batch at `index`. Padding only keeps the workers' step counts equal."""
        if is_padding:
            self._padding[self._count] = self.index
        self._count, self.index = self._count + 1, self.index + 1
        self._data.started = self.index
        self.reach(StepPoint.BATCH)

    def reach(self, point: StepPoint) -> None:
        """Let the client capture or restore state."""
        self._thread = threading.get_ident()
        self._client._reach_from_loop(point)

    def jump(self, index: int, is_skip: bool) -> None:
        """Continue at a later batch. `is_skip` means that those in between hold examples."""
        if is_skip:
            self._skips.append((self.index, index))
        self._data.started = self.index = index
        self._jumps.append((self._count, index))

    def finish(self) -> None:
        """Record that all batches have been handed out."""
        self.is_exhausted = True
        if self.is_trained and (self.has_trained or len(self._jumps) > 1):
            self._data.settle(self._cursor_after(self._count))
            self.detach()

    def detach(self) -> None:
        """Stop attributing the script's updates to this pass."""
        if self._data.on_update == self._on_update:
            self._data.on_update, self._data.is_mid_batch = lambda: None, False

    def _on_update(self) -> None:
        clock, data, pattern = self._client._worker.session.clock, self._data, self._pattern
        fetched = self.count_fetched()
        if self.check is not None and fetched > self._checked:
            self.check, self._checked = self.check if self.check() else None, fetched
        if self._thread != threading.get_ident():  # a prefetching thread is ahead by a varying number of batches
            self._trained = min(clock + 1 - self._origin_clock, fetched)
        else:
            self._trained = pattern.count_trained(fetched, clock, self.is_complete)
        data.advance(self._cursor_after(self._trained))
        data.is_mid_batch = pattern.is_mid_batch
        if self._padding and pattern.in_update and all(count in self._padding for count in pattern.in_update):
            self._client._padding_clock = clock
            for index in (self._padding[count] for count in pattern.in_update):
                data.skip(index, index + 1)
        if not pattern.is_mid_batch:
            data.pace = Pace(clock + 1, data.cursor, pattern.stride, pattern.period)
            data.report_period(pattern.period, clock + 1)
            if self.is_exhausted and self.is_trained:
                self.detach()

    def _cursor_after(self, batches: int) -> int:
        count, index = self._jumps[-1]
        if count >= batches and not (self.is_exhausted and batches == self._count):
            if not batches:
                return self._origin
            count, index = self._jumps[bisect_left(self._jumps, (batches,)) - 1]
        cursor = index + batches - count
        while self._skips and self._skips[0][1] <= cursor:
            self._data.skip(*self._skips.pop(0))
        return cursor
