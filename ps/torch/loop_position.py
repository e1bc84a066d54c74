"""Restoring the position of the iterators around a loader, in a process that continues in the middle of an epoch."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from types import GeneratorType
from typing import Any, NamedTuple

from ps.data.builtin_iterators import counter_of, sources_of, start_of, waiting_iterators
from ps.errors import ConfigError
from ps.torch.loader_progress import is_loader_iterator

SEARCHES_MAX = 4  # per pass; a prefetcher takes its first batches before the loop waits for it
COUNTING_TYPES = (type(iter(range(0))), itertools.count)
RESTART_LOADER = "Restart the loader in a generator that calls set_epoch."
ENUMERATE_LOADER = "Apply enumerate to the loader itself, and break or skip by its index."


@dataclass
class ResumedPass:
    """One iteration over a sampler that lacks the first `omitted` batches of its epoch.

    Attributes:
        known_clock: The clock, if the script has read it and may therefore account for the earlier batches itself.
        searches: The remaining number of fetches at which to search the heap for the loop's iterators.
        counters: The `enumerate` objects that this pass has advanced.
        limits: The `islice` objects to shorten, and by how much.
        unrestorable: Iterators that fail the job if the loop trains through them, with the cause.
        index_offsets: The batches delivered minus each counter's index, at the first update.
    """

    epoch: int
    epoch_batches: int
    omitted: int
    is_finished: bool
    count_delivered: Callable[[], int]
    known_clock: int | None
    searches: int
    seen: list[Any] = field(default_factory=list)
    counters: dict[Any, Backlog] = field(default_factory=dict)
    limits: dict[Any, int] = field(default_factory=dict)
    unrestorable: dict[Any, str] = field(default_factory=dict)
    index_offsets: list[int] | None = None

    def on_update(self, is_exhausted: bool) -> bool:
        """Complete and verify the position at one of the first two updates. Return whether to verify the next one.

        Raises:
            ConfigError: The position of one of the loop's iterators cannot be restored.
        """
        is_first = self.index_offsets is None
        if is_first:
            self._complete()
        offsets = [self.count_delivered() - counter_of(counter).value for counter in self.counters]
        if not (is_first or is_exhausted) and offsets != self.index_offsets:
            raise self.refusal("the script enumerates groups or a selection of the batches", ENUMERATE_LOADER)
        self.index_offsets = offsets
        return is_first and bool(offsets)

    def _complete(self) -> None:
        # An `islice` that is already exhausted has only grouped the batches of one step.
        for iterator, cause in self.unrestorable.items():
            if sources_of(iterator):
                raise self.refusal(cause, ENUMERATE_LOADER)
        for iterator, omitted in self.limits.items():
            counter_of(iterator).value = max(counter_of(iterator).value - omitted, 0)
        for counter, (_, start, omitted) in list(self.counters.items()):
            if counter_of(counter).value == start + omitted:  # it waits for the training loop itself, not for a batch
                counter_of(counter).value = start
                del self.counters[counter]

    def refusal(self, cause: str, remedy: str) -> ConfigError:
        """Return the error for a loop that cannot continue in this epoch."""
        return ConfigError(
            f"DistributedSampler: Epoch {self.epoch} continues at batch {self.omitted}, but {cause}. {remedy}"
        )


class Backlog(NamedTuple):
    """The batches that an iterator has missed since `epoch`, when its counter had the value `start`."""

    epoch: int
    start: int
    omitted: int


class LoopPosition:
    """The built-in iterators through which one process's loop takes its batches, until its first update.

    An `enumerate` object is advanced while it waits for the first batch. An `islice` is shortened, and other counting
    iterators are refused, only at the first update, because the setup code may just be looking at a few batches.
    """

    def __init__(self) -> None:
        self._backlogs: dict[Any, Backlog] = {}  # it grows for iterators that span finished epochs or several loaders
        self._claimed: list[Any] = []  # iterators that have reached a pass with batches
        self._has_updated = False

    def on_fetch(self, current: ResumedPass) -> bool:
        """Handle the iterators that are waiting for a batch. Return whether to be called for the next one too."""
        if self._has_updated:
            return False
        waiting = waiting_iterators(None if current.searches else self._backlogs)
        is_found = any(type(iterator) is enumerate for iterator in waiting)
        current.searches = 0 if is_found else max(current.searches - 1, 0)
        if not any(map(_follows_another_loader, waiting)):
            for iterator in waiting:
                if iterator not in current.seen and iterator not in self._claimed:
                    current.seen.append(iterator)
                    self._adopt(iterator, current)
        return current.searches > 0

    def on_update(self) -> None:
        """Release the iterators, which keep their loaders' processes alive."""
        self._backlogs, self._claimed, self._has_updated = {}, [], True

    def _adopt(self, iterator: Any, current: ResumedPass) -> None:
        if type(iterator) is itertools.cycle:
            if current.omitted:
                raise current.refusal("itertools.cycle repeats only the batches that it has seen", RESTART_LOADER)
        elif type(iterator) is zip:
            is_counted = any(type(source) in COUNTING_TYPES for source in sources_of(iterator))
            if is_counted and current.omitted and current.known_clock is None:
                current.unrestorable[iterator] = "the range that is zipped with the loader starts over"
        else:
            start, backlog = counter_of(iterator).value, self._backlogs.get(iterator)
            if backlog is None or backlog.start != start:  # it has yielded meanwhile, so it does not count batches
                backlog = Backlog(current.epoch, start, 0)
            backlog = self._backlogs[iterator] = backlog._replace(omitted=backlog.omitted + current.omitted)
            if not current.is_finished:
                self._claimed.append(iterator)
                if backlog.omitted:
                    (_advance_index if type(iterator) is enumerate else _plan_limit)(iterator, backlog, current)


def _advance_index(counter: Any, backlog: Backlog, current: ResumedPass) -> None:
    """Advance an `enumerate` object, unless its start shows that the script accounts for the earlier batches."""
    epoch_start = backlog.epoch * current.epoch_batches
    if backlog.start in (0, 1, epoch_start, epoch_start + 1) and backlog.start != current.known_clock:
        counter_of(counter).value += backlog.omitted
        current.counters[counter] = backlog


def _plan_limit(limit: Any, backlog: Backlog, current: ResumedPass) -> None:
    stop = backlog.start
    if start_of(limit):
        current.unrestorable[limit] = "islice would skip its first batches again"
    elif stop >= 0 and current.known_clock is None:
        current.limits[limit] = backlog.omitted
    elif 0 <= stop < current.epoch_batches:
        current.unrestorable[limit] = "the limit of islice may or may not include the batches that are already trained"


def _follows_another_loader(iterator: Any) -> bool:
    """Return whether this is a `zip` of a loader, which sets the position, and the generator that is now running."""
    sources = sources_of(iterator) if type(iterator) is zip else []
    is_indirect = any(type(source) is GeneratorType and source.gi_running for source in sources)
    return is_indirect and any(map(is_loader_iterator, sources))
