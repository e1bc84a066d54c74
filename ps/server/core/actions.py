"""What a shard tells its runtime to do, in order. Records among it are in its log: followers get them in this order."""

from __future__ import annotations

from typing import Any, TypeAlias

from ps.server.core.log_records import Commit, Record, Stays
from ps.types import PeerId, frozen


@frozen
class Send:
    """A message without payload."""

    to: PeerId
    body: Any


@frozen
class Keep:
    """Keep these frames of the push in hand, by (worker, slice, number), until their commit or Drop."""

    worker: int
    place_E: list[int]  # positions in the message
    slice_E: list[int]
    seq_E: list[int]


@frozen
class Drop:
    """Let go of kept frames, by (worker, slice, number)."""

    keys: list[tuple[int, int, int]]


@frozen
class DropUnfinished:
    """Let go of the worker's kept frames numbered above these, per slice."""

    worker: int
    kept_S: list[int]


@frozen
class Apply:
    """Compute these commits; the runtime reports `on_applied(commits)` when they are in the values."""

    commits: list[Commit]


@frozen
class Answer:
    """Send values: slices by local index, each at exactly this version (the current one or one that is kept).

    A worker at `clock` holds views with these marks; clock -1: a reader, which takes plain values.
    """

    to: PeerId
    id: int
    clock: int
    slices: list[int]
    mark_E: list[int]
    version_E: list[int]
    min_clock_E: list[int]
    lr: float
    rate: float


@frozen
class Store:
    """The message in hand brings the initial values of these slices, at these positions."""

    place_E: list[int]
    slice_E: list[int]


@frozen
class Entrust:
    """Followers get these pushes with their frames."""

    stays: Stays


@frozen
class Forget:
    """Versions below these, of all slices here, are asked for by nobody any more."""

    version_S: list[int]


@frozen
class Take:
    """These slices, as they are now, belong to this checkpoint. is_last: there are no more of this shard."""

    cut: int
    number: int
    slices: list[int]
    is_last: bool


@frozen
class Waited:
    """A pull of `worker` was parked for so long, until `waited_for` opened it."""

    worker: int
    waited_for: int
    seconds: float


Action: TypeAlias = (
    Send | Keep | Drop | DropUnfinished | Entrust | Apply | Answer | Store | Forget | Take | Waited | Record
)
