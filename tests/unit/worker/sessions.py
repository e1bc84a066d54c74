"""Helpers that drive a worker session without servers and render its actions as text.

In the text, `2#5` is sequence number 5 on slice 2. Push and pull ids count from 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from ps.consistency import consistency
from ps.messages import (
    Gap,
    Init,
    Join,
    JoinReply,
    Leave,
    Probe,
    Pull,
    PullReply,
    Push,
    PushResults,
    PushStatus,
    PushStatusRequest,
    Tick,
    TickAck,
)
from ps.messages.data_plane import PullStatusRequest
from ps.types import Clock
from ps.worker.core.actions import Action, Deliver, PushSettled, SendToShard
from ps.worker.core.session import Session

INCARNATION = 3
FIRST_ID = INCARNATION << 32  # push and pull ids count from here


def ids(*numbers: int) -> list[int]:
    return list(numbers)


def session(model: str = "bsp", slices: int = 2, shards: int = 1, joined: bool = True, **options: Any) -> Session:
    """Create a session. Unless `joined` is false, it has joined and its slices are placed round-robin at version 0."""
    worker = Session(0, INCARNATION, consistency(model), shards, **options)
    worker.join(0.0)
    if joined:
        for shard in range(shards):
            worker.handle(shard, join_reply(), 0.0)
        worker.add_slices([slice_id % shards for slice_id in range(slices)], [64] * slices)
    return worker


def show(action: Action) -> str:
    """Format an action as one line."""
    match action:
        case SendToShard(to, body):
            return f"{to} <- {show_body(body)}"
        case Deliver(pull):
            return f"deliver {pull - FIRST_ID}"
        case PushSettled(push, final):
            results = [f"{slice_id}: {code.name.lower()} v{version}" for slice_id, (code, version) in final.items()]
            return f"settled push {push - FIRST_ID} on {', '.join(results)}"


def show_body(body: Any) -> str:
    """Format a message as one line."""
    match body:
        case Push() | Tick():
            bases = "".join(f" v{base}" for base in sorted(set(body.base_E)))
            return f"{type(body).__name__.lower()} {body.clock}: {format_sequence_numbers(body)} on{bases}"
        case Pull():
            late = " late" if body.late else ""
            return f"pull {body.id - FIRST_ID} at {body.clock}{late}: {format_sequence_numbers(body)}"
        case PushStatusRequest():
            return f"ask {format_sequence_numbers(body)}"
        case PullStatusRequest():
            return f"ask about pull {body.id - FIRST_ID}{' late' if body.late else ''}"
        case Init(_, _, slice_E):
            return f"init {','.join(map(str, slice_E))}"
        case Join() | Leave() | Probe():
            return type(body).__name__.lower()
    raise AssertionError(body)


def format_sequence_numbers(body: Any) -> str:
    return ", ".join(f"{i}#{n}" for i, n in zip(body.slice_E, body.seq_E, strict=True))


def lines(actions: Iterable[Action]) -> list[str]:
    return [show(action) for action in actions]


# ---- training-loop calls ------- ------------------------------------------------------------------------------------


def push(worker: Session, *slices: int, weight: float = 1.0, now: float = 0.0) -> list[str]:
    return lines(worker.push(ids(*slices) if slices else list(range(len(worker.shard_S))), weight, now)[1])


def pull(worker: Session, *slices: int, now: float = 0.0) -> list[str]:
    return lines(worker.pull(ids(*slices) if slices else list(range(len(worker.shard_S))), now)[1])


def tick(worker: Session, now: float = 0.0) -> list[str]:
    return lines(worker.tick(now))


def is_joined(worker: Session) -> bool:
    return worker.is_joined


def is_initialized(worker: Session) -> bool:
    return worker.is_initialized


def is_settled(worker: Session) -> bool:
    return worker.is_settled


def is_repeating_clock(worker: Session) -> bool:
    return worker.is_repeating_clock


def has_left(worker: Session) -> bool:
    return worker.has_left


# ---- shard replies ----- --------------------------------------------------------------------------------------------


def join_reply(
    *entries: tuple[int, int, int], clock: int = 0, as_joiner: bool = False, incarnation: int = INCARNATION
) -> JoinReply:
    """Build a reply to Join from (slice, last sequence number, finished clock) entries."""
    slices, numbers, clocks = zip(*entries, strict=True) if entries else ((), (), ())
    return JoinReply(incarnation, as_joiner, Clock(clock), ids(*slices), ids(*numbers), ids(*clocks), ids(), ids())


def push_results(
    code: PushStatus, *entries: tuple[int, int], version: int = 0, incarnation: int = INCARNATION
) -> PushResults:
    """Build push results with one status for all (slice, sequence number) entries."""
    slices, numbers = zip(*entries, strict=True)
    count = len(entries)
    return PushResults(incarnation, ids(*slices), ids(*numbers), [int(code)] * count, [version] * count)


def values(
    pull: int, slices: Sequence[int], version: int = 0, min_clock: int = 0, lr: float = 0.1, rate: float = 1.0
) -> PullReply:
    count = len(slices)
    return PullReply(FIRST_ID + pull, ids(*slices), [version] * count, [min_clock] * count, lr, rate)


def gap(*entries: tuple[int, int]) -> Gap:
    slices, numbers = zip(*entries, strict=True)
    return Gap(INCARNATION, ids(*slices), ids(*numbers))


def tick_ack(clock: int, late: bool = False) -> TickAck:
    return TickAck(INCARNATION, Clock(clock), late)
