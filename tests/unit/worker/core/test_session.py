"""Tests for the worker session's pushes, ticks, retransmission and flow control."""

from __future__ import annotations

import numpy as np

from ps.messages import PushStatus
from ps.messages.data_plane import Reconnected
from ps.types import Clock
from ps.worker.core.retransmit import BACKOFF_MAX
from ps.worker.core.session import PUSHES_IN_FLIGHT_MAX
from tests.unit.worker.sessions import (
    INCARNATION,
    gap,
    ids,
    is_repeating_clock,
    is_settled,
    join_reply,
    lines,
    pull,
    push,
    push_results,
    session,
    tick,
    tick_ack,
    values,
)

# ---- pushes ---------------------------------------------------------------------------------------------------------


def test_push_numbers_each_slice_and_sends_one_message_per_shard() -> None:
    worker = session(slices=3, shards=2)
    assert push(worker) == ["server:0 <- push 0: 0#1, 2#1 on v0", "server:1 <- push 0: 1#1 on v0"]
    assert push(worker, 1, 2) == ["server:0 <- push 0: 2#2 on v0", "server:1 <- push 0: 1#2 on v0"]
    assert push(worker, 0) == ["server:0 <- push 0: 0#2 on v0"]


def test_push_carries_base_versions() -> None:
    worker = session(slices=1)
    pull(worker)
    worker.handle(0, values(1, [0], version=7), 0.0)
    assert push(worker) == ["server:0 <- push 0: 0#1 on v7"]


def test_silence_triggers_queries_with_exponential_backoff() -> None:
    worker = session(slices=1, resend_s=0.5)
    push(worker)
    times = []
    for _ in range(9):
        times.append(worker.next_timer())
        assert worker.on_timer(times[-1] - 1e-6) == []
        assert lines(worker.on_timer(times[-1])) == ["server:0 <- ask 0#1"]
    assert np.diff([0.0, *times]).tolist() == [0.5 * 2 ** min(n, BACKOFF_MAX) for n in range(9)]


def test_only_slices_in_a_gap_are_resent() -> None:
    worker = session(slices=4)
    push(worker)
    worker.handle(0, push_results(PushStatus.APPLIED, (0, 1), version=1), 0.1)
    worker.handle(0, push_results(PushStatus.GATHERED, (2, 1)), 0.1)
    assert worker.on_timer(1.0) == [], "a partial reply should postpone the query"
    assert lines(worker.on_timer(1.1)) == ["server:0 <- ask 1#1, 2#1, 3#1"]
    worker.handle(0, gap((1, 0)), 1.2)
    assert lines(worker.on_timer(1.2)) == ["server:0 <- push 0: 1#1 on v0", "server:0 <- ask 2#1, 3#1"]
    assert lines(worker.on_timer(2.2)) == ["server:0 <- ask 1#1, 2#1, 3#1"]


def test_new_connection_resends_what_its_shard_has_not_acknowledged() -> None:
    worker = session(slices=4, shards=2)
    push(worker)
    tick(worker)
    pull(worker)
    worker.handle(0, push_results(PushStatus.GATHERED, (0, 1)), 0.1)
    worker.handle(0, Reconnected(), 0.2)
    assert lines(worker.on_timer(0.2)) == [
        "server:0 <- push 0: 2#1 on v0",
        "server:0 <- ask 0#1",
        "server:0 <- tick 0: 0#1, 2#1 on v0",
        "server:0 <- pull 2 at 1: 0#1, 2#1",
    ]


def test_uncommitted_push_is_polled_and_retained() -> None:
    worker = session(slices=2)
    push(worker)
    assert worker.handle(0, push_results(PushStatus.GATHERED, (0, 1), (1, 1)), 0.1) == []
    assert lines(worker.on_timer(1.1)) == ["server:0 <- ask 0#1, 1#1"]
    assert is_settled(worker) and len(worker.pushes) == 1


def test_final_results_settle_push_per_slice() -> None:
    worker = session(slices=2)
    push(worker)
    assert lines(worker.handle(0, push_results(PushStatus.APPLIED, (0, 1), version=4), 0.1)) == [
        "settled push 1 on 0: applied v4"
    ]
    assert lines(worker.handle(0, push_results(PushStatus.LATE, (1, 1), version=5), 0.1)) == [
        "settled push 1 on 1: late v5"
    ]
    assert worker.pushes == {} and worker.on_timer(99.0) == []
    assert worker.handle(0, push_results(PushStatus.APPLIED, (0, 1), version=4), 0.2) == [], "duplicate result"


def test_gathered_status_after_final_result_is_ignored() -> None:
    worker = session(slices=1)
    push(worker)
    worker.handle(0, push_results(PushStatus.APPLIED, (0, 1), version=1), 0.1)
    assert worker.handle(0, push_results(PushStatus.GATHERED, (0, 1)), 0.2) == [] and is_settled(worker)


def test_result_for_earlier_incarnation_is_ignored() -> None:
    worker = session(slices=1)
    push(worker)
    assert worker.handle(0, push_results(PushStatus.GATHERED, (0, 1), incarnation=INCARNATION - 1), 0.1) == []
    assert not is_settled(worker)


def test_gap_resends_later_pushes_immediately_in_order() -> None:
    worker = session(slices=1)
    for _ in range(3):
        push(worker)
    worker.handle(0, push_results(PushStatus.GATHERED, (0, 2)), 0.1)
    worker.handle(0, gap((0, 1)), 0.2)
    assert lines(worker.on_timer(0.2)) == ["server:0 <- push 0: 0#2 on v0", "server:0 <- push 0: 0#3 on v0"]


def test_gap_does_not_affect_other_slices() -> None:
    worker = session(slices=2)
    push(worker, 0)
    push(worker, 1)
    worker.handle(0, gap((1, 0)), 0.2)
    assert lines(worker.on_timer(0.2)) == ["server:0 <- push 0: 1#1 on v0"]


def test_push_blocks_at_inflight_clock_limit() -> None:
    worker = session("async", slices=1, inflight_clocks=2)
    for clock in range(2):
        assert not worker.must_wait(ids(0)), clock
        push(worker)
        tick(worker)
    assert worker.must_wait(ids(0)), "clocks 0 and 1 are in flight"
    worker.handle(0, push_results(PushStatus.APPLIED, (0, 1), version=1), 0.0)
    assert not worker.must_wait(ids(0))


def test_push_blocks_at_per_slice_inflight_limit() -> None:
    """The shard retains a bounded number of results per slice."""
    worker = session("async", slices=2)
    for _ in range(PUSHES_IN_FLIGHT_MAX):
        assert not worker.must_wait(ids(0))
        push(worker, 0)
    assert worker.must_wait(ids(0)) and not worker.must_wait(ids(1))


def test_lost_result_blocks_pushes_that_would_evict_it() -> None:
    """The shard evicts results by sequence number, even if all later pushes are settled."""
    worker = session("async", slices=1)
    for number in range(1, PUSHES_IN_FLIGHT_MAX + 1):
        assert not worker.must_wait(ids(0))
        push(worker, 0)
        if number > 1:
            worker.handle(0, push_results(PushStatus.APPLIED, (0, number), version=number), 0.0)
    assert worker.must_wait(ids(0))
    worker.handle(0, push_results(PushStatus.APPLIED, (0, 1), version=1), 0.0)
    assert not worker.must_wait(ids(0))


# ---- ticks and cadence ----------------------------------------------------------------------------------------------


def test_tick_carries_last_sequence_number_and_version_per_slice() -> None:
    worker = session(slices=3, shards=2)
    push(worker, 0, 1)
    push(worker, 1)
    assert tick(worker) == ["server:0 <- tick 0: 0#1, 2#0 on v0", "server:1 <- tick 0: 1#2 on v0"]
    assert worker.clock == 1


def test_tick_is_resent_until_acknowledged() -> None:
    worker = session(slices=2, shards=2)
    tick(worker)
    worker.handle(0, tick_ack(0), 0.1)
    assert not is_settled(worker)
    assert lines(worker.on_timer(1.0)) == ["server:1 <- tick 0: 1#0 on v0"]
    worker.handle(1, tick_ack(0), 1.1)
    assert is_settled(worker) and worker.on_timer(99.0) == []


def test_tick_acknowledgment_is_cumulative() -> None:
    worker = session(slices=1)
    tick(worker)
    tick(worker)
    worker.handle(0, tick_ack(1), 0.1)
    assert is_settled(worker)


def test_clock_closes_when_all_shards_acknowledge() -> None:
    worker = session(slices=2, shards=2)
    assert not worker.has_closed(Clock(0)), "the worker has not ticked yet"
    tick(worker)
    tick(worker)
    worker.handle(0, tick_ack(1), 0.1)
    worker.handle(1, tick_ack(0), 0.1)
    assert worker.has_closed(Clock(0)) and not worker.has_closed(Clock(1))


def test_partly_completed_clock_is_repeated_after_restart() -> None:
    """Covers a clock finished on one of two slices, and a push applied in an unfinished clock."""
    worker = session(joined=False)
    worker.handle(0, join_reply((0, 4, 3), (1, 3, 2), clock=2), 0.0)
    worker.add_slices(ids(0, 0), ids(64, 64))
    assert worker.clock == 2 and is_repeating_clock(worker)
    tick(worker)
    assert not is_repeating_clock(worker)
    worker.already_applied[1, 3] += 1
    assert is_repeating_clock(worker)
    tick(worker)
    assert not is_repeating_clock(worker)
    assert not is_repeating_clock(session())


def test_downpour_sends_ticks_only_at_exchanges() -> None:
    worker = session("downpour:push_every=2,pull_every=3", slices=1)
    is_sent = [bool(tick(worker)) for _ in range(6)]
    assert is_sent == [False, True, True, True, False, True]


def test_downpour_pushes_and_pulls_on_its_cadence() -> None:
    worker = session("downpour:push_every=2,pull_every=3", slices=1)
    worker.cached_S[:] = [True]
    pushes, pulls = [], []
    for _ in range(6):
        pulls.append(len(worker.slices_to_fetch(ids(0))))
        worker.round_S[:] = [worker.clock // 3]  # simulate the fetch
        pushes.append(worker.is_push_due)
        tick(worker)
    assert pushes == [False, True] * 3
    assert pulls == [1, 0, 0, 1, 0, 0]


def test_local_rounds_end_with_push_tick_and_pull() -> None:
    worker = session("local:every=3,local_lr=0.1", slices=1)
    worker.cached_S[:], worker.round_S[:] = [True], [0]
    sent = []
    for _ in range(6):
        if worker.is_push_due:
            sent += push(worker)
        sent += tick(worker)
        if worker.slices_to_fetch(ids(0)):
            sent += pull(worker)
            worker.round_S[:] = [worker.clock // 3]
    assert sent == [
        "server:0 <- push 2: 0#1 on v0",
        "server:0 <- tick 2: 0#1 on v0",
        "server:0 <- pull 2 at 3: 0#1",
        "server:0 <- push 5: 0#2 on v0",
        "server:0 <- tick 5: 0#2 on v0",
        "server:0 <- pull 4 at 6: 0#2",
    ]


def test_first_pull_between_exchanges_uses_last_reported_clock() -> None:
    """With a later clock, the shards would wait for a tick that was never sent."""
    worker = session("local:every=5,local_lr=0.1", slices=2)
    worker.cached_S[0], worker.round_S[0] = True, 0
    tick(worker)
    tick(worker)
    assert worker.slices_to_fetch(ids(0, 1)) == [1]
    assert pull(worker, 1) == ["server:0 <- pull 1 at 0: 1#0"]
