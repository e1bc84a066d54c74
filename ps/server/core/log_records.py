"""What may happen to a shard, as records of its log: followers and recordings get them in this order."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from ps.messages import Counts, Flag, Ids, Number, Real, Text
from ps.types import frozen
from ps.wire_fields import COUNT, COUNTS_E, INT64, listing, tuple_of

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
    """One step on one slice. No contributions: the round was empty, only the version moves on.

    lr: schedule and 1/live in it, the slice's own scale not. number: steps of this slice, this one included.
    finished: workers whose clock on the slice becomes `clock` (gathering models). late: pushes refused by it.
    base: the version the one push of an arrival was computed on.
    """

    slice: Number
    version: Number  # that it makes
    lr: Real
    number: Number
    staleness: Annotated[int, INT64]
    base: Number
    contributions: Annotated[tuple[Contribution, ...], listing(Contribution, PUSHES_MAX)]
    finished: Annotated[tuple[int, ...], tuple_of(COUNT, PUSHES_MAX)] = ()
    clock: Number = 0
    late: Annotated[tuple[tuple[int, int], ...], tuple_of(tuple_of(COUNT, 2), PUSHES_MAX)] = ()  # (worker, seq)


@frozen
class Refused:
    """A push that came after its round was committed."""

    worker: Number
    slice: Number
    seq: Number
    version: Number


@frozen
class Finished:
    """A worker has finished clocks on slices (models that apply on arrival; gathering ones say it in the commit)."""

    worker: Number
    slices: Ids
    clock: Number


@frozen
class Joined:
    """A worker takes part from now on, under this incarnation; clock_S: its clock on each slice."""

    worker: Number
    incarnation: Number
    clock_S: Counts


@frozen
class Left:
    """A worker counts no longer; messages up to this incarnation are refused. done: it had finished its work."""

    worker: Number
    incarnation: Number
    done: Flag


@frozen
class Added:
    """Slices are new here: their ids, the versions they start with, each worker's clock on each."""

    ids: Ids
    version_E: Counts
    clock_WE: Annotated[tuple[list[int], ...], tuple_of(COUNTS_E, PUSHES_MAX)]


@frozen
class Adopted:
    """From the first slice on the script's own optimizer takes the place of the run's."""

    optimizer: Text


@frozen
class Initialised:
    """The slices have values (the payload travels beside the record)."""

    slices: Ids


@frozen
class Resumed:
    """The slices go on from a checkpoint (the payload travels beside the record): steps made of each, and pushes of
    clocks that a worker has not finished, as (worker, slice, clock)."""

    slices: Ids
    number_E: Counts
    ahead: Annotated[tuple[tuple[int, int, int], ...], tuple_of(tuple_of(COUNT, 3), PUSHES_MAX)] = ()


@frozen
class LrChanged:
    """From this clock on the learning rate is `lr`."""

    lr: Real
    at_clock: Number


@frozen
class Sent:
    """A worker was sent these slices: what delay compensation measures its next push against."""

    worker: Number
    slices: Ids


Record: TypeAlias = (
    Commit | Refused | Finished | Joined | Left | Adopted | Added | Initialised | Resumed | LrChanged | Sent
)
# Records that change nothing but numbers, which the ledger has changed: of interest to followers and files alone.
NUMBERS_ONLY = frozenset({Commit, Finished, Initialised, Joined, LrChanged, Refused})


@frozen
class Stays:
    """Pushes that are taken and not in the ledger yet, of a worker that cannot send them again: it left, was lost, or
    has started anew. Not in the log: only a new primary needs them, with their frames.

    pushes: slice, round or base, push. done_S: rounds that it has finished; clock: its own.
    """

    worker: int
    pushes: list[tuple[int, int, Contribution]]
    done_S: list[int]
    clock: int
