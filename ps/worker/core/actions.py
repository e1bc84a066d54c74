"""The actions that a worker session returns to its event loop, and its records of in-flight pushes and pulls."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

from ps.messages import PushStatus, Waiting
from ps.types import Clock, PeerId, frozen


@frozen
class SendToShard:
    """An action that sends a message, attaching the frames of push `push` or, if `init` is set, initial values."""

    to: PeerId
    body: Any
    push: int = -1
    init: bool = False
    is_query: bool = False  # asks about earlier messages, so it must not overtake them


@frozen
class Deliver:
    """An action that copies the values in the message being handled to the destination of a pull."""

    pull: int


@frozen
class PushSettled:
    """An action that reports the final results of a push as (status, version) per slice.

    The frames of those slices can be released. A LATE frame must first be returned to the error-feedback residual.
    """

    push: int
    final: dict[int, tuple[PushStatus, int]]


Action: TypeAlias = SendToShard | Deliver | PushSettled


class FrameSize(NamedTuple):
    """The wire size of a slice's frame when it is not a dense gradient, such as factors or table rows."""

    nbytes: int
    group: int  # slices in one group share a buffer, so each shard receives them in one message


@dataclass(slots=True)
class PushEntry:
    """A push that still lacks a final result for at least one slice."""

    id: int
    clock: Clock
    series: int  # pushes of one series cover disjoint slices and may be reordered; see `send_priority`
    weight: float
    open: dict[int, tuple[int, int]]  # slice -> (sequence number, base version), until its result is final
    ids_by_shard: dict[int, list[int]]  # shard -> the slices of this push that it owns
    gathered: set[int] = field(default_factory=set)  # open slices that the server has received but not committed
    frame_sizes: Mapping[int, FrameSize] = field(default_factory=dict)  # sizes of the frames that are not dense
    skipped: Sequence[int] = ()  # slices skipped because an earlier incarnation pushed them in this clock
    lost: frozenset[int] = frozenset()  # slices whose frames must be sent again


@dataclass(slots=True)
class PullEntry:
    """A pull that at least one shard has not fully answered."""

    id: int
    clock: Clock
    missing: dict[int, tuple[list[int], list[int]]]  # shard -> (slice ids, last own push that each must include)
    slice_ids: Sequence[int] = ()  # the slices whose values are wanted
    attempts: dict[int, int] = field(default_factory=dict)  # shard -> times that the request was resent
    lost: frozenset[int] = frozenset()  # shards to which the request must be sent again
    status: Waiting | None = None  # the latest reason that a shard gave for the delay
    version_only: frozenset[int] = frozenset()  # slices whose values are not wanted
    superseded: frozenset[int] = frozenset()  # slices whose version comes with the values of a later pull


@dataclass(slots=True, weakref_slot=True, eq=False)
class PushHandle:
    """A handle that collects the final (status, version) of each slice of a sent push, while a future references it."""

    push: int
    final: dict[int, tuple[PushStatus, int]] = field(default_factory=dict)
