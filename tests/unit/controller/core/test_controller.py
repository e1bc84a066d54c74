"""The controller core's handling of enrollment, failures and job completion."""

from __future__ import annotations

from typing import Any

import pytest

from ps.controller.core.actions import ControlSend
from ps.messages import (
    Barrier,
    CommandAck,
    Committed,
    CommittedByAll,
    Done,
    Enroll,
    EnrollReply,
    Join,
    LogMetrics,
    LrChange,
    LrSet,
    ProgressReport,
    Register,
    Rejected,
    SetLr,
    SlicesPlaced,
    Stop,
    Waiting,
    WorkerLost,
)
from ps.types import Clock, WorkerId, server_peer, worker_peer
from tests.unit.controller.controls import (
    CONFIG,
    READER,
    enroll,
    from_worker,
    make_controller,
    sent_of_type,
    sent_to,
    spec,
)

# Enrollment


def test_enrollment_returns_rank_incarnation_size_and_config() -> None:
    assert enroll(make_controller(enrolled=False), 1) == EnrollReply(WorkerId(1), 1, 7, 2, CONFIG)


def test_restarted_worker_gets_next_incarnation() -> None:
    control = make_controller()
    assert enroll(control, 1).incarnation == 2
    assert enroll(control, 1).incarnation == 3
    assert enroll(control, 0).incarnation == 2


def test_automatic_ranks_fill_gaps_before_growing() -> None:
    control = make_controller(workers=3, enrolled=False)
    enroll(control, 1)
    replies = [enroll(control, -1) for _ in range(4)]
    assert [int(reply.rank) for reply in replies] == [0, 2, 3, 4]
    assert [reply.incarnation for reply in replies] == [1, 1, 1, 1]
    assert [reply.size for reply in replies] == [3, 3, 4, 5]


def test_automatic_rank_never_replaces_running_worker() -> None:
    control = make_controller(workers=1)
    enroll(control, 2)
    assert int(enroll(control, -1).rank) == 3, "not len(members)"


def test_message_from_earlier_incarnation_is_fenced() -> None:
    control = make_controller()
    enroll(control, 1)
    [send] = from_worker(control, 1, ProgressReport, Clock(5), incarnation=1)
    reason = "worker 1: This process (incarnation 1) was replaced by a restart."
    assert send == ControlSend(worker_peer(1), Rejected(1, reason, True))
    assert control.members[1].clock == 0


def test_unknown_rank_is_fenced() -> None:
    [send] = from_worker(make_controller(), 7, ProgressReport, Clock(5))
    assert isinstance(send.body, Rejected) and send.body.fenced


@pytest.mark.parametrize("message", [Waiting(1, 0, WorkerId(0), 0, 0.0), SlicesPlaced(0, 1), CommittedByAll(1)])
def test_unexpected_messages_without_incarnation_are_harmless(message: Any) -> None:
    sends = make_controller().handle(READER, message, 0.0)
    rejection = Rejected(0, f"controller: Unexpected message type {type(message).__name__}.", False)
    assert sent_to(sends, READER) == ([] if isinstance(message, SlicesPlaced) else [rejection])


def test_log_with_mismatched_lengths_is_truncated() -> None:
    control = make_controller()
    from_worker(control, 0, LogMetrics, Clock(3), 0.0, ("loss", "accuracy"), (0.5,))
    assert control.members[0].logged == {"loss": 0.5} and control.members[0].logged_clock == 3


def test_enrollment_after_stop_returns_stop_reason() -> None:
    control = make_controller()
    control.handle(worker_peer(0), Stop("enough", False), 0.0)
    assert enroll(control, 1) == Stop("enough", False)


# Failures


def test_worker_without_progress_is_lost_when_lease_expires() -> None:
    control = make_controller(shards=2, lease_s=10.0)
    from_worker(control, 0, ProgressReport, Clock(3), now=8.0)
    assert control.next_timer() == 10.0
    assert control.on_timer(10.0) == []
    lost = sent_of_type(control.on_timer(10.1), WorkerLost)
    assert lost == [("server:0", WorkerLost(WorkerId(1), 1, False)), ("server:1", WorkerLost(WorkerId(1), 1, False))]
    assert control.next_timer() == 18.0 and control.live == [0]


@pytest.mark.parametrize(
    ("kind", "values"), [(ProgressReport, (Clock(1),)), (Barrier, (1, True)), (LogMetrics, (Clock(1), 0.0, (), ()))]
)
def test_any_message_renews_lease(kind: type, values: tuple[Any, ...]) -> None:
    control = make_controller(workers=1, lease_s=10.0)
    from_worker(control, 0, kind, *values, now=5.0)
    assert control.next_timer() == 15.0


def test_silent_worker_is_kept_without_lease() -> None:
    control = make_controller()
    assert control.next_timer() == float("inf") and control.on_timer(1e9) == []


def test_job_fails_if_lost_worker_is_not_replaced_in_time() -> None:
    control = make_controller(on_worker_loss="wait", restart_s=30.0)
    from_worker(control, 1, ProgressReport, Clock(7))
    assert sent_of_type(control.worker_lost(1, "its process ended", 100.0), WorkerLost) == [
        ("server:0", WorkerLost(WorkerId(1), 1, True))
    ]
    assert control.next_timer() == 130.0 and control.live == [0, 1]
    assert control.on_timer(130.0) == []
    [(peer, stop)] = sent_of_type(control.on_timer(130.1), Stop)
    assert (peer, stop) == ("worker:0", Stop("worker 1 was lost at clock 7 and was not replaced within 30 s", True))
    assert control.next_timer() == float("inf")


def test_restarted_worker_learns_which_startup_barriers_have_opened() -> None:
    """Barriers after the first clock, and barriers that never opened, do not count as passed."""
    control = make_controller(workers=2, on_worker_loss="wait")
    for number in (1, 2):
        from_worker(control, 0, Barrier, number, False), from_worker(control, 1, Barrier, number, False)
    from_worker(control, 1, Barrier, 3, True)
    control.worker_lost(1, "killed", 0.0)
    assert (enroll(control, 1).barriers, enroll(control, 1).passed) == (2, 2)
    control.worker_lost(0, "killed", 0.0)
    from_worker(control, 0, Barrier, 3, False)
    early = make_controller(workers=2, on_worker_loss="wait")
    from_worker(early, 0, Barrier, 1, False)
    early.worker_lost(0, "killed", 0.0)
    assert enroll(early, 0).passed == 0


def test_worker_replaced_in_time_keeps_job_running() -> None:
    control = make_controller(on_worker_loss="wait", restart_s=30.0)
    control.worker_lost(1, "its process ended", 100.0)
    assert enroll(control, 1, now=120.0).incarnation == 2
    assert control.on_timer(1000.0) == [] and control.stopped is None


def test_job_fails_when_last_worker_is_lost() -> None:
    control = make_controller()
    assert sent_of_type(control.worker_lost(0, "killed", 0.0), Stop) == []
    control.worker_lost(1, "out of memory", 0.0)
    assert control.stopped == Stop("worker 1 was lost (out of memory), and no workers remain", True)


def test_worker_loss_is_announced_once() -> None:
    control = make_controller()
    control.worker_lost(1, "killed", 0.0)
    assert control.worker_lost(1, "killed", 0.0) == control.worker_lost(99, "unknown rank", 0.0) == []


def test_server_loss_error_names_lost_parameters() -> None:
    control = make_controller(shards=2)
    from_worker(control, 0, Register, 0, tuple(spec(f"w{i}", 64, 64) for i in range(10)))
    [(_, stop), _] = sent_of_type(control.server_lost(0, "its process ended", 0.0), Stop)
    assert stop.reason == (
        "server 0 was lost (its process ended) with the only copy of 'w0', 'w2', 'w4' and 2 more; restart the job"
    )
    empty = make_controller(shards=2)
    empty.server_lost(1, "killed", 0.0)
    assert empty.stopped is not None and "before it held any parameters; restart" in empty.stopped.reason


# Job completion


def test_the_job_ends_when_all_workers_are_done() -> None:
    control = make_controller()
    assert sent_of_type(from_worker(control, 0, Done, ""), Stop) == [] and control.stopped is None
    from_worker(control, 1, Done, "")
    assert control.stopped == Stop("all workers are done", False)


TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 3\nZeroDivisionError: division by zero'


def test_first_failure_is_reported_verbatim() -> None:
    control = make_controller(workers=3)
    from_worker(control, 1, ProgressReport, Clock(12))
    sends = from_worker(control, 1, Done, TRACEBACK)
    stop = Stop(f"worker 1 failed at clock 12:\n{TRACEBACK}", True)
    assert sent_of_type(sends, Stop) == [("worker:0", stop), ("worker:2", stop)]
    assert sent_of_type(sends, WorkerLost) == [("server:0", WorkerLost(WorkerId(1), 1, False))]
    assert sent_of_type(from_worker(control, 2, Done, "ValueError: a consequence"), Stop) == []
    assert control.stopped == stop


def test_stop_reaches_each_running_worker_and_reader_once() -> None:
    control = make_controller(workers=3)
    control.handle(READER, Enroll(WorkerId(-1), True, 0), 0.0)
    from_worker(control, 2, Done, "")
    stop = Stop("the loss is low enough", False)
    assert sent_of_type(control.handle(worker_peer(0), stop, 0.0), Stop) == [
        ("worker:0", stop),
        ("worker:1", stop),
        ("reader:0", stop),
    ]
    assert control.handle(worker_peer(1), Stop("me too", False), 0.0) == [] and control.stopped == stop


# Messages relayed to shards


def test_set_lr_returns_after_all_shards_confirm() -> None:
    control = make_controller(shards=2)
    change = LrChange(1, 0.01, Clock(100))
    assert from_worker(control, 1, SetLr, 5, 0.01, Clock(100)) == [
        ControlSend(server_peer(0), change),
        ControlSend(server_peer(1), change),
    ]
    assert control.handle(server_peer(1), CommandAck(1, 1), 0.0) == []
    assert control.handle(server_peer(1), CommandAck(1, 1), 0.0) == [], "a duplicate confirmation does not count"
    assert control.handle(server_peer(0), CommandAck(0, 1), 0.0) == [ControlSend(worker_peer(1), LrSet(5))]


def test_clock_committed_by_all_nonempty_shards_is_broadcast() -> None:
    control = make_controller(shards=3)
    from_worker(control, 0, Register, 0, tuple(spec(f"w{i}", 64, 64) for i in range(2)))
    first, second = (int(shard) for shard in control.registry.map.shard_S)
    assert control.handle(server_peer(first), Committed(first, 2), 0.0) == []
    sends = control.handle(server_peer(second), Committed(second, 1), 0.0)
    assert sends == [
        ControlSend(server_peer(first), CommittedByAll(1)),
        ControlSend(server_peer(second), CommittedByAll(1)),
    ]
    assert control.handle(server_peer(second), Committed(second, 1), 0.0) == [], "a duplicate is ignored"
    assert len(control.handle(server_peer(second), Committed(second, 5), 0.0)) == 2
    assert control.committed_by_all == 2


def test_job_clock_is_that_of_slowest_running_worker() -> None:
    control = make_controller(workers=3)
    for rank, clock in enumerate((5, 3, 1)):
        from_worker(control, rank, ProgressReport, Clock(clock))
    assert control.clock() == 1
    from_worker(control, 2, Done, "")
    assert control.clock() == 3


def test_unsupported_message_type_is_rejected() -> None:
    sends = make_controller().handle(server_peer(0), EnrollReply(WorkerId(0), 1, 7, 1, ""), 0.0)
    assert sends == [
        ControlSend(server_peer(0), Rejected(0, "controller: Unexpected message type EnrollReply.", False))
    ]
    assert from_worker(make_controller(), 0, Join) == []
