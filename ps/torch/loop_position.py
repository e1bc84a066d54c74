"""Restoring the position of the iterators around a loader, in a process that continues in the middle of an epoch."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from types import GeneratorType
from typing import Any, NamedTuple

from ps.data.builtin_iterators import counter_of, sources_of, waiting_iterators
from ps.errors import ConfigError
from ps.torch.loader_progress import is_loader_iterator

SEARCHES_MAX = 4  # per pass; a prefetcher takes its first batches before the loop waits for it
COUNTING_TYPES = (type(iter(range(0))), itertools.count)
RESTART_LOADER = "Restart the loader in a generator that calls set_epoch."
ENUMERATE_LOADER = "Apply enumerate to the loader itself, or count steps with client.clock."


@dataclass
class ResumedPass:
    """One iteration over a sampler that lacks the first `omitted` batches of its epoch.

    Attributes:
        searches: The remaining number of fetches at which to search the heap for the loop's iterators.
        counters: The `enumerate` objects that this pass has advanced.
        leads: The batches delivered minus each counter's index, at the first update.
    """

    epoch: int
    epoch_batches: int
    omitted: int
    is_finished: bool
    count_delivered: Callable[[], int]
    searches: int = SEARCHES_MAX
    seen: list[Any] = field(default_factory=list)
    counters: list[Any] = field(default_factory=list)
    leads: list[int] | None = None


class Backlog(NamedTuple):
    """The batches that an iterator has missed since `epoch`, when its counter had the value `start`."""

    epoch: int
    start: int
    omitted: int


class LoopPosition:
    """The built-in iterators through which one process's loop takes its batches, until its first update.

    An `enumerate` object is advanced while it waits for the first batch. An `islice` is shortened at the first update,
    because only one that outlasts a step limits the epoch. Iterators that cannot be restored are refused.
    """

    def __init__(self) -> None:
        self._backlogs: dict[Any, Backlog] = {}  # of iterators that span finished epochs or several loaders
        self._claimed: dict[Any, Backlog] = {}  # of iterators that have reached a pass with batches
        self._counting_zips: list[Any] = []
        self._outer: list[Any] = []  # `enumerate` objects that wait for the training loop itself, not for its batches
        self.has_updated = False

    def on_fetch(self, current: ResumedPass) -> bool:
        """Handle the iterators that are waiting for a batch. Return whether to be called for the next one too."""
        if self.has_updated:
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

    def _adopt(self, iterator: Any, current: ResumedPass) -> None:
        if type(iterator) is itertools.cycle:
            if current.omitted:
                raise _refusal(current, "itertools.cycle repeats only the batches that it has seen", RESTART_LOADER)
        elif type(iterator) is zip:
            if current.omitted and any(type(source) in COUNTING_TYPES for source in sources_of(iterator)):
                self._counting_zips.append(iterator)
        else:
            start, backlog = counter_of(iterator).value, self._backlogs.get(iterator)
            if backlog is None or backlog.start != start:  # it has yielded meanwhile, so it does not count batches
                backlog = Backlog(current.epoch, start, 0)
            backlog = self._backlogs[iterator] = backlog._replace(omitted=backlog.omitted + current.omitted)
            if not current.is_finished:
                self._claim(iterator, backlog, current)

    def _claim(self, iterator: Any, backlog: Backlog, current: ResumedPass) -> None:
        if type(iterator) is enumerate:
            # With any other start, such as `client.clock`, the script has already accounted for the earlier batches.
            if backlog.start in (0, 1) or backlog.start - backlog.epoch * current.epoch_batches in (0, 1):
                counter_of(iterator).value += backlog.omitted
            else:
                backlog = backlog._replace(omitted=0)
            if backlog.omitted:
                current.counters.append(iterator)
        self._claimed[iterator] = backlog

    def on_update(self, current: ResumedPass, is_exhausted: bool) -> bool:
        """Complete and verify the position at one of a pass's first updates. Return whether to verify the next one.

        Raises:
            ConfigError: An iterator does not count single batches, or counts them with a `range`.
        """
        if self._counting_zips and current.omitted:
            raise _refusal(current, "the range that is zipped with the loader starts over", "Use enumerate and break.")
        if not self.has_updated:
            self._finish()
        current.seen, current.counters = [], [counter for counter in current.counters if counter not in self._outer]
        leads = [current.count_delivered() - counter_of(counter).value for counter in current.counters]
        if current.leads not in (None, leads) and not is_exhausted:
            raise _refusal(current, "the script enumerates groups or a selection of the batches", ENUMERATE_LOADER)
        is_first, current.leads = current.leads is None, leads
        if not (is_first and leads):
            current.counters = []
        return bool(current.counters)

    def _finish(self) -> None:
        for iterator, (_, start, omitted) in self._claimed.items():
            counter = counter_of(iterator)
            if type(iterator) is enumerate and counter.value == start + omitted:
                counter.value = start
                self._outer.append(iterator)
            elif type(iterator) is itertools.islice and counter.value >= 0 and sources_of(iterator):
                counter.value = max(counter.value - omitted, 0)
        self._backlogs, self._claimed, self._counting_zips, self.has_updated = {}, {}, [], True


def _follows_another_loader(iterator: Any) -> bool:
    """Return whether this is a `zip` of a loader, which sets the position, and the generator that is now running."""
    sources = sources_of(iterator) if type(iterator) is zip else []
    is_indirect = any(type(source) is GeneratorType and source.gi_running for source in sources)
    return is_indirect and any(map(is_loader_iterator, sources))


def _refusal(current: ResumedPass, cause: str, remedy: str) -> ConfigError:
    return ConfigError(
        f"DistributedSampler: Epoch {current.epoch} continues at batch {current.omitted}, but {cause}. {remedy}"
    )
