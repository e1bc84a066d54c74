"""Checks of a soak run that rely on the workers' journals and the saved counters, not on the job's own records."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

Array = np.ndarray[Any, Any]
Interval = tuple[float, float]


class Journal(NamedTuple):
    """The examples that one worker process pushed, and when each of its steps began and finished computing."""

    host: str
    examples: list[int]
    steps: list[Interval]


class Outage(NamedTuple):
    """A time during which a host was cut off, shutting down or switched off."""

    host: str
    start: float
    end: float


def read_journals(folder: Path) -> list[Journal]:
    """Return the journals of all processes that have taken a step."""
    journals = []
    for path in (folder / "journals").iterdir():
        if rows := [line.split() for line in path.read_text().splitlines()]:
            steps = sorted({(float(start), float(end)) for _, start, end in rows})  # a re-split can enlarge a batch
            journals.append(Journal(path.name.partition("-")[0], [int(row[0]) for row in rows], steps))
    return journals


def count_updates(counts_SE: Array, journals: Iterable[Journal]) -> dict[str, int]:
    """Compare the counters of S shards and E examples with the journals.

    An example is `lost` if a shard lacks it, and `doubled` if a shard has it more often than workers pushed it. It is
    `repeated` if a shard has it from two pushes, which is correct if the first reached only some shards.
    """
    pushes_E = np.bincount([e for journal in journals for e in journal.examples], minlength=counts_SE.shape[1])
    return {
        "examples": counts_SE.shape[1],
        "lost": int((counts_SE < 1).any(axis=0).sum()),
        "doubled": int((counts_SE > pushes_E).any(axis=0).sum()),
        "repeated": int((counts_SE > 1).any(axis=0).sum()),
    }


def measure_training(journals: Sequence[Journal], outages: Sequence[Outage], window: Interval) -> dict[str, float]:
    """Return the percentage of `window` that workers spent computing, and the longest time in which none did.

    `surviving` counts each process from its first step to its last. `hosts` counts all the time of each host, including
    that in which a worker had to be started. Neither counts a host's own outages. The median wait between two steps
    shows how much of the loss is the cost of an ordinary exchange.
    """
    computing_s = alive_s = 0.0
    for host, _, steps in journals:
        up = _subtract(window, [(start, end) for name, start, end in outages if name == host])
        computing_s += _overlap_s(steps, up)
        alive_s += _overlap_s([(steps[0][0], steps[-1][1])], up)
    hosts_s = sum(
        _overlap_s([window], _subtract(window, [(start, end) for name, start, end in outages if name == host]))
        for host in {journal.host for journal in journals}
    )
    pairs = [pair for journal in journals for pair in itertools.pairwise(journal.steps)]
    waits_s = [start - end for (_, end), (start, _) in pairs if window[0] < end < window[1]]
    stalls = _subtract(window, [step for journal in journals for step in journal.steps])
    return {
        "surviving_percent": round(100 * computing_s / alive_s, 1),
        "hosts_percent": round(100 * computing_s / hosts_s, 1),
        "median_wait_s": round(float(np.median(waits_s)), 3),
        "longest_stall_s": round(max((end - start for start, end in stalls), default=0.0), 1),
    }


def _subtract(window: Interval, holes: Iterable[Interval]) -> list[Interval]:
    """Return the parts of `window` that no hole covers."""
    parts, (position, limit) = [], window
    for start, end in [*sorted(holes), (limit, limit)]:
        if position < min(start, limit):
            parts.append((position, min(start, limit)))
        position = max(position, end)
    return parts


def _overlap_s(left: Sequence[Interval], right: Sequence[Interval]) -> float:
    return sum(max(min(a[1], b[1]) - max(a[0], b[0]), 0.0) for a in left for b in right)
