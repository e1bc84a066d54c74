"""The record types of a shard's log. Followers and recordings receive the records in log order."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from ps.messages import Counts, Flag, Ids, Number, Real, Text
from ps.types import frozen
from ps.wire_fields import COUNT, COUNTS_E, INT64, list_of, tuple_of

PUSHES_MAX = 1 << 31  # in one commit


@frozen
class Contribution:
    """One push inside a commit."""

    worker: Number
    seq: Number
    weight: Real
    clock: Number


@frozen
class Commit:
    """One update of one slice. A commit without contributions is an empty round and only advances the version.

    Attributes:
        lr: The learning rate, including the schedule and the 1/workers factor but not the slice's `lr_scale`.
        number: Optimizer steps taken on the slice, including this one.
        base: For an asynchronous commit, the version on which its push was computed.
        finished: For a synchronous commit, the workers whose clock on the slice becomes `clock`.
        late: The pushes that missed this round and are refused.
    """

    slice: Number
    version: Number  # the version this commit produces
    lr: Real
    number: Number
    staleness: Annotated[int, INT64]
    base: Number
    contributions: Annotated[tuple[Contribution, ...], list_of(Contribution, PUSHES_MAX)]
    finished: Annotated[tuple[int, ...], tuple_of(COUNT, PUSHES_MAX)] = ()
    clock: Number = 0
    late: Annotated[tuple[tuple[int, int], ...], tuple_of(tuple_of(COUNT, 2), PUSHES_MAX)] = ()  # (worker, seq)


@frozen
class PushRefused:
    """A record of a push that was refused because its round was already committed."""

    worker: Number
    slice: Number
    seq: Number
    version: Number


@frozen
class ClockFinished:
    """A record that a worker finished a clock on some slices. Synchronous models use `Commit.finished` instead."""

    worker: Number
    slices: Ids
    clock: Number


@frozen
class WorkerJoined:
    """A record that a worker joined with this incarnation. `clock_S` is its clock on each slice."""

    worker: Number
    incarnation: Number
    clock_S: Counts


@frozen
class WorkerLeft:
    """A record that a worker finished (`done`) or was lost. Messages up to this incarnation are refused afterward."""

    worker: Number
    incarnation: Number
    done: Flag


@frozen
class SlicesAdded:
    """A record of slices added to the shard, with their initial versions and each worker's clock on them."""

    ids: Ids
    version_E: Counts
    clock_WE: Annotated[tuple[list[int], ...], tuple_of(COUNTS_E, PUSHES_MAX)]


@frozen
class OptimizerAdopted:
    """A record that the training script's optimizer replaces the configured one. It precedes the first slice."""

    optimizer: Text


@frozen
class SlicesInitialized:
    """A record that slices received their initial values, which accompany the record as payload."""

    slices: Ids


@frozen
class SlicesRestored:
    """A record that slices were restored from a checkpoint. Their state accompanies the record as payload.

    `number_E` counts each slice's optimizer steps. `ahead` lists applied pushes of unfinished clocks as (worker, slice,
    clock).
    """

    slices: Ids
    number_E: Counts
    ahead: Annotated[tuple[tuple[int, int, int], ...], tuple_of(tuple_of(COUNT, 3), PUSHES_MAX)] = ()


@frozen
class LrChanged:
    """A record that the learning rate is `lr` from `at_clock` on."""

    lr: Real
    at_clock: Number


@frozen
class SlicesSent:
    """A record that a worker was sent these slices. Delay compensation uses them as the base of its next push."""

    worker: Number
    slices: Ids


Record: TypeAlias = (
    Commit
    | PushRefused
    | ClockFinished
    | WorkerJoined
    | WorkerLeft
    | OptimizerAdopted
    | SlicesAdded
    | SlicesInitialized
    | SlicesRestored
    | LrChanged
    | SlicesSent
)
# Records that need no work from the runtime except forwarding to followers and recordings.
LEDGER_ONLY_RECORDS = frozenset({Commit, ClockFinished, SlicesInitialized, WorkerJoined, LrChanged, PushRefused})


@frozen
class PendingPushes:
    """A worker's admitted but uncommitted pushes, which it cannot resend if it has left, been lost or restarted.

    This is not a log record. The follower keeps it, with the frames, in case it is promoted.

    Attributes:
        pushes: Tuples of (slice, round or base version, push).
        done_S: The rounds that the worker has finished on each slice.
        clock: The worker's clock.
    """

    worker: int
    pushes: list[tuple[int, int, Contribution]]
    done_S: list[int]
    clock: int
