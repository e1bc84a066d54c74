"""Regression tests: shrunk schedules from `test_schedules.py`, each named after the behavior it guards."""

from __future__ import annotations

import pytest

from ps.testing.fault_injection import (
    Crash,
    FaultSchedule,
    LateStart,
    Lossy,
    Partition,
    Reordering,
    Repeating,
    SlowApply,
    SlowWorker,
    check_schedule,
)
from ps.types import PeerId

LOCAL2 = "local:every=2,local_lr=0.5"
DOWNPOUR = "downpour:push_every=2,pull_every=3,local_lr=0.5"
QUORUM2 = "quorum:n=2"

REGRESSIONS: dict[str, tuple[str, FaultSchedule]] = {
    "the last worker's final round is committed when it leaves": (
        QUORUM2,
        FaultSchedule(53, 3, 2, 3, (Lossy(0.1), SlowWorker(1, 0.0171),
            Partition(PeerId("server:0"), 0.0151, 0.1538)), "wait"),
    ),
    "a blocked worker keeps its lease": (
        "bsp",
        FaultSchedule(45, 3, 3, 1, (Lossy(0.3),), "drop", "sgd:lr=0.5", lease_s=2.0),
    ),
    "a joining worker's first tick is not a duplicate": (
        "ssp:staleness=0",
        FaultSchedule(71, 3, 1, 2, (SlowApply(0.03), LateStart(4, 0.0259)), "wait"),
    ),
    "an off-cadence pull does not wait for an unsent tick": (LOCAL2, FaultSchedule(5, clocks=2, grow_at=1)),
    "an overtaken tick is acknowledged only once it is closed": (
        DOWNPOUR,
        FaultSchedule(
            213, 3, 2, 3, (Lossy(0.02), Reordering(0.3), SlowWorker(2, 0.0056), Crash(1, 0.1034, 0.2443)), "drop",
            "sgd:lr=0.5", lease_s=2.0,
        ),
    ),
    "a restarted worker does not repeat finished clocks": (
        LOCAL2,
        FaultSchedule(89, 2, 2, 2, (Lossy(0.1), Reordering(0.3), Crash(1,
            0.1114, 0.002)), "drop", "sgd:lr=0.5", grow_at=1),
    ),
    "adding slices preserves rounds in flight": (
        QUORUM2,
        FaultSchedule(50, 4, 2, 4, (SlowApply(0.03), SlowWorker(0, 0.02)), "wait", grow_at=2),
    ),
    "under quorum, an open clock stays unfinished after a restart": (
        QUORUM2,
        FaultSchedule(416, 2, 3, 2, (Lossy(0.3), Repeating(0.3), Reordering(0.1), Crash(1, 0.381, 0.2973)), "wait"),
    ),
    "under quorum, a late worker does not hold back a push that others wait for": (
        QUORUM2,
        FaultSchedule(
            20295, 2, 3, 6, (Lossy(0.1), Repeating(0.1), SlowWorker(1, 0.0215), LateStart(2, 0.2302)), "wait",
        ),
    ),
    "a Join that arrives after the loss notice does not revive the worker": (
        "bsp",
        FaultSchedule(
            1298, 3, 3, 2,
            (
                Lossy(0.02), Repeating(0.1), Reordering(0.3), SlowApply(0.001), SlowWorker(0, 0.0134),
                SlowWorker(2, 0.0098), LateStart(3, 0.1407), Crash(1, 0.0136, 0.0, False), Crash(3, 0.1575, None),
                Partition(PeerId("server:0"), 0.1246, 0.0509),
            ),
        ),
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", REGRESSIONS)
def test_regression_schedule(name: str) -> None:
    model, schedule = REGRESSIONS[name]
    check_schedule(schedule, model)
