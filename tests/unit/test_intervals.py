"""Interval set operations, compared with Python sets."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ps.intervals import Span, Spans, difference, union

SPANS = st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30)), max_size=8)


def numbers(spans: list[Span]) -> set[int]:
    return {number for start, stop in spans for number in range(start, stop)}


def is_minimal(spans: Spans) -> bool:
    edges = [edge for span in spans for edge in span]
    return edges == sorted(set(edges))


@given(SPANS)
def test_union_is_correct_and_minimal(spans: list[Span]) -> None:
    assert numbers(union(spans)) == numbers(spans) and is_minimal(union(spans))


@given(SPANS, SPANS)
def test_difference_is_correct_and_minimal(spans: list[Span], removed: list[Span]) -> None:
    remaining = difference(union(spans), union(removed))
    assert numbers(remaining) == numbers(spans) - numbers(removed) and is_minimal(remaining)
