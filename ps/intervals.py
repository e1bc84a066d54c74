"""Integer sets represented as sorted, nonempty, non-adjacent intervals [start, stop)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeAlias

Span: TypeAlias = tuple[int, int]
Spans: TypeAlias = list[Span]


def union(spans: Iterable[Span]) -> Spans:
    """Return the normalized union of intervals, which may overlap, be empty or be unsorted."""
    merged: Spans = []
    for start, stop in sorted(spans):
        if start >= stop:
            continue
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], stop)
        else:
            merged.append((start, stop))
    return merged


def difference(spans: Spans, removed: Spans) -> Spans:
    """Return the set difference `spans - removed`. Both inputs must be normalized."""
    remaining: Spans = []
    first = 0
    for start, stop in spans:
        while first < len(removed) and removed[first][1] <= start:
            first += 1
        index = first
        while index < len(removed) and removed[index][0] < stop:
            if start < removed[index][0]:
                remaining.append((start, removed[index][0]))
            start = removed[index][1]
            index += 1
        if start < stop:
            remaining.append((start, stop))
    return remaining
