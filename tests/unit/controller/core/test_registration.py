"""The controller core's handling of parameter registration, barriers and data epochs."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random
from typing import Any

import numpy as np
import pytest

from ps import keyspace
from ps.controller.core.actions import Send
from ps.controller.core.controller import Controller
from ps.errors import ConfigError
from ps.keyspace import Options
from ps.messages import (
    Barrier,
    BarrierOpen,
    BatchAsked,
    BatchReady,
    Done,
    Enroll,
    Enrolled,
    EpochDone,
    EpochEnd,
    Place,
    Placed,
    Register,
    Registered,
    Rejected,
    Skipped,
    Spec,
    Waiting,
)
from ps.types import Clock, WorkerId, server_peer, worker_peer
from tests.unit.controller.controls import READER, SPECS, bodies, controller, enroll, say, spec, to

# Registration


def test_all_shards_confirm_placement_before_any_reply() -> None:
    control = controller(shards=2)
    sends = say(control, 1, Register, 0, SPECS)
    assert [(peer, body.batch, body.epoch) for peer, body in bodies(sends, Place)] == [
        ("server:0", 0, 1),
        ("server:1", 0, 1),
    ]
    assert say(control, 0, Register, 0, SPECS) == []
    assert control.handle(server_peer(1), Placed(1, 1), 0.0) == []
    [(peer, reply)] = bodies(control.handle(server_peer(0), Placed(0, 1), 0.0), Registered)
    assert (peer, reply.initialise, reply.epoch) == ("worker:0", True, 1)
    assert np.array_equal(reply.shard_E, control.batches.map.shard_S)


def test_workers_are_released_after_initialization() -> None:
    control = controller(shards=1)
    say(control, 0, Register, 0, SPECS)
    control.handle(server_peer(0), Placed(0, 1), 0.0)
    assert say(control, 1, Register, 0, SPECS) == [Send(worker_peer(1), Waiting(0, -1, WorkerId(0), Clock(0), 0.0))]
    replies = bodies(say(control, 0, BatchReady, 0), Registered)
    assert [(peer, reply.initialise) for peer, reply in replies] == [("worker:0", False), ("worker:1", False)]
    [(peer, reply)] = bodies(say(control, 1, Register, 0, SPECS), Registered)
    assert peer == "worker:1" and not reply.initialise, "a repeated request is answered again"


def test_first_registration_waits_for_all_workers() -> None:
    control = controller(shards=1)
    say(control, 0, Register, 0, SPECS)
    control.handle(server_peer(0), Placed(0, 1), 0.0)
    [send] = say(control, 0, BatchReady, 0)
    assert send == Send(worker_peer(0), Waiting(0, -1, WorkerId(1), Clock(0), 0.0)), "worker 1 is still missing"
    replies = bodies(say(control, 1, Register, 0, SPECS), Registered)
    assert [(peer, reply.initialise) for peer, reply in replies] == [("worker:0", False), ("worker:1", False)]


@pytest.mark.parametrize("exit_kind", ["lost", "done"])
def test_next_rank_initializes_if_first_exits(exit_kind: str) -> None:
    control = controller(shards=1)
    say(control, 0, Register, 0, SPECS)
    say(control, 1, Register, 0, SPECS)
    control.handle(server_peer(0), Placed(0, 1), 0.0)
    sends = control.worker_lost(0, "killed", 1.0) if exit_kind == "lost" else say(control, 0, Done, "")
    [(peer, reply)] = bodies(sends, Registered)
    assert peer == "worker:1" and reply.initialise


def test_lowest_live_rank_initializes() -> None:
    control = controller()
    say(control, 0, Done, "")
    say(control, 1, Register, 0, SPECS)
    assert bodies(control.handle(server_peer(0), Placed(0, 1), 0.0), Registered)[0][1].initialise


def test_later_registration_has_new_epoch_and_only_its_own_slices() -> None:
    control = controller(shards=2)
    say(control, 0, Register, 0, SPECS)
    [place, _] = [body for _, body in bodies(say(control, 0, Register, 1, (spec("v", 64, 128),)), Place)]
    assert (place.batch, place.epoch, len(place.shard_E)) == (1, 2, 1)


def test_out_of_order_registration_is_rejected() -> None:
    [send] = say(controller(), 0, Register, 2, SPECS)
    assert send.body == Rejected(1, "register: expected registration number 0, got 2", False)


@pytest.mark.parametrize(
    ("specs", "text"),
    [
        (
            (spec("w", 64, 127), SPECS[1]),
            "'w': expected shape (64, 128) float32 like worker 0, got shape (64, 127)",
        ),
        (
            (spec("w", 64, 128, dtype="float64"), SPECS[1]),
            "float32 like worker 0, got shape (64, 128) float64",
        ),
        ((spec("w", 64, 128, options=Options(lr_scale=3.0)), SPECS[1]), "lr_scale=1.0"),
        ((spec("w", 64, 128, options=Options(lr_scale=3.0)), SPECS[1]), "lr_scale=3.0"),
        ((SPECS[0],), "expected 2 parameters like worker 0, got 1, without 'b'"),
        ((*SPECS, spec("c", 1)), "expected 2 parameters like worker 0, got 3, with extra 'c'"),
        ((SPECS[0], spec("c", 64)), "parameters: expected 'b' like worker 0, got 'c'"),
        ((SPECS[0], SPECS[0]), "expected 2 parameters like worker 0, got 2, without 'b'"),
    ],
)
def test_mismatched_registration_is_rejected_with_difference(specs: tuple[Spec, ...], text: str) -> None:
    control = controller()
    say(control, 0, Register, 0, SPECS)
    [send] = say(control, 1, Register, 0, specs)
    assert send.body.reason.startswith("worker 1: register: ") and not send.body.fenced
    assert text in send.body.reason and "register the same parameters" in send.body.reason


def register_all(control: Controller, *specs: tuple[Spec, ...]) -> dict[str, str]:
    """Register `specs[rank]` on each rank and return the rejection reasons by peer."""
    sends = [send for rank, rank_specs in enumerate(specs) for send in say(control, rank, Register, 0, rank_specs)]
    return {peer: reply.reason for peer, reply in bodies(sends, Rejected)}


OTHER = (spec("w", 64, 127), SPECS[1])


@pytest.mark.parametrize("outlier", range(5))
def test_minority_worker_is_rejected_regardless_of_arrival_order(outlier: int) -> None:
    control = controller(workers=5)
    refused = register_all(control, *(OTHER if rank == outlier else SPECS for rank in range(5)))
    reason = (
        f"worker {outlier}: register: parameter 'w': expected shape (64, 128) float32 like the other workers, got shape"
    )
    assert list(refused) == [f"worker:{outlier}"] and refused[f"worker:{outlier}"].startswith(reason)
    outlier_was_first = outlier == 0  # its shapes have already been placed on the servers
    assert (control.stopped is not None) == outlier_was_first
    if control.stopped is not None:
        assert control.stopped.reason.startswith(reason) and control.stopped.failed


def test_mismatch_between_two_workers_names_both() -> None:
    [reason] = register_all(controller(), OTHER, SPECS).values()
    assert "worker 1" in reason and "worker 0" in reason


def test_worker_loss_resolves_undecided_conflict() -> None:
    control = controller(workers=3)
    assert register_all(control, SPECS, OTHER) == {}
    [(peer, _)] = bodies(control.worker_lost(2, "killed", 0.0), Rejected)
    assert peer == "worker:1"
    assert not bodies(say(control, 1, Register, 0, SPECS), Rejected), "a corrected retry is accepted"


def test_workers_may_register_parameters_in_different_order() -> None:
    control = controller(shards=1)
    assert register_all(control, SPECS, SPECS[::-1]) == {}
    control.handle(server_peer(0), Placed(0, 1), 0.0)
    first, second = (reply for _, reply in bodies(say(control, 0, BatchReady, 0), Registered))
    assert first.order_P.tolist() == [] and second.order_P.tolist() == [1, 0]


def test_blocked_worker_learns_which_rank_it_waits_for() -> None:
    control = controller(workers=3)
    say(control, 0, Register, 0, SPECS)
    control.handle(server_peer(0), Placed(0, 1), 0.0)
    say(control, 0, BatchReady, 0)
    assert say(control, 0, BatchAsked, 0) == [Send(worker_peer(0), Waiting(0, -1, WorkerId(1), Clock(0), 0.0))]
    say(control, 1, Register, 0, SPECS)
    assert say(control, 0, BatchAsked, 0) == [Send(worker_peer(0), Waiting(0, -1, WorkerId(2), Clock(0), 0.0))]
    say(control, 2, Register, 0, SPECS)
    assert say(control, 0, BatchAsked, 0) == say(control, 0, BatchAsked, 7) == []


@pytest.mark.parametrize("order", [range(200), range(199, -1, -1), Random(1).sample(range(200), 200)])
def test_message_count_is_linear_in_workers(order: Iterable[int]) -> None:
    """Registration, a barrier and shutdown each cost a constant number of messages per worker."""
    control = controller(workers=200)
    sent = [send for rank in order for send in say(control, rank, Register, 0, SPECS)]
    sent += control.handle(server_peer(0), Placed(0, 1), 0.0)
    sent += say(control, 0, BatchReady, 0)
    assert len(bodies(sent, Registered)) == 201
    sent += [send for rank in order for send in say(control, rank, Barrier, 1, False)]
    sent += [send for rank in order for send in say(control, rank, Done, "")]
    assert control.stopped is not None and len(sent) < 5 * 200


def test_placement_cost_is_independent_of_earlier_registrations(monkeypatch: pytest.MonkeyPatch) -> None:
    visits = 0

    def counted(*sizes: int) -> int:
        """Count calls to `max`, which placement makes once per slice that it visits."""
        nonlocal visits
        visits += 1
        return max(*sizes)

    monkeypatch.setattr(keyspace, "max", counted, raising=False)
    control = controller(workers=1)
    for number in range(300):
        say(control, 0, Register, number, (spec(f"w{number}", 64),))
        control.handle(server_peer(0), Placed(0, number + 1), 0.0)
        assert [reply.initialise for _, reply in bodies(say(control, 0, BatchReady, number), Registered)] == [False]
    assert visits == 300 and control.batches.map.load_H.tolist() == [300 * 256]


def test_mismatch_with_invalid_options_is_rejected_without_crash() -> None:
    control = controller()
    say(control, 0, Register, 0, (SPECS[0],))
    [send] = say(control, 1, Register, 0, (Spec("w", (64, 128), "float32", -1.0, None, None, None, False, 1 << 20),))
    assert isinstance(send.body, Rejected)


def test_invalid_parameters_are_rejected_without_side_effects() -> None:
    control = controller()
    bad = Spec("w", (2,), "complex64", 1.0, None, None, None, False, 1 << 20)
    with pytest.raises(ConfigError):
        bad.parameter()
    [send] = say(control, 0, Register, 0, (bad,))
    assert "parameter 'w': expected dtype" in send.body.reason
    [send] = say(control, 0, Register, 0, (SPECS[0], SPECS[0]))
    assert "parameter 'w': expected a new name" in send.body.reason
    assert control.batches.all == [] and len(bodies(say(control, 0, Register, 0, SPECS), Place)) == 1


def test_reader_receives_past_and_future_placements() -> None:
    control = controller()
    say(control, 0, Register, 0, SPECS)
    sends = control.handle(READER, Enroll(WorkerId(-1), True, 0), 0.0)
    assert [type(body) for body in to(sends, READER)] == [Place, Enrolled]
    assert len(to(say(control, 0, Register, 1, (spec("v", 1),)), READER)) == 1
    assert control.members.keys() == {0, 1}, "a reader is not a member"


# Barriers


def test_barrier_opens_when_all_live_workers_arrive() -> None:
    control = controller(workers=3)
    assert say(control, 0, Barrier, 1, True) == say(control, 1, Barrier, 1, True) == []
    assert say(control, 2, Barrier, 1, True) == [Send(worker_peer(rank), BarrierOpen(1)) for rank in range(3)]


def test_barrier_waits_for_workers_that_have_not_enrolled() -> None:
    control = controller(workers=2, enrolled=False)
    enroll(control, 0)
    assert say(control, 0, Barrier, 1, True) == []
    enroll(control, 1)
    assert len(say(control, 1, Barrier, 1, True)) == 2


def test_barrier_opens_when_last_missing_worker_finishes() -> None:
    control = controller(workers=3)
    say(control, 0, Barrier, 1, True)
    say(control, 1, Barrier, 1, True)
    opened = bodies(say(control, 2, Done, ""), BarrierOpen)
    assert [peer for peer, _ in opened] == ["worker:0", "worker:1"]


@pytest.mark.parametrize(("on_loss", "opens"), [("drop", True), ("wait", False)])
def test_lost_worker_blocks_barrier_only_under_wait_policy(on_loss: Any, opens: bool) -> None:
    control = controller(on_worker_loss=on_loss)
    say(control, 0, Barrier, 1, True)
    assert bool(bodies(control.worker_lost(1, "gone", 0.0), BarrierOpen)) == opens


@pytest.mark.parametrize("rank", [1, 2], ids=["restarted", "joiner"])
def test_past_barrier_is_open_for_late_worker(rank: int) -> None:
    control = controller()
    for number in (1, 2):
        say(control, 0, Barrier, number, True)
        say(control, 1, Barrier, number, True)
    incarnation = enroll(control, rank).incarnation
    assert BarrierOpen(1) in to(say(control, rank, Barrier, 1, True, incarnation=incarnation), worker_peer(rank))


# Data epochs


@pytest.mark.parametrize(("share", "needed"), [(0.75, 3), (0.5, 2), (1.0, 4), (0.1, 1), (0.76, 4)])
def test_epoch_ends_when_epoch_share_of_workers_finish(share: float, needed: int) -> None:
    control = controller(workers=4, epoch_share=share)
    ended = [bodies(say(control, rank, EpochDone, 0), EpochEnd) for rank in range(4)]
    assert [bool(reply) for reply in ended] == [rank == needed - 1 for rank in range(4)]
    assert ended[needed - 1] == [(worker_peer(rank), EpochEnd(0)) for rank in range(4)]


def test_epoch_ends_when_remaining_workers_leave() -> None:
    control = controller(workers=2)
    say(control, 0, EpochDone, 0)
    assert bodies(say(control, 1, Done, ""), EpochEnd) == [(worker_peer(0), EpochEnd(0))]


def test_worker_in_later_epoch_counts_toward_earlier_one() -> None:
    control = controller(workers=2)
    say(control, 0, EpochDone, 1)
    assert bodies(say(control, 1, EpochDone, 0), EpochEnd)[0][1] == EpochEnd(0)
    assert bodies(say(control, 1, EpochDone, 1), EpochEnd)[0][1] == EpochEnd(1)


def test_skipped_examples_are_counted_per_epoch() -> None:
    control = controller()
    say(control, 0, Skipped, 0, 100)
    say(control, 1, Skipped, 0, 20)
    say(control, 1, Skipped, 3, 1)
    assert control.skipped == {0: 120, 3: 1}


def test_job_may_start_at_any_epoch() -> None:
    """A job that resumes from a checkpoint does not start at epoch 0."""
    assert bodies(say(controller(workers=1), 0, EpochDone, 5000), EpochEnd)[-1][1] == EpochEnd(5000)
