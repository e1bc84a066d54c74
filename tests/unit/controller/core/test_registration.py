"""The controller core's handling of parameter registration, barriers and data epochs."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random
from typing import Any

import numpy as np
import pytest

from ps import keyspace
from ps.controller.core.actions import ControlSend
from ps.controller.core.controller import Controller
from ps.errors import ConfigError
from ps.keyspace import Options
from ps.messages import (
    Barrier,
    BarrierOpen,
    Done,
    Enroll,
    EnrollReply,
    EpochDone,
    EpochEnd,
    ExamplesSkipped,
    PlaceSlices,
    Register,
    RegisterReply,
    RegistrationPoll,
    RegistrationReady,
    Rejected,
    SlicesPlaced,
    Spec,
    Waiting,
)
from ps.types import Clock, WorkerId, server_peer, worker_peer
from tests.unit.controller.controls import (
    READER,
    SPECS,
    enroll,
    from_worker,
    make_controller,
    sent_of_type,
    sent_to,
    spec,
)

# Registration


def test_all_shards_confirm_placement_before_any_reply() -> None:
    control = make_controller(shards=2)
    sends = from_worker(control, 1, Register, 0, SPECS)
    assert [(peer, body.batch, body.epoch) for peer, body in sent_of_type(sends, PlaceSlices)] == [
        ("server:0", 0, 1),
        ("server:1", 0, 1),
    ]
    assert from_worker(control, 0, Register, 0, SPECS) == []
    assert control.handle(server_peer(1), SlicesPlaced(1, 1), 0.0) == []
    [(peer, reply)] = sent_of_type(control.handle(server_peer(0), SlicesPlaced(0, 1), 0.0), RegisterReply)
    assert (peer, reply.initialize, reply.epoch) == ("worker:0", True, 1)
    assert np.array_equal(reply.shard_E, control.registry.map.shard_S)


def test_workers_are_released_after_initialization() -> None:
    control = make_controller(shards=1)
    from_worker(control, 0, Register, 0, SPECS)
    control.handle(server_peer(0), SlicesPlaced(0, 1), 0.0)
    assert from_worker(control, 1, Register, 0, SPECS) == [
        ControlSend(worker_peer(1), Waiting(0, -1, WorkerId(0), Clock(0), 0.0))
    ]
    replies = sent_of_type(from_worker(control, 0, RegistrationReady, 0), RegisterReply)
    assert [(peer, reply.initialize) for peer, reply in replies] == [("worker:0", False), ("worker:1", False)]
    [(peer, reply)] = sent_of_type(from_worker(control, 1, Register, 0, SPECS), RegisterReply)
    assert peer == "worker:1" and not reply.initialize, "a repeated request is answered again"


def test_first_registration_waits_for_all_workers() -> None:
    control = make_controller(shards=1)
    from_worker(control, 0, Register, 0, SPECS)
    control.handle(server_peer(0), SlicesPlaced(0, 1), 0.0)
    [send] = from_worker(control, 0, RegistrationReady, 0)
    assert send == ControlSend(worker_peer(0), Waiting(0, -1, WorkerId(1), Clock(0), 0.0)), "worker 1 is still missing"
    replies = sent_of_type(from_worker(control, 1, Register, 0, SPECS), RegisterReply)
    assert [(peer, reply.initialize) for peer, reply in replies] == [("worker:0", False), ("worker:1", False)]


@pytest.mark.parametrize("exit_kind", ["lost", "done"])
def test_next_rank_initializes_if_first_exits(exit_kind: str) -> None:
    control = make_controller(shards=1)
    from_worker(control, 0, Register, 0, SPECS)
    from_worker(control, 1, Register, 0, SPECS)
    control.handle(server_peer(0), SlicesPlaced(0, 1), 0.0)
    sends = control.worker_lost(0, "killed", 1.0) if exit_kind == "lost" else from_worker(control, 0, Done, "")
    [(peer, reply)] = sent_of_type(sends, RegisterReply)
    assert peer == "worker:1" and reply.initialize


def test_lowest_live_rank_initializes() -> None:
    control = make_controller()
    from_worker(control, 0, Done, "")
    from_worker(control, 1, Register, 0, SPECS)
    assert sent_of_type(control.handle(server_peer(0), SlicesPlaced(0, 1), 0.0), RegisterReply)[0][1].initialize


def test_later_registration_has_new_epoch_and_only_its_own_slices() -> None:
    control = make_controller(shards=2)
    from_worker(control, 0, Register, 0, SPECS)
    [place, _] = [
        body for _, body in sent_of_type(from_worker(control, 0, Register, 1, (spec("v", 64, 128),)), PlaceSlices)
    ]
    assert (place.batch, place.epoch, len(place.shard_E)) == (1, 2, 1)


def test_out_of_order_registration_is_rejected() -> None:
    [send] = from_worker(make_controller(), 0, Register, 2, SPECS)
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
    control = make_controller()
    from_worker(control, 0, Register, 0, SPECS)
    [send] = from_worker(control, 1, Register, 0, specs)
    assert send.body.reason.startswith("worker 1: register: ") and not send.body.fenced
    assert text in send.body.reason and "register the same parameters" in send.body.reason


def register_all(control: Controller, *specs: tuple[Spec, ...]) -> dict[str, str]:
    """Register `specs[rank]` on each rank and return the rejection reasons by peer."""
    sends = [
        send for rank, rank_specs in enumerate(specs) for send in from_worker(control, rank, Register, 0, rank_specs)
    ]
    return {peer: reply.reason for peer, reply in sent_of_type(sends, Rejected)}


OTHER = (spec("w", 64, 127), SPECS[1])


@pytest.mark.parametrize("outlier", range(5))
def test_minority_worker_is_rejected_regardless_of_arrival_order(outlier: int) -> None:
    control = make_controller(workers=5)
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
    [reason] = register_all(make_controller(), OTHER, SPECS).values()
    assert "worker 1" in reason and "worker 0" in reason


def test_worker_loss_resolves_undecided_conflict() -> None:
    control = make_controller(workers=3)
    assert register_all(control, SPECS, OTHER) == {}
    [(peer, _)] = sent_of_type(control.worker_lost(2, "killed", 0.0), Rejected)
    assert peer == "worker:1"
    assert not sent_of_type(from_worker(control, 1, Register, 0, SPECS), Rejected), "a corrected retry is accepted"


def test_workers_may_register_parameters_in_different_order() -> None:
    control = make_controller(shards=1)
    assert register_all(control, SPECS, SPECS[::-1]) == {}
    control.handle(server_peer(0), SlicesPlaced(0, 1), 0.0)
    first, second = (reply for _, reply in sent_of_type(from_worker(control, 0, RegistrationReady, 0), RegisterReply))
    assert first.order_P.tolist() == [] and second.order_P.tolist() == [1, 0]


def test_blocked_worker_learns_which_rank_it_waits_for() -> None:
    control = make_controller(workers=3)
    from_worker(control, 0, Register, 0, SPECS)
    control.handle(server_peer(0), SlicesPlaced(0, 1), 0.0)
    from_worker(control, 0, RegistrationReady, 0)
    assert from_worker(control, 0, RegistrationPoll, 0) == [
        ControlSend(worker_peer(0), Waiting(0, -1, WorkerId(1), Clock(0), 0.0))
    ]
    from_worker(control, 1, Register, 0, SPECS)
    assert from_worker(control, 0, RegistrationPoll, 0) == [
        ControlSend(worker_peer(0), Waiting(0, -1, WorkerId(2), Clock(0), 0.0))
    ]
    from_worker(control, 2, Register, 0, SPECS)
    assert from_worker(control, 0, RegistrationPoll, 0) == from_worker(control, 0, RegistrationPoll, 7) == []


@pytest.mark.parametrize("order", [range(200), range(199, -1, -1), Random(1).sample(range(200), 200)])
def test_message_count_is_linear_in_workers(order: Iterable[int]) -> None:
    """Registration, a barrier and shutdown each cost a constant number of messages per worker."""
    control = make_controller(workers=200)
    sent = [send for rank in order for send in from_worker(control, rank, Register, 0, SPECS)]
    sent += control.handle(server_peer(0), SlicesPlaced(0, 1), 0.0)
    sent += from_worker(control, 0, RegistrationReady, 0)
    assert len(sent_of_type(sent, RegisterReply)) == 201
    sent += [send for rank in order for send in from_worker(control, rank, Barrier, 1, False)]
    sent += [send for rank in order for send in from_worker(control, rank, Done, "")]
    assert control.stopped is not None and len(sent) < 5 * 200


def test_placement_cost_is_independent_of_earlier_registrations(monkeypatch: pytest.MonkeyPatch) -> None:
    visits = 0

    def counted(*sizes: int) -> int:
        """Count calls to `max`, which placement makes once per slice that it visits."""
        nonlocal visits
        visits += 1
        return max(*sizes)

    monkeypatch.setattr(keyspace, "max", counted, raising=False)
    control = make_controller(workers=1)
    for number in range(300):
        from_worker(control, 0, Register, number, (spec(f"w{number}", 64),))
        control.handle(server_peer(0), SlicesPlaced(0, number + 1), 0.0)
        assert [
            reply.initialize
            for _, reply in sent_of_type(from_worker(control, 0, RegistrationReady, number), RegisterReply)
        ] == [False]
    assert visits == 300 and control.registry.map.load_H.tolist() == [300 * 256]


def test_mismatch_with_invalid_options_is_rejected_without_crash() -> None:
    control = make_controller()
    from_worker(control, 0, Register, 0, (SPECS[0],))
    [send] = from_worker(
        control, 1, Register, 0, (Spec("w", (64, 128), "float32", -1.0, None, None, None, False, 1 << 20),)
    )
    assert isinstance(send.body, Rejected)


def test_invalid_parameters_are_rejected_without_side_effects() -> None:
    control = make_controller()
    bad = Spec("w", (2,), "complex64", 1.0, None, None, None, False, 1 << 20)
    with pytest.raises(ConfigError):
        bad.to_parameter()
    [send] = from_worker(control, 0, Register, 0, (bad,))
    assert "parameter 'w': expected dtype" in send.body.reason
    [send] = from_worker(control, 0, Register, 0, (SPECS[0], SPECS[0]))
    assert "parameter 'w': expected a new name" in send.body.reason
    assert (
        control.registry.registrations == []
        and len(sent_of_type(from_worker(control, 0, Register, 0, SPECS), PlaceSlices)) == 1
    )


def test_reader_receives_past_and_future_placements() -> None:
    control = make_controller()
    from_worker(control, 0, Register, 0, SPECS)
    sends = control.handle(READER, Enroll(WorkerId(-1), True, 0), 0.0)
    assert [type(body) for body in sent_to(sends, READER)] == [PlaceSlices, EnrollReply]
    assert len(sent_to(from_worker(control, 0, Register, 1, (spec("v", 1),)), READER)) == 1
    assert control.members.keys() == {0, 1}, "a reader is not a member"


# Barriers


def test_barrier_opens_when_all_live_workers_arrive() -> None:
    control = make_controller(workers=3)
    assert from_worker(control, 0, Barrier, 1, True) == from_worker(control, 1, Barrier, 1, True) == []
    assert from_worker(control, 2, Barrier, 1, True) == [
        ControlSend(worker_peer(rank), BarrierOpen(1)) for rank in range(3)
    ]


def test_barrier_waits_for_workers_that_have_not_enrolled() -> None:
    control = make_controller(workers=2, enrolled=False)
    enroll(control, 0)
    assert from_worker(control, 0, Barrier, 1, True) == []
    enroll(control, 1)
    assert len(from_worker(control, 1, Barrier, 1, True)) == 2


def test_barrier_opens_when_last_missing_worker_finishes() -> None:
    control = make_controller(workers=3)
    from_worker(control, 0, Barrier, 1, True)
    from_worker(control, 1, Barrier, 1, True)
    opened = sent_of_type(from_worker(control, 2, Done, ""), BarrierOpen)
    assert [peer for peer, _ in opened] == ["worker:0", "worker:1"]


@pytest.mark.parametrize(("on_loss", "opens"), [("drop", True), ("wait", False)])
def test_lost_worker_blocks_barrier_only_under_wait_policy(on_loss: Any, opens: bool) -> None:
    control = make_controller(on_worker_loss=on_loss)
    from_worker(control, 0, Barrier, 1, True)
    assert bool(sent_of_type(control.worker_lost(1, "gone", 0.0), BarrierOpen)) == opens


@pytest.mark.parametrize("rank", [1, 2], ids=["restarted", "joiner"])
def test_past_barrier_is_open_for_late_worker(rank: int) -> None:
    control = make_controller()
    for number in (1, 2):
        from_worker(control, 0, Barrier, number, True)
        from_worker(control, 1, Barrier, number, True)
    incarnation = enroll(control, rank).incarnation
    assert BarrierOpen(1) in sent_to(
        from_worker(control, rank, Barrier, 1, True, incarnation=incarnation), worker_peer(rank)
    )


# Data epochs


@pytest.mark.parametrize(("share", "needed"), [(0.75, 3), (0.5, 2), (1.0, 4), (0.1, 1), (0.76, 4)])
def test_epoch_ends_when_epoch_share_of_workers_finish(share: float, needed: int) -> None:
    control = make_controller(workers=4, epoch_share=share)
    ended = [sent_of_type(from_worker(control, rank, EpochDone, 0), EpochEnd) for rank in range(4)]
    assert [bool(reply) for reply in ended] == [rank == needed - 1 for rank in range(4)]
    assert ended[needed - 1] == [(worker_peer(rank), EpochEnd(0)) for rank in range(4)]


def test_epoch_ends_when_remaining_workers_leave() -> None:
    control = make_controller(workers=2)
    from_worker(control, 0, EpochDone, 0)
    assert sent_of_type(from_worker(control, 1, Done, ""), EpochEnd) == [(worker_peer(0), EpochEnd(0))]


def test_worker_in_later_epoch_counts_toward_earlier_one() -> None:
    control = make_controller(workers=2)
    from_worker(control, 0, EpochDone, 1)
    assert sent_of_type(from_worker(control, 1, EpochDone, 0), EpochEnd)[0][1] == EpochEnd(0)
    assert sent_of_type(from_worker(control, 1, EpochDone, 1), EpochEnd)[0][1] == EpochEnd(1)


def test_skipped_examples_are_counted_per_epoch() -> None:
    control = make_controller()
    from_worker(control, 0, ExamplesSkipped, 0, 100)
    from_worker(control, 1, ExamplesSkipped, 0, 20)
    from_worker(control, 1, ExamplesSkipped, 3, 1)
    assert control.epochs.skipped == {0: 120, 3: 1}


def test_job_may_start_at_any_epoch() -> None:
    """A job that resumes from a checkpoint does not start at epoch 0."""
    assert sent_of_type(from_worker(make_controller(workers=1), 0, EpochDone, 5000), EpochEnd)[-1][1] == EpochEnd(5000)
