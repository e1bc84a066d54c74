"""Tests for how a worker session joins, resumes after a restart, leaves and is fenced."""

from __future__ import annotations

from ps.messages import InitDone, LeaveDone, Probe, Rejected
from tests.unit.worker.sessions import (
    FIRST_ID,
    INCARNATION,
    has_left,
    ids,
    is_initialized,
    is_joined,
    join_reply,
    lines,
    push,
    session,
    tick,
    tick_ack,
)

# ---- joining --------------------------------------------------------------------------------------------------------


def test_join_is_resent_until_all_shards_reply() -> None:
    worker = session(shards=3, joined=False)
    worker.handle(1, join_reply(), 0.5)
    assert not is_joined(worker)
    assert lines(worker.on_timer(1.0)) == ["server:0 <- join", "server:2 <- join"]
    for shard in (0, 1, 2):
        worker.handle(shard, join_reply(), 1.5)
    assert is_joined(worker) and worker.on_timer(99.0) == [] and worker.next_timer() == float("inf")


def test_join_reply_for_other_incarnation_is_ignored() -> None:
    worker = session(joined=False)
    worker.handle(0, join_reply(incarnation=INCARNATION - 1), 0.0)
    assert not is_joined(worker)


def test_restarted_worker_resumes_at_previous_position() -> None:
    """Slice 0 finished four clocks and slice 1 three, so clock 3 is repeated on slice 1 only."""
    worker = session(shards=2, joined=False)
    assert worker.handle(0, join_reply((0, 8, 4), clock=4), 0.0) == []
    assert worker.handle(1, join_reply((1, 6, 3), clock=3), 0.0) == []
    worker.add_slices(ids(0, 1), ids(64, 64))
    assert worker.clock == 3
    assert push(worker) == ["server:1 <- push 3: 1#7 on v0"]
    assert tick(worker) == ["server:0 <- tick 3: 0#8 on v0", "server:1 <- tick 3: 1#7 on v0"]
    assert push(worker) == ["server:0 <- push 4: 0#9 on v0", "server:1 <- push 4: 1#8 on v0"]


def test_later_registrations_resume_sequence_numbers() -> None:
    worker = session(joined=False)
    worker.handle(0, join_reply((0, 8, 4), (1, 2, 4), clock=4), 0.0)
    worker.add_slices(ids(0), ids(64))
    worker.add_slices(ids(0), ids(64))
    assert push(worker) == ["server:0 <- push 4: 0#9, 1#3 on v0"]


def test_new_member_starts_at_highest_clock_and_notifies_shards() -> None:
    worker = session(shards=2, joined=False)
    assert worker.handle(0, join_reply((0, 0, 5), clock=5, as_joiner=True), 0.0) == []
    actions = worker.handle(1, join_reply((1, 0, 7), clock=6, as_joiner=True), 0.0)
    assert worker.clock == 7
    assert lines(actions) == ["server:0 <- tick 6:  on", "server:1 <- tick 6:  on"]


def test_new_member_at_clock_zero_sends_no_tick() -> None:
    worker = session(joined=False)
    assert worker.handle(0, join_reply((0, 0, 0), as_joiner=True), 0.0) == []
    assert worker.clock == 0


def test_new_member_starts_at_round_boundary() -> None:
    worker = session("local:every=4,local_lr=0.1", joined=False)
    actions = worker.handle(0, join_reply((0, 0, 5), as_joiner=True), 0.0)
    assert worker.clock == 8 and lines(actions) == ["server:0 <- tick 7:  on"]


STREAM = "local:every=4,fragments=2,local_lr=0.1"  # rounds end at clocks 4 and 8 for slice 0, 2 and 6 for slice 1


def test_restart_resumes_from_last_exchange_completed_by_all_slices() -> None:
    """Slice 0 lacks its push from clock 3, although shard 1 has reached clock 4."""
    worker = session(STREAM, shards=2, joined=False)
    worker.handle(0, join_reply((0, 0, 0), clock=2), 0.0)
    assert worker.handle(1, join_reply((1, 1, 2), clock=4), 0.0) == []
    assert worker.clock == worker.reported_clock == 2


def test_restart_resends_tick_that_a_shard_missed() -> None:
    """Shard 1 missed clock 4, whose exchange involved only slice 0 and was completed."""
    worker = session(STREAM, shards=2, joined=False)
    worker.handle(0, join_reply((0, 1, 4), clock=4), 0.0)
    actions = worker.handle(1, join_reply((1, 1, 2), clock=2), 0.0)
    assert worker.clock == worker.reported_clock == 4
    assert lines(actions) == ["server:0 <- tick 3:  on", "server:1 <- tick 3:  on"]


def test_fragments_synchronize_in_turn() -> None:
    worker = session(STREAM, slices=2)
    worker.cached_S[:], worker.round_S[:] = [True, True], [0, 0]
    turns = []
    for _ in range(8):
        turns.append(worker.slices_ending_round(ids(0, 1)))
        tick(worker)
        fetched = worker.slices_to_fetch(ids(0, 1))
        assert fetched == turns[-1]
        for slice_id in fetched:
            worker.round_S[slice_id] += 1
    assert turns == [[], [1], [], [0], [], [1], [], [0]]


def test_rejoined_worker_does_not_skip_pushes() -> None:
    worker = session(joined=False)
    worker.handle(0, join_reply((0, 5, 9), clock=2, as_joiner=True), 0.0)
    worker.add_slices(ids(0), ids(64))
    assert push(worker) == ["server:0 <- push 9: 0#6 on v0"]


def test_initial_values_are_resent_once_a_later_probe_has_returned() -> None:
    worker = session(slices=3, shards=2)
    assert lines(worker.init([0, 1, 2], 0.0)) == ["server:0 <- init 0,2", "server:1 <- init 1"]
    worker.handle(0, InitDone(ids(0)), 0.1)
    worker.handle(1, InitDone(ids(1)), 0.1)
    assert lines(worker.on_timer(1.1)) == ["server:0 <- probe"]
    worker.handle(0, Probe(FIRST_ID + 1), 1.1)
    assert lines(worker.on_timer(1.1)) == ["server:0 <- init 2"] and not is_initialized(worker)
    worker.handle(0, Probe(FIRST_ID + 1), 1.1)
    assert worker.on_timer(1.1) == [], "this probe was sent before the second copy"
    worker.handle(0, InitDone(ids(0, 2)), 1.1)
    assert is_initialized(worker)
    worker.handle(0, InitDone(ids(0)), 1.2)
    assert is_initialized(worker), "a late duplicate should have no effect"


# ---- leaving and fencing ----- --------------------------------------------------------------------------------------


def test_leave_is_resent_until_all_shards_acknowledge() -> None:
    worker = session(slices=2, shards=2)
    assert lines(worker.leave(0.0)) == ["server:0 <- leave", "server:1 <- leave"]
    worker.handle(0, LeaveDone(INCARNATION), 0.1)
    worker.handle(1, LeaveDone(INCARNATION - 1), 0.1)
    assert not has_left(worker)
    assert lines(worker.on_timer(1.0)) == ["server:1 <- leave"]
    worker.handle(1, LeaveDone(INCARNATION), 1.1)
    assert has_left(worker) and worker.on_timer(99.0) == []


def test_rejection_fences_only_current_incarnation() -> None:
    worker = session()
    worker.handle(0, Rejected(INCARNATION - 1, "old", True), 0.0)
    assert worker.fenced is None
    worker.handle(0, Rejected(INCARNATION, "declared lost", True), 0.0)
    assert worker.fenced == "declared lost"


def test_rejection_without_incarnation_fences_worker() -> None:
    worker = session()
    worker.handle(0, Rejected(0, "header: expected one MessagePack tuple", False), 0.0)
    assert worker.fenced == "header: expected one MessagePack tuple"


def test_last_contact_is_tracked_per_shard() -> None:
    worker = session(shards=2)
    worker.handle(1, tick_ack(0), 4.5)
    assert worker.last_seen == {0: 0.0, 1: 4.5}
