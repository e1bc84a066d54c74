"""Each call of the cores on random schedules, and the actions that came of it, as text.

Whoever makes the cores faster must change none of it. One line a schedule, with the digest of its calls:

    python -m tests.sim.schedules.calls > tests/golden/calls.txt     # after a change that is meant
    python -m tests.sim.schedules.calls --all bsp 3                   # every call of one, to be compared by diff
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import fields, is_dataclass
from typing import Any
from unittest import mock

import numpy as np

from ps.server.core.shard import Shard
from ps.testing.schedules import draw_schedule, run_schedule
from ps.worker.core.session import Session
from tests.sim.schedules.test_schedules import MODELS

SEEDS, KILLS = range(4), 2
WATCHED: dict[type[Any], tuple[str, ...]] = {
    Shard: ("handle", "go_on", "on_applied", "on_bad_payload", "on_init", "read", "take_over"),
    Session: (
        "place", "join", "init", "push", "tick", "pull", "take_back", "leave", "moved", "handle", "on_timer",
        "skip_to_travelling_clock",
    ),
}  # fmt: skip


def plain(value: Any) -> Any:
    """The same text for arrays, lists and tuples of the same numbers, and for messages that hold them."""
    if is_dataclass(value) and not isinstance(value, type):
        return type(value).__name__, *(plain(getattr(value, field.name)) for field in fields(value))
    if isinstance(value, np.ndarray | list | tuple):
        return [plain(one) for one in (value.tolist() if isinstance(value, np.ndarray) else value)]
    if isinstance(value, dict):
        return [[plain(key), plain(one)] for key, one in value.items()]
    if isinstance(value, str) and " " in value:
        return "text"  # rewording a message is not a change of behavior
    if isinstance(value, np.generic):
        return value.item()
    return value if isinstance(value, str | bytes | int | float | None) else type(value).__name__


@contextmanager
def listening(calls: list[str]) -> Iterator[None]:
    """Every call from outside is added, with its arguments and what it gave."""
    numbers: dict[int, tuple[int, Any]] = {}  # by id; the objects are kept, so that none is given out again
    depth = 0

    def heard(core: type[Any], name: str) -> Any:
        method = getattr(core, name)

        def call(self: Any, *args: Any, **named: Any) -> Any:
            nonlocal depth
            asked = "" if depth else repr(plain([*args, named]))
            depth += 1
            try:
                answer = method(self, *args, **named)
            finally:
                depth -= 1
            if not depth:
                number, _ = numbers.setdefault(id(self), (len(numbers), self))
                calls.append(f"{core.__name__} {number} {name}{asked} -> {plain(answer)!r}")
            return answer

        return call

    with ExitStack() as patches:
        for core, names in WATCHED.items():
            patches.enter_context(mock.patch.multiple(core, **{name: heard(core, name) for name in names}))
        yield


def calls_of(name: str, seed: int) -> list[str]:
    """All calls of the schedule of this seed. Every other one has servers that die."""
    model, drawn = MODELS[name]
    calls: list[str] = []
    with listening(calls):
        report = run_schedule(draw_schedule(seed, model, kills=KILLS * (seed % 2), **drawn), model)
    assert report.check is None and report.counts["pushes"], report
    return calls


def digest(name: str, seed: int) -> str:
    """One line of the golden file."""
    calls = calls_of(name, seed)
    return f"{hashlib.sha256(chr(10).join(calls).encode()).hexdigest()[:16]} {len(calls):5} calls  {seed} {name}"


if __name__ == "__main__":
    if sys.argv[1:2] == ["--all"]:
        print(*calls_of(sys.argv[2], int(sys.argv[3])), sep="\n")
    else:
        print(*(digest(name, seed) for name in MODELS for seed in SEEDS), sep="\n")
