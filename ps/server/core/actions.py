"""Actions that the shard state machine returns and its runtime performs in order.

Log records are actions too: followers receive them in the same order.
"""

from __future__ import annotations

from typing import Any, TypeAlias

from ps.server.core.log_records import Commit, PendingPushes, Record
from ps.types import PeerId, frozen


@frozen
class ShardSend:
    """An action that sends a message without payload."""

    to: PeerId
    body: Any


@frozen
class SendAfterReplies:
    """An action that sends a message without payload behind all pull replies that are queued for the same peer."""

    to: PeerId
    body: Any


@frozen
class RetainFrames:
    """An action that retains frames of the current push until they are committed or released.

    Frames are keyed by (worker, slice, sequence number).
    """

    worker: int
    position_E: list[int]  # positions in the message
    slice_E: list[int]
    seq_E: list[int]


@frozen
class ReleaseFrames:
    """An action that releases retained push frames, identified by (worker, slice, sequence number)."""

    keys: list[tuple[int, int, int]]


@frozen
class ReleaseUnfinished:
    """An action that frees a worker's pushes to each slice whose sequence numbers exceed its entry in `kept_S`."""

    worker: int
    kept_S: list[int]


@frozen
class ApplyCommits:
    """An action that applies commits to the parameters. The runtime calls `Shard.on_applied` when it is done."""

    commits: list[Commit]


@frozen
class AnswerPull:
    """An action that answers a pull with exact versions of slices, either current or retained.

    `slices` are local indices. `clock` is the requesting worker's clock and `view_version_E` the view versions it
    holds. A clock of -1 denotes a read-only client, which gets uncompressed values.
    """

    to: PeerId
    id: int
    clock: int
    slices: list[int]
    view_version_E: list[int]
    version_E: list[int]
    min_clock_E: list[int]
    lr: float
    lr_multiplier: float


@frozen
class StoreInitialValues:
    """An action that stores the current message's buffers, at the given positions, as initial slice values."""

    position_E: list[int]
    slice_E: list[int]


@frozen
class ReplicatePending:
    """An action that sends a worker's uncommitted pushes and their frames to the follower."""

    pending: PendingPushes


@frozen
class PruneVersions:
    """An action that frees each slice's versions older than its entry in `version_S`, which no worker needs."""

    version_S: list[int]


@frozen
class CaptureSlices:
    """An action that adds the current state of slices to a checkpoint. `is_last` marks the shard's final slices."""

    cut: int
    number: int
    slices: list[int]
    is_last: bool
    ticks_W: tuple[int, ...] = ()  # under quorum, each worker's clock, because the ledger counts rounds instead


@frozen
class ReportPullWait:
    """An action that reports how long a pull by `worker` was blocked, and which worker (`waited_for`) unblocked it."""

    worker: int
    waited_for: int
    seconds: float


Action: TypeAlias = (
    ShardSend
    | SendAfterReplies
    | RetainFrames
    | ReleaseFrames
    | ReleaseUnfinished
    | ReplicatePending
    | ApplyCommits
    | AnswerPull
    | StoreInitialValues
    | PruneVersions
    | CaptureSlices
    | ReportPullWait
    | Record
)
