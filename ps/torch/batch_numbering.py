"""Making `enumerate(loader)` count from the start of the epoch in a process that continues in its middle."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from ps.data.builtin_enumerate import next_index, set_next_index, waiting_enumerates
from ps.errors import ConfigError

SEARCHES_MAX = 4  # per iteration; a prefetcher takes its first batches before `enumerate` waits for it


class BatchNumbering:
    """The `enumerate` objects around one sampler's loader, until the process has trained for two clocks.

    An object is advanced when it waits for the first batch. The first updates then verify that it counts batches.
    """

    def __init__(self) -> None:
        self._since: dict[enumerate[Any], int] = {}  # the first epoch in which each object was found waiting
        self._advanced: dict[enumerate[Any], tuple[int, int]] = {}  # each object's index before and after
        self._has_begun = False
        self._first_batch: int | None = None
        self._epoch = self._epoch_batches = self._searches = 0
        self._count_delivered: Callable[[], int] = int
        self._leads: list[int] | None = None  # delivered batches minus each object's index, at the first update
        self._thread = 0  # that iterates

    def begin(
        self, epoch: int, epoch_batches: int, first_batch: int | None, count_delivered: Callable[[], int]
    ) -> None:
        """Begin an iteration that starts at batch `first_batch` of an epoch, which is None if the epoch is finished."""
        self._undo_idle()
        self._epoch, self._epoch_batches, self._first_batch = epoch, epoch_batches, first_batch
        self._count_delivered, self._thread = count_delivered, threading.get_ident()
        self._advanced = {}
        if first_batch is None:  # searching the first one finds an object that numbers the batches of all epochs
            self._searches = 0 if self._has_begun else SEARCHES_MAX
        else:
            self._searches = SEARCHES_MAX if first_batch or self._since else 0
        self._has_begun = True

    def on_fetch(self) -> bool:
        """Advance the objects that are waiting for this batch. Return whether to be called for the next one."""
        if self._searches:
            counters = waiting_enumerates()
            self._searches = 0 if counters else self._searches - 1
            for counter in counters:
                self._advance(counter)
        return self._searches > 0

    def _advance(self, counter: enumerate[Any]) -> None:
        first_epoch, index = self._since.setdefault(counter, self._epoch), next_index(counter)
        # With any other start, such as `client.clock`, the script has already accounted for the earlier batches.
        is_epoch_start = index in (0, 1) or index - first_epoch * self._epoch_batches in (0, 1)
        if is_epoch_start and self._first_batch is not None:
            omitted = (self._epoch - first_epoch) * self._epoch_batches + self._first_batch
            set_next_index(counter, index + omitted)
            self._advanced[counter] = index, index + omitted

    def _undo_idle(self) -> None:
        """Reset the objects that have yielded nothing, because the training loop itself is what they wait for."""
        for counter, (before, after) in list(self._advanced.items()):
            if next_index(counter) == after:
                set_next_index(counter, before)
                del self._advanced[counter]

    @property
    def is_behind_thread(self) -> bool:
        """Whether batches were omitted and another thread iterates, which hides the calling thread's `enumerate`."""
        return bool(self._first_batch) and self._thread != threading.get_ident()

    def verify(self, is_exhausted: bool) -> bool:
        """Check the advanced objects at a clock's first update. Return whether the next clock needs a check too.

        Raises:
            ConfigError: An object does not count single batches.
        """
        self._searches = 0
        self._undo_idle()
        self._since.clear()
        leads = [self._count_delivered() - next_index(counter) for counter in self._advanced]
        if self._leads not in (None, leads) and not is_exhausted:
            raise ConfigError(
                f"DistributedSampler: Epoch {self._epoch} continues at batch {self._first_batch}, but the script "
                "enumerates groups or a selection of the batches, so its index cannot be restored. Apply enumerate to "
                "the loader itself, or count steps with client.clock."
            )
        is_first, self._leads = self._leads is None, leads
        return is_first and bool(leads)
