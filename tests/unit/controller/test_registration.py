"""Placement of parameters, barriers and data epochs: messages in, messages out."""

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

# ---- registration ---------------------------------------------------------------------------------------------------


def test_a_batch_is_placed_on_every_shard_before_anybody_is_answered() -> None:
    control = controller(shards=2)
    sends = say(control, 1, Register, 0, SPECS)
    assert [(peer, body.batch, body.epoch) for peer, body in bodies(sends, Place)] == [
        ("server:0", 0, 1),
        ("server:1", 0, 1),
    ]
    assert say(control, 0, Register, 0, SPECS) == []
    assert control.handle(server_peer(1), Placed(1, 1), 0.0) == []
    [(peer, told)] = bodies(control.handle(server_peer(0), Placed(0, 1), 0.0), Registered)
    assert (peer, told.initialise, told.epoch) == ("worker:0", True, 1)
    assert np.array_equal(told.shard_E, control.batches.map.shard_S)


def test_the_others_are_answered_once_the_initial_values_are_in() -> None:
    control = controller(shards=1)
    say(control, 0, Register, 0, SPECS)
    control.handle(server_peer(0), Placed(0, 1), 0.0)
    assert say(control, 1, Register, 0, SPECS) == [Send(worker_peer(1), Waiting(0, -1, WorkerId(0), Clock(0), 0.0))]
    told_all = bodies(say(control, 0, BatchReady, 0), Registered)
    assert [(peer, told.initialise) for peer, told in told_all] == [("worker:0", False), ("worker:1", False)]
    [(peer, told)] = bodies(say(control, 1, Register, 0, SPECS), Registered)
    assert peer == "worker:1" and not told.initialise, "asked again"


def test_the_first_batch_opens_when_all_have_registered_it() -> None:
    control = controller(shards=1)
    say(control, 0, Register, 0, SPECS)
    control.handle(server_peer(0), Placed(0, 1), 0.0)
    [send] = say(control, 0, BatchReady, 0)
    assert send == Send(worker_peer(0), Waiting(0, -1, WorkerId(1), Clock(0), 0.0)), "worker 1 has not come"
    told_all = bodies(say(control, 1, Register, 0, SPECS), Registered)
    assert [(peer, told.initialise) for peer, told in told_all] == [("worker:0", False), ("worker:1", False)]


@pytest.mark.parametrize("ends", ["lost", "done"])
def test_the_next_rank_initialises_where_the_first_has_gone_before_it_did(ends: str) -> None:
    control = controller(shards=1)
    say(control, 0, Register, 0, SPECS)
    say(control, 1, Register, 0, SPECS)
    control.handle(server_peer(0), Placed(0, 1), 0.0)
    sends = control.worker_lost(0, "killed", 1.0) if ends == "lost" else say(control, 0, Done, "")
    [(peer, told)] = bodies(sends, Registered)
    assert peer == "worker:1" and told.initialise


def test_the_lowest_live_rank_initialises() -> None:
    control = controller()
    say(control, 0, Done, "")
    say(control, 1, Register, 0, SPECS)
    assert bodies(control.handle(server_peer(0), Placed(0, 1), 0.0), Registered)[0][1].initialise


def test_a_later_batch_has_a_later_epoch_and_names_only_its_own_slices() -> None:
    control = controller(shards=2)
    say(control, 0, Register, 0, SPECS)
    [place, _] = [body for _, body in bodies(say(control, 0, Register, 1, (spec("v", 64, 128),)), Place)]
    assert (place.batch, place.epoch, len(place.shard_E)) == (1, 2, 1)


def test_a_batch_out_of_turn_is_refused() -> None:
    [send] = say(controller(), 0, Register, 2, SPECS)
    assert send.body == Rejected(1, "register: expected batch 0, got 2", False)


@pytest.mark.parametrize(
    ("got", "text"),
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
        ((*SPECS, spec("c", 1)), "expected 2 parameters like worker 0, got 3, with 'c' on top"),
        ((SPECS[0], spec("c", 64)), "batch: expected 'b' like worker 0, got 'c'"),
        ((SPECS[0], SPECS[0]), "expected 2 parameters like worker 0, got 2, without 'b'"),
    ],
)
def test_a_batch_that_differs_from_the_others_is_refused_in_words(got: tuple[Spec, ...], text: str) -> None:
    control = controller()
    say(control, 0, Register, 0, SPECS)
    [send] = say(control, 1, Register, 0, got)
    assert send.body.reason.startswith("worker 1: register: ") and not send.body.fenced
    assert text in send.body.reason and "register the same parameters" in send.body.reason


def registered(control: Controller, *specs: tuple[Spec, ...]) -> dict[str, str]:
    """Each rank registers its own; what was refused: peer -> why."""
    sends = [send for rank, own in enumerate(specs) for send in say(control, rank, Register, 0, own)]
    return {peer: told.reason for peer, told in bodies(sends, Rejected)}


OTHER = (spec("w", 64, 127), SPECS[1])


@pytest.mark.parametrize("odd", range(5))
def test_the_odd_one_out_is_told_whoever_came_first(odd: int) -> None:
    control = controller(workers=5)
    refused = registered(control, *(OTHER if rank == odd else SPECS for rank in range(5)))
    why = f"worker {odd}: register: parameter 'w': expected shape (64, 128) float32 like the other workers, got shape"
    assert list(refused) == [f"worker:{odd}"] and refused[f"worker:{odd}"].startswith(why)
    first_was_odd = odd == 0  # the servers have its shapes then
    assert (control.stopped is not None) == first_was_odd
    if control.stopped is not None:
        assert control.stopped.reason.startswith(why) and control.stopped.failed


def test_two_workers_that_differ_are_both_named() -> None:
    [why] = registered(controller(), OTHER, SPECS).values()
    assert "worker 1" in why and "worker 0" in why


def test_who_has_the_majority_may_depend_on_one_that_is_lost() -> None:
    control = controller(workers=3)
    assert registered(control, SPECS, OTHER) == {}
    [(peer, _)] = bodies(control.worker_lost(2, "killed", 0.0), Rejected)
    assert peer == "worker:1"
    assert not bodies(say(control, 1, Register, 0, SPECS), Rejected), "it may ask again, for the right ones"


def test_the_order_of_names_is_each_workers_own() -> None:
    control = controller(shards=1)
    assert registered(control, SPECS, SPECS[::-1]) == {}
    control.handle(server_peer(0), Placed(0, 1), 0.0)
    first, second = (told for _, told in bodies(say(control, 0, BatchReady, 0), Registered))
    assert first.order_P.tolist() == [] and second.order_P.tolist() == [1, 0]


def test_who_waits_is_told_for_whom_when_it_asks() -> None:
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
def test_messages_grow_with_the_workers_not_with_their_square(order: Iterable[int]) -> None:
    """Of the first batch, at a barrier and at the end: each worker costs some, however many wait already."""
    control = controller(workers=200)
    sent = [send for rank in order for send in say(control, rank, Register, 0, SPECS)]
    sent += control.handle(server_peer(0), Placed(0, 1), 0.0)
    sent += say(control, 0, BatchReady, 0)
    assert len(bodies(sent, Registered)) == 201
    sent += [send for rank in order for send in say(control, rank, Barrier, 1, False)]
    sent += [send for rank in order for send in say(control, rank, Done, "")]
    assert control.stopped is not None and len(sent) < 5 * 200


def test_a_batch_costs_its_own_slices_however_many_came_before(monkeypatch: pytest.MonkeyPatch) -> None:
    looked = 0

    def counted(*sizes: int) -> int:
        """Placing asks for the larger of two sizes once for each slice that it looks at."""
        nonlocal looked
        looked += 1
        return max(*sizes)

    monkeypatch.setattr(keyspace, "max", counted, raising=False)
    control = controller(workers=1)
    for number in range(300):
        say(control, 0, Register, number, (spec(f"w{number}", 64),))
        control.handle(server_peer(0), Placed(0, number + 1), 0.0)
        assert [told.initialise for _, told in bodies(say(control, 0, BatchReady, number), Registered)] == [False]
    assert looked == 300 and control.batches.map.load_H.tolist() == [300 * 256]


def test_options_that_differ_and_are_none_are_no_disaster() -> None:
    control = controller()
    say(control, 0, Register, 0, (SPECS[0],))
    [send] = say(control, 1, Register, 0, (Spec("w", (64, 128), "float32", -1.0, None, None, None, False, 1 << 20),))
    assert isinstance(send.body, Rejected)


def test_parameters_that_we_cannot_hold_are_refused_and_leave_no_trace() -> None:
    control = controller()
    bad = Spec("w", (2,), "complex64", 1.0, None, None, None, False, 1 << 20)
    with pytest.raises(ConfigError):
        bad.parameter()
    [send] = say(control, 0, Register, 0, (bad,))
    assert "parameter 'w': expected dtype" in send.body.reason
    [send] = say(control, 0, Register, 0, (SPECS[0], SPECS[0]))
    assert "parameter 'w': expected a new name" in send.body.reason
    assert control.batches.all == [] and len(bodies(say(control, 0, Register, 0, SPECS), Place)) == 1


def test_a_reader_learns_every_batch_those_before_it_and_those_after() -> None:
    control = controller()
    say(control, 0, Register, 0, SPECS)
    sends = control.handle(READER, Enroll(WorkerId(-1), True, 0), 0.0)
    assert [type(body) for body in to(sends, READER)] == [Place, Enrolled]
    assert len(to(say(control, 0, Register, 1, (spec("v", 1),)), READER)) == 1
    assert control.members.keys() == {0, 1}, "it counts in nothing"


# ---- barriers -------------------------------------------------------------------------------------------------------


def test_a_barrier_opens_when_all_live_workers_have_reached_it() -> None:
    control = controller(workers=3)
    assert say(control, 0, Barrier, 1, True) == say(control, 1, Barrier, 1, True) == []
    assert say(control, 2, Barrier, 1, True) == [Send(worker_peer(rank), BarrierOpen(1)) for rank in range(3)]


def test_a_barrier_waits_for_workers_that_have_not_come_yet() -> None:
    control = controller(workers=2, enrolled=False)
    enroll(control, 0)
    assert say(control, 0, Barrier, 1, True) == []
    enroll(control, 1)
    assert len(say(control, 1, Barrier, 1, True)) == 2


def test_a_barrier_opens_when_the_last_one_missing_leaves() -> None:
    control = controller(workers=3)
    say(control, 0, Barrier, 1, True)
    say(control, 1, Barrier, 1, True)
    opened = bodies(say(control, 2, Done, ""), BarrierOpen)
    assert [peer for peer, _ in opened] == ["worker:0", "worker:1"]


@pytest.mark.parametrize(("on_loss", "opens"), [("drop", True), ("wait", False)])
def test_a_lost_worker_holds_a_barrier_only_if_it_is_waited_for(on_loss: Any, opens: bool) -> None:
    control = controller(on_worker_loss=on_loss)
    say(control, 0, Barrier, 1, True)
    assert bool(bodies(control.worker_lost(1, "gone", 0.0), BarrierOpen)) == opens


@pytest.mark.parametrize("rank", [1, 2], ids=["restarted", "joiner"])
def test_a_barrier_that_was_opened_is_open_for_who_comes_later(rank: int) -> None:
    control = controller()
    for number in (1, 2):
        say(control, 0, Barrier, number, True)
        say(control, 1, Barrier, number, True)
    incarnation = enroll(control, rank).incarnation
    assert BarrierOpen(1) in to(say(control, rank, Barrier, 1, True, incarnation=incarnation), worker_peer(rank))


# ---- data epochs ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("share", "needed"), [(0.75, 3), (0.5, 2), (1.0, 4), (0.1, 1), (0.76, 4)])
def test_an_epoch_ends_when_this_share_of_the_workers_is_through(share: float, needed: int) -> None:
    control = controller(workers=4, epoch_share=share)
    ended = [bodies(say(control, rank, EpochDone, 0), EpochEnd) for rank in range(4)]
    assert [bool(told) for told in ended] == [rank == needed - 1 for rank in range(4)]
    assert ended[needed - 1] == [(worker_peer(rank), EpochEnd(0)) for rank in range(4)]


def test_an_epoch_ends_when_those_who_are_not_through_leave() -> None:
    control = controller(workers=2)
    say(control, 0, EpochDone, 0)
    assert bodies(say(control, 1, Done, ""), EpochEnd) == [(worker_peer(0), EpochEnd(0))]


def test_who_is_an_epoch_ahead_counts_for_the_one_before() -> None:
    control = controller(workers=2)
    say(control, 0, EpochDone, 1)
    assert bodies(say(control, 1, EpochDone, 0), EpochEnd)[0][1] == EpochEnd(0)
    assert bodies(say(control, 1, EpochDone, 1), EpochEnd)[0][1] == EpochEnd(1)


def test_examples_that_were_left_out_are_counted_per_epoch() -> None:
    control = controller()
    say(control, 0, Skipped, 0, 100)
    say(control, 1, Skipped, 0, 20)
    say(control, 1, Skipped, 3, 1)
    assert control.skipped == {0: 120, 3: 1}


def test_a_run_may_start_at_any_epoch() -> None:
    """A job that was restored from a checkpoint goes on at epoch 5000."""
    assert bodies(say(controller(workers=1), 0, EpochDone, 5000), EpochEnd)[-1][1] == EpochEnd(5000)
