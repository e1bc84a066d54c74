"""A connection is replaced only if a second one works while it does not, and only long messages count as progress."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from ps.transport.link_watch import WATCH_INTERVAL_S, LinkWatch, Step
from ps.transport.tcp_counters import TcpCounters

SILENT = TcpCounters(100, 100)
Counters = Callable[[float], TcpCounters | None]


def steps(counters: Counters, answers_from: float, has_reached_host: bool = False) -> list[tuple[float, Step]]:
    """Return the steps of up to 100 s. The probes opened from time `answers_from` on are answered."""
    watch, taken = LinkWatch(0.0), []
    for now in (tick * WATCH_INTERVAL_S for tick in range(500)):
        watch.observe(counters(now), True, now)
        if (step := watch.next_step(has_reached_host, now)) not in (Step.WAIT, Step.HEALTHY):
            taken.append((now, step))
        if step is Step.PROBE and now >= answers_from:
            watch.on_probe_answered(now)
        if step is Step.RECONNECT:
            break
    return taken


@pytest.mark.parametrize("repaired_at", [0.0, 2.1, 15.0, 90.3])
@pytest.mark.parametrize(
    "counters",
    [lambda now: SILENT, lambda now: TcpCounters(100 + int(now * 1e4), 100, True, timeouts=5)],
    ids=["silent", "receiving but in backoff"],
)
def test_dead_connection_is_replaced_soon_after_the_repair(counters: Counters, repaired_at: float) -> None:
    at, step = steps(counters, repaired_at)[-1]
    assert step is Step.RECONNECT and repaired_at < at < repaired_at + 3.5


def test_busy_server_is_neither_reconnected_nor_flooded_with_probes() -> None:
    taken = [step for _, step in steps(lambda now: SILENT, float("inf"), has_reached_host=True)]
    assert taken == [Step.PING] + [Step.PROBE] * 4


@pytest.mark.parametrize(
    "counters",
    [
        lambda now: TcpCounters(100 + int(now * 1e4), 100),
        lambda now: TcpCounters(100, 100 + int(now * 1e4), True),
        lambda now: None,
    ],
    ids=["slow download", "slow upload", "no counters"],
)
def test_working_connection_is_left_alone(counters: Counters) -> None:
    assert steps(counters, 0.0) == []


@pytest.mark.parametrize(
    ("down", "up", "is_whole", "expected"),
    [(9000, 0, False, True), (0, 9000, False, True), (9000, 9000, True, False), (20, 20, False, False)],
    ids=["long download", "long upload", "large queries", "pings"],
)
def test_only_long_messages_are_progress(down: int, up: int, is_whole: bool, expected: bool) -> None:
    watch, reports = LinkWatch(0.0), []
    for tick in range(1, 20):
        watch.has_message = is_whole
        counters = TcpCounters(1 + tick * down, tick * up, is_sending=bool(up) and not is_whole)
        reports.append(watch.observe(counters, True, tick * WATCH_INTERVAL_S))
    assert any(reports) == reports[-1] == expected
