"""Conflicts between workers that register different parameters: majority voting and error messages."""

from __future__ import annotations

from dataclasses import fields
from typing import NamedTuple

import numpy as np

from ps.messages import IDENTITY_ORDER, Spec
from ps.types import Int64

PUBLIC_FIELD_NAMES = {"first": "init"}  # Spec field -> its name in the user-facing API


class RequestedParameters(NamedTuple):
    """The parameters and optimizer that one worker asks to register."""

    specs: tuple[Spec, ...]
    optimizer: str


class RegistrationVotes:
    """The distinct parameter lists that workers passed to one `register` call, and the ranks that passed each.

    The first request is the active one, but a majority can outvote it.
    """

    def __init__(self, first: RequestedParameters) -> None:
        self.requests = [first]
        self.ranks: list[set[int]] = [set()]
        self._order: dict[int, Int64] = {}

    def add(self, rank: int, request: RequestedParameters) -> bool:
        """Record a worker's request and return whether it matches the active one, ignoring parameter order."""
        for ranks in self.ranks[1:]:
            ranks.discard(rank)
        index = next(
            (index for index, known in enumerate(self.requests) if _is_same(known, request)), len(self.requests)
        )
        if index == len(self.requests):
            self.requests.append(request)
            self.ranks.append(set())
        self.ranks[index].add(rank)
        if not index and request.specs != self.requests[0].specs:
            indices = {spec.name: index for index, spec in enumerate(request.specs)}
            self._order[rank] = np.array([indices[spec.name] for spec in self.requests[0].specs])
        return not index

    def checkpoint_mismatch(self, request: RequestedParameters, reference: str) -> str:
        """Return an error if a request differs from the one restored from a checkpoint, else an empty string."""
        if _is_same(self.requests[0], request):
            return ""
        remedy = "use --resume never to start over"
        if any(spec.buckets for spec in request.specs):
            remedy += ". To carry over table rows, use psctl checkpoints --export and ps.Table(start=)"
        return f"register: {describe_difference(self.requests[0], request, reference)}, or {remedy}"

    def order_of(self, rank: int) -> Int64:
        """Return each parameter's index in the worker's own request, or an empty array if the order is the same."""
        return self._order.pop(rank, IDENTITY_ORDER)

    @property
    def has_conflict(self) -> bool:
        """Whether any worker's request differs from the active one."""
        return any(self.ranks[1:])

    @property
    def voters(self) -> set[int]:
        """The ranks that have made a request."""
        return set().union(*self.ranks)

    def winner(self, all_arrived: bool) -> int:
        """Return the index of the most common request, or -1 while undecided. A tie goes to the earliest request."""
        counts = [len(ranks) for ranks in self.ranks]
        most = max(counts)
        return counts.index(most) if all_arrived or (most > 1 and counts.count(most) == 1) else -1

    def drop_rejected(self) -> None:
        """Forget rejected requests, so that their workers can retry with the active one."""
        for ranks in self.ranks[1:]:
            ranks.clear()

    def rejection_reason(self, rank: int, winner: int) -> str:
        """Return the error message for a worker whose request was outvoted."""
        loser = next(index for index, ranks in enumerate(self.ranks) if rank in ranks and index != winner)
        others = sorted(self.ranks[winner] - {rank})
        reference = (
            f"like worker {others[0]}" if len(others) == 1 else "like the other workers" if others else "as before"
        )
        return f"worker {rank}: register: {describe_difference(self.requests[winner], self.requests[loser], reference)}"


def _is_same(known: RequestedParameters, actual: RequestedParameters) -> bool:
    if known.optimizer != actual.optimizer or len(known.specs) != len(actual.specs):
        return False
    return known.specs == actual.specs or {s.name: s for s in known.specs} == {s.name: s for s in actual.specs}


def describe_difference(expected: RequestedParameters, actual: RequestedParameters, reference: str) -> str:
    """Describe the first difference between two requests. `reference` is a phrase naming the source of `expected`."""
    if expected.optimizer != actual.optimizer:
        return f"optimizer: expected {expected.optimizer or 'none'} {reference}, got {actual.optimizer or 'none'}"
    actual_specs = {spec.name: spec for spec in actual.specs}
    for expected_spec in expected.specs:
        spec = actual_specs.get(expected_spec.name, expected_spec)
        if (expected_spec.shape, expected_spec.dtype) != (spec.shape, spec.dtype):
            descriptions = (f"shape {side.shape} {side.dtype}" for side in (expected_spec, spec))
            return _format_mismatch(f"parameter {expected_spec.name!r}", reference, *descriptions)
        if expected_spec != spec:
            differing = [f.name for f in fields(Spec) if getattr(expected_spec, f.name) != getattr(spec, f.name)]
            descriptions = (
                ", ".join(f"{PUBLIC_FIELD_NAMES.get(n, n)}={getattr(side, n)!r}" for n in differing)
                for side in (expected_spec, spec)
            )
            return _format_mismatch(f"parameter {expected_spec.name!r}: options", reference, *descriptions)
    names = {spec.name for spec in expected.specs}
    missing = [repr(spec.name) for spec in expected.specs if spec.name not in actual_specs]
    extra = [repr(spec.name) for spec in actual.specs if spec.name not in names]
    if missing and extra:
        return _format_mismatch("parameters", reference, _abbreviate(missing), _abbreviate(extra))
    detail = f"without {_abbreviate(missing)}" if missing else f"with extra {_abbreviate(extra)}"
    return _format_mismatch(
        "parameters", reference, f"{len(expected.specs)} parameters", f"{len(actual.specs)}, {detail}"
    )


def _abbreviate(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


def _format_mismatch(subject: str, reference: str, expected: str, actual: str) -> str:
    return f"{subject}: expected {expected} {reference}, got {actual}; register the same parameters on every worker"
