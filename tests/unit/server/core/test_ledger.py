"""The effect of each log record on the ledger."""

from __future__ import annotations

import numpy as np
import pytest

from ps.messages import PushStatus
from ps.server.core.ledger import RESULTS_RETAINED, Ledger
from ps.server.core.log_records import (
    ClockFinished,
    Commit,
    Contribution,
    LrChanged,
    PushRefused,
    Record,
    SlicesAdded,
    SlicesInitialized,
    SlicesSent,
    WorkerJoined,
    WorkerLeft,
)


def ids(*numbers: int) -> list[int]:
    return list(numbers)


def make_ledger(*records: Record, workers: int = 2, slices: int = 2) -> Ledger:
    """Return a ledger with initialized slices and the given records applied."""
    ledger = Ledger(workers)
    ledger.apply(SlicesAdded(ids(*range(slices)), [0] * slices, tuple([0] * slices for _ in range(workers))))
    ledger.apply(SlicesInitialized(ids(*range(slices))))
    for record in records:
        ledger.apply(record)
    return ledger


def make_commit(slice_id: int, version: int, *pushes: tuple[int, int], **fields: object) -> Commit:
    """Return a commit of the given (worker, sequence number) pushes."""
    contributions = tuple(Contribution(worker, seq, 1.0, 0) for worker, seq in pushes)
    return Commit(slice_id, version, 0.1, version, 0, version - 1, contributions, **fields)  # type: ignore[arg-type]


def test_commit_advances_version_and_stores_push_results() -> None:
    ledger = make_ledger(make_commit(1, 1, (0, 1), (1, 1), (1, 2)))
    assert ledger.version_S == [0, 1] and ledger.steps_S == [0, 1]
    assert ledger.last_seq_WS == [[0, 1], [0, 2]]
    assert ledger.push_result(1, 1, 2) == (PushStatus.APPLIED, 1)


def test_commit_marks_late_pushes() -> None:
    ledger = make_ledger(make_commit(0, 1, (0, 1), late=((1, 1),)))
    assert ledger.push_result(0, 0, 1) == (PushStatus.APPLIED, 1)
    assert ledger.push_result(1, 0, 1) == (PushStatus.LATE, 1)


def test_sync_commit_advances_clocks_of_finished_workers() -> None:
    ledger = make_ledger(make_commit(0, 1, (0, 1), finished=(0,), clock=1), make_commit(0, 2, finished=(0, 1), clock=2))
    assert ledger.clock_WS == [[2, 0], [2, 0]]


@pytest.mark.parametrize("workers", [3, 32])
def test_sync_commit_stores_result_of_every_push(workers: int) -> None:
    """Includes sequence numbers that wrap the result ring buffer, and ones below an already refused push."""
    pushes = [(0, 63), (0, 64), (0, 65), (2, 1), (2, 2)]
    done = make_commit(1, 7, *pushes, finished=tuple(range(workers)), clock=4)
    state = make_ledger(PushRefused(2, 1, 3, 6), done, workers=workers)
    assert [state.push_result(worker, 1, seq) for worker, seq in pushes] == [(PushStatus.APPLIED, 7)] * 5
    assert state.last_seq_WS == [[0, 65], [0, 0], [0, 3], *[[0, 0]] * (workers - 3)]
    assert state.clock_WS == [[0, 4]] * workers
    assert state.push_result(2, 1, 3) == (PushStatus.LATE, 6) and not state.ahead


def test_refusal_stores_late_result() -> None:
    ledger = make_ledger(PushRefused(1, 0, 1, 0), PushRefused(1, 0, 2, 5))
    assert ledger.last_seq_WS == [[0, 0], [2, 0]]
    assert (ledger.push_result(1, 0, 1), ledger.push_result(1, 0, 2)) == ((PushStatus.LATE, 0), (PushStatus.LATE, 5))


def test_recent_push_results_are_retained() -> None:
    ledger = make_ledger(*(make_commit(0, version, (0, version)) for version in range(1, 101)))
    for seq in range(101 - RESULTS_RETAINED, 101):
        assert ledger.push_result(0, 0, seq) == (PushStatus.APPLIED, seq)


def test_min_clock_counts_only_live_workers() -> None:
    ledger = make_ledger(ClockFinished(0, ids(0, 1), 3), ClockFinished(1, ids(0), 1))
    assert ledger.min_clock_S() == [1, 0]
    ledger.apply(WorkerLeft(1, 1, False))
    assert ledger.min_clock_S() == [3, 3]
    ledger.apply(WorkerLeft(0, 1, True))
    assert ledger.min_clock_S() == [3, 3], "with no live worker, the maximum is used"
    ledger.apply(WorkerJoined(1, 2, ids(3, 2)))
    assert ledger.min_clock_S() == [3, 2]
    assert ledger.incarnation_W == [1, 2]


@pytest.mark.parametrize("seed", range(5))
def test_cached_min_clock_matches_recomputation(seed: int) -> None:
    random = np.random.default_rng(seed)
    ledger = make_ledger()
    for number in range(1, 200):
        worker, index, clock = (int(random.integers(high)) for high in (2, 2, number))
        joined = WorkerJoined(worker, number, ids(clock, clock))
        finished = Commit(index, number, 0.1, number, 0, 0, (), finished=(worker,), clock=clock)
        others: list[Record] = [WorkerLeft(worker, number, False), joined, finished]
        ledger.apply(ClockFinished(worker, ids(index), clock) if random.random() < 0.7 else others[random.integers(3)])
        live = [clock_S for clock_S, is_live in zip(ledger.clock_WS, ledger.live_W, strict=True) if is_live]
        columns = zip(*(live or ledger.clock_WS), strict=True)
        assert ledger.min_clock_S() == [min(column) if live else max(column) for column in columns]
        assert (ledger.live, ledger.first_live) == (sum(ledger.live_W), int(np.argmax(ledger.live_W)))


def test_finished_clock_never_decreases() -> None:
    assert make_ledger(ClockFinished(0, ids(0), 3), ClockFinished(0, ids(0, 1), 2)).clock_WS[0] == [3, 2]


def test_join_of_new_rank_extends_ledger() -> None:
    ledger = make_ledger(make_commit(0, 1, (0, 1)), WorkerJoined(4, 1, ids(0, 0)))
    assert ledger.live_W == [True, True, False, False, True]
    assert ledger.last_seq_WS == [[1, 0], *([0, 0] for _ in range(4))]
    ledger.apply(make_commit(0, 2, (4, 1)))
    assert ledger.push_result(4, 0, 1) == (PushStatus.APPLIED, 2)


def test_added_slices_start_at_recorded_versions_and_clocks() -> None:
    ledger = make_ledger(make_commit(0, 1, (0, 1)))
    ledger.apply(SlicesAdded(ids(7, 8), ids(3, 2), ([3, 2], [4, 5])))
    assert ledger.ids_S == [0, 1, 7, 8] and ledger.version_S == [1, 0, 3, 2]
    assert ledger.clock_WS == [[0, 0, 3, 2], [0, 0, 4, 5]]
    assert ledger.ready_S == [True, True, False, False]
    assert ledger.last_seq_WS == [[1, 0, 0, 0], [0, 0, 0, 0]] and len(ledger.result_WSK[1]) == 4 * RESULTS_RETAINED


@pytest.mark.parametrize(
    ("clock", "rate"), [(0, 0.5), (2, 0.5), (3, 0.1), (4, 0.1), (5, 0.03), (9, 0.03), (10, 0.2), (10_000, 0.2)]
)
def test_lr_is_latest_override_or_scheduled_value(clock: int, rate: float) -> None:
    changes = [LrChanged(0.2, 10), LrChanged(0.1, 3), LrChanged(0.01, 5), LrChanged(0.03, 5)]
    assert make_ledger(*changes).lr(clock, scheduled=0.5) == rate


def test_sent_record_leaves_ledger_unchanged() -> None:
    ledger = make_ledger(make_commit(0, 1, (0, 1)))
    before = ledger.state()
    ledger.apply(SlicesSent(0, ids(0, 1)))
    assert ledger.state() == before


def test_serialized_state_is_deterministic_and_reflects_every_record() -> None:
    records: list[Record] = [
        make_commit(0, 1, (0, 1)),
        ClockFinished(1, ids(1), 1),
        WorkerLeft(0, 1, True),
        LrChanged(0.2, 3),
        PushRefused(1, 1, 1, 0),
    ]
    expected = make_ledger(*records).state()
    assert make_ledger(*records).state() == expected
    for left_out in range(len(records)):
        assert make_ledger(*records[:left_out], *records[left_out + 1 :]).state() != expected
