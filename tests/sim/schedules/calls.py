"""A text trace of every call into the worker and server cores on random schedules, with the actions returned.

Refactoring and optimization must not change the trace. The golden file has one digest per schedule:

    python -m tests.sim.schedules.calls > tests/golden/calls.txt  # regenerate after an intended change
    python -m tests.sim.schedules.calls --all bsp 3               # print one full trace, for diffing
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
from ps.testing.fault_injection import draw_schedule, run_schedule
from ps.worker.core.session import Session
from tests.sim.schedules.test_schedules import MODELS

SEEDS, KILLS = range(4), 2
WATCHED: dict[type[Any], tuple[str, ...]] = {
    Shard: ("handle", "end_batch", "on_applied", "on_bad_payload", "on_init", "read", "take_over"),
    Session: (
        "add_slices", "join", "init", "push", "tick", "pull",
        "reopen_pull", "leave", "on_failover", "handle", "on_timer",
        "skip_to_exchange",
    ),
}  # fmt: skip


def normalize(value: Any) -> Any:
    """Convert a value to plain data, so that arrays, lists and tuples with equal contents print identically."""
    if is_dataclass(value) and not isinstance(value, type):
        return type(value).__name__, *(normalize(getattr(value, field.name)) for field in fields(value))
    if isinstance(value, np.ndarray | list | tuple):
        return [normalize(item) for item in (value.tolist() if isinstance(value, np.ndarray) else value)]
    if isinstance(value, dict):
        return [[normalize(key), normalize(item)] for key, item in value.items()]
    if isinstance(value, str) and " " in value:
        return "text"  # rewording a message is not a change of behavior
    if isinstance(value, np.generic):
        return value.item()
    return value if isinstance(value, str | bytes | int | float | None) else type(value).__name__


@contextmanager
def trace_calls(calls: list[str]) -> Iterator[None]:
    """Append every top-level core call, with its arguments and result, to `calls`."""
    numbers: dict[int, tuple[int, Any]] = {}  # by id(); keeping the objects alive prevents id reuse
    depth = 0

    def wrap(core: type[Any], name: str) -> Any:
        method = getattr(core, name)

        def call(self: Any, *args: Any, **kwargs: Any) -> Any:
            nonlocal depth
            arguments = "" if depth else repr(normalize([*args, kwargs]))
            depth += 1
            try:
                result = method(self, *args, **kwargs)
            finally:
                depth -= 1
            if not depth:
                number, _ = numbers.setdefault(id(self), (len(numbers), self))
                calls.append(f"{core.__name__} {number} {name}{arguments} -> {normalize(result)!r}")
            return result

        return call

    with ExitStack() as patches:
        for core, names in WATCHED.items():
            patches.enter_context(mock.patch.multiple(core, **{name: wrap(core, name) for name in names}))
        yield


def calls_of(name: str, seed: int) -> list[str]:
    """Return the call trace of one schedule. Odd seeds include server crashes."""
    model, options = MODELS[name]
    calls: list[str] = []
    with trace_calls(calls):
        report = run_schedule(draw_schedule(seed, model, kills=KILLS * (seed % 2), **options), model)
    assert report.check is None and report.counts["pushes"], report
    return calls


def digest(name: str, seed: int) -> str:
    """Return a schedule's line of the golden file."""
    calls = calls_of(name, seed)
    return f"{hashlib.sha256(chr(10).join(calls).encode()).hexdigest()[:16]} {len(calls):5} calls  {seed} {name}"


if __name__ == "__main__":
    if sys.argv[1:2] == ["--all"]:
        print(*calls_of(sys.argv[2], int(sys.argv[3])), sep="\n")
    else:
        print(*(digest(name, seed) for name in MODELS for seed in SEEDS), sep="\n")
