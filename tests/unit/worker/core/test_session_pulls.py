"""Tests for the worker session's pulls and its cache."""

from __future__ import annotations

import pytest

from ps.messages import PullReply, Waiting
from ps.messages.data_plane import PullStatus
from ps.messages.version_pulls import PullVersions
from ps.types import WorkerId
from ps.worker.core.actions import SendToShard
from ps.worker.core.session import Session
from tests.unit.worker.sessions import FIRST_ID, ids, lines, pull, push, session, tick, tick_ack, values

# ---- pulls ----------------------------------------------------------------------------------------------------------


def test_pull_carries_clock_and_required_pushes() -> None:
    worker = session(slices=3, shards=2)
    push(worker, 0)
    tick(worker)
    assert pull(worker) == ["server:0 <- pull 2 at 1: 0#1, 2#0", "server:1 <- pull 2 at 1: 1#0"]


def test_replies_are_delivered_per_shard_and_update_versions() -> None:
    worker = session(slices=3, shards=2)
    entry, _ = worker.pull(ids(0, 1, 2), 0.0)
    assert lines(worker.handle(0, values(1, [0, 2], version=4, min_clock=3, lr=0.5, rate=0.25), 0.1)) == ["deliver 1"]
    assert list(entry.missing) == [1]
    assert lines(worker.handle(1, values(1, [1], version=5, min_clock=2), 0.2)) == ["deliver 1"]
    assert not entry.missing and worker.pulls == {}
    assert worker.base_S == [4, 5, 4] and worker.min_clock_S == [3, 2, 3]
    assert (worker.lr, worker.rate) == (0.1, 1.0)


def test_pull_is_resent_only_if_a_pending_shard_reports_a_loss() -> None:
    worker = session(slices=2, shards=2)
    pull(worker)
    worker.handle(0, values(1, [0]), 0.1)
    assert lines(worker.on_timer(1.0)) == ["server:1 <- ask about pull 1"]
    worker.handle(1, PullStatus(FIRST_ID + 1, attempt=0, parked=1), 1.1)
    assert worker.on_timer(1.1) == []
    worker.handle(1, PullStatus(FIRST_ID + 1, attempt=0, parked=0), 1.2)
    assert lines(worker.on_timer(1.2)) == ["server:1 <- pull 1 at 0: 1#0"]
    worker.handle(1, PullStatus(FIRST_ID + 1, attempt=0, parked=0), 1.3)
    assert worker.on_timer(1.3) == [], "this status is older than the second request"


@pytest.mark.parametrize(
    "stale",
    [values(9, [0]), values(1, [1]), values(1, [0, 1]), values(1 - FIRST_ID + (2 << 32), [0])],
    ids=["unknown id", "other slices", "more slices", "earlier incarnation"],
)
def test_unmatched_reply_is_ignored(stale: PullReply) -> None:
    worker = session(slices=2)
    pull(worker, 0)
    assert worker.handle(0, stale, 0.1) == [] and len(worker.pulls) == 1


def test_duplicate_reply_is_ignored() -> None:
    worker = session(slices=1)
    pull(worker)
    worker.handle(0, values(1, [0], version=1), 0.1)
    pull(worker)
    worker.handle(0, values(2, [0], version=2), 0.2)
    assert worker.handle(0, values(1, [0], version=1), 0.3) == []
    assert worker.base_S == [2]


def test_canceled_pull_is_neither_resent_nor_delivered() -> None:
    worker = session(slices=1)
    entry, _ = worker.pull(ids(0), 0.0)
    worker.cancel_pull(entry)
    assert worker.on_timer(5.0) == [] and worker.handle(0, values(1, [0]), 5.0) == []


def test_pull_carries_oldest_pending_id() -> None:
    worker = session(slices=1)
    first, _ = worker.pull(ids(0), 0.0)
    _, sent = worker.pull(ids(0), 0.0)
    assert [action.body.oldest - FIRST_ID for action in sent if isinstance(action, SendToShard)] == [1]
    worker.cancel_pull(first)
    worker.handle(0, PullStatus(FIRST_ID + 2, attempt=0, parked=0), 0.5)
    assert [action.body.oldest - FIRST_ID for action in worker.on_timer(1.0) if isinstance(action, SendToShard)] == [2]


def test_wait_status_is_recorded_for_matching_pull() -> None:
    worker = session(slices=1)
    entry, _ = worker.pull(ids(0), 0.0)
    status = Waiting(entry.id, 0, WorkerId(3), 2, 7.5)
    worker.handle(0, status, 0.1)
    assert entry.status == status
    worker.handle(0, Waiting(entry.id + 5, 0, WorkerId(4), 2, 7.5), 0.1)
    assert entry.status == status


def test_late_tick_marks_pending_pulls_as_late() -> None:
    worker = session("quorum:n=2", slices=2, shards=2)
    tick(worker)
    pull(worker)
    assert lines(worker.handle(0, tick_ack(0, late=True), 0.1)) == [
        "server:0 <- ask about pull 1 late",
        "server:1 <- ask about pull 1 late",
    ]
    assert worker.handle(1, tick_ack(0, late=True), 0.2) == [], "the shards were already notified"


def test_delayed_versions_do_not_relabel_the_values_of_a_later_pull() -> None:
    worker = session("quorum:n=2", slices=3)
    worker.pull(ids(0), 0.0)
    worker.pull(ids(1), 0.0)
    worker.handle(0, values(2, [1], version=4), 0.1)
    worker.handle(0, PullVersions(FIRST_ID + 1, ids(1, 2), [5, 5]), 0.2)
    assert worker.base_S[1:] == [4, 5]


def test_late_flag_applies_to_one_clock_only() -> None:
    worker = session("quorum:n=2", slices=1)
    tick(worker)
    worker.handle(0, tick_ack(0, late=True), 0.1)
    assert pull(worker) == ["server:0 <- pull 1 at 1 late: 0#0"]
    tick(worker)
    worker.handle(0, tick_ack(1), 0.2)
    assert pull(worker) == ["server:0 <- pull 2 at 2: 0#0"]


# ---- the cache of lazy models ---------------------------------------------------------------------------------------


def cached(updates_cache: bool = False, min_clock: int = 0) -> Session:
    """Create an SSP session with staleness 2 that has pulled both slices."""
    worker = session("ssp:staleness=2", slices=2, updates_cache=updates_cache)
    pull(worker)
    worker.handle(0, values(1, [0, 1], min_clock=min_clock), 0.0)
    return worker


def test_first_pull_fetches_all_slices() -> None:
    assert session("ssp:staleness=2", slices=2).slices_to_fetch(ids(0, 1)) == [0, 1]


def test_cache_serves_pulls_within_staleness_bound() -> None:
    worker = cached(min_clock=1)
    needed = []
    for _ in range(5):
        needed.append(worker.slices_to_fetch(ids(0, 1)))
        tick(worker)
    assert needed == [[], [], [], [], [0, 1]], "clock 4 is the first that is more than 2 ahead of min_clock 1"


def test_pushed_slice_is_fetched_unless_cache_is_updated_locally() -> None:
    for updates_cache, needed in ((False, [0]), (True, [])):
        worker = cached(updates_cache)
        push(worker, 0)
        assert worker.slices_to_fetch(ids(0, 1)) == needed


def test_pull_after_push_revalidates_cache() -> None:
    worker = cached()
    push(worker, 0)
    pull(worker, 0)
    worker.handle(0, values(3, [0]), 0.1)
    assert worker.slices_to_fetch(ids(0, 1)) == []


@pytest.mark.parametrize("model", ["bsp", "async", "quorum:n=2"])
def test_non_caching_models_always_fetch(model: str) -> None:
    worker = session(model, slices=2)
    pull(worker)
    worker.handle(0, values(1, [0, 1]), 0.0)
    assert worker.slices_to_fetch(ids(0, 1)) == [0, 1]
