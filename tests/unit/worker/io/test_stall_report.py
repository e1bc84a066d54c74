"""Tests for stall descriptions and the blocking rank, which decides whether a worker keeps waiting."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from ps.messages import Waiting
from ps.types import NO_WORKER, Clock, WorkerId
from ps.worker.core.actions import PullEntry
from ps.worker.io.context import WorkerContext
from ps.worker.io.stall_report import StallReporter


def make_reporter(rank: int) -> StallReporter:
    worker: Any = SimpleNamespace(
        rank=rank,
        config=SimpleNamespace(consistency="ssp:staleness=1"),
        keyspace=SimpleNamespace(describe=lambda slice_id: f"slice {slice_id}"),
        driver=SimpleNamespace(now=lambda: 9.0),
        session=SimpleNamespace(last_seen={0: 8.0}),
    )
    return StallReporter(cast(WorkerContext, worker))


@pytest.mark.parametrize(
    ("waits_for", "expected_rank", "expected_text"),
    [
        (1, 1, "server 0 is waiting for worker 1 (clock 4, last seen 0.5 s ago)"),
        (
            2,
            2,
            "this worker: either its push has not arrived or ssp:staleness=1 blocks all reads",
        ),
        (-1, NO_WORKER, "has no initial values yet"),
        (None, NO_WORKER, "has not replied (last seen 1.0 s ago"),
    ],
)
def test_stalled_pull_identifies_blocking_worker(waits_for: int | None, expected_rank: int, expected_text: str) -> None:
    """A worker that is blocked on its own in-flight push counts as waiting for a live worker."""
    entry = PullEntry(7, Clock(4), {0: ([3], [1])})
    if waits_for is not None:
        entry.status = Waiting(7, 3, WorkerId(waits_for), Clock(4), 0.5)
    reporter = make_reporter(rank=2)
    text, blocker = reporter.diagnose(lambda: reporter.describe_pull(entry))
    assert blocker == expected_rank and expected_text in text
