"""Control messages for servers: slice placement, commits, worker failures, replication and checkpoints."""

from __future__ import annotations

from ps.messages.fields import Array64, ClockField, Flag, Number, RankField, Real, Specs, Text
from ps.types import frozen
from ps.wire import message


@message(44)
@frozen
class PlaceSlices:
    """Controller -> shard: newly registered parameters and the shard of each slice. The reply is `SlicesPlaced`."""

    batch: Number  # registration number
    specs: Specs
    epoch: Number  # version of the placement map
    shard_E: Array64
    optimizer: Text = ""  # optimizer requested by the script; replaces the run's optimizer


@message(45)
@frozen
class SlicesPlaced:
    """Shard -> controller: an acknowledgment of `PlaceSlices`."""

    shard: Number
    epoch: Number


@message(47)
@frozen
class Committed:
    """Shard -> controller: every slice of the shard has committed all rounds up to this clock."""

    shard: Number
    clock: Number


@message(48)
@frozen
class CommittedByAll:
    """Controller -> shard: every shard has committed all rounds up to this clock, so older versions can be freed."""

    clock: Number


@message(52)
@frozen
class WorkerLost:
    """Controller -> shard: a worker has failed.

    Attributes:
        wait: Its rank is reserved for a restart.
        report_cursors: The worker had a dataset open. The reply is `LastCursors`.
    """

    worker: RankField
    incarnation: Number
    wait: Flag
    report_cursors: Flag = False


@message(61)
@frozen
class LrChange:
    """Controller -> shard: use this learning rate from `at_clock` onward. The reply is `CommandAck`."""

    order: Number  # command number
    lr: Real
    at_clock: ClockField


@message(94)
@frozen
class OptimizerChange:
    """Controller -> shard: a resumed script requests another optimizer than the saved one. The reply is `CommandAck`.

    It precedes all pushes. If the new optimizer has other state arrays, they start at zero.
    """

    order: Number  # command number
    optimizer: Text


@message(62)
@frozen
class WorkerIdle:
    """Controller -> shard: a worker has paused pushing to wait for others, or has resumed.

    The reply is `CommandAck`.
    """

    order: Number  # command number
    worker: RankField
    is_idle: Flag


@message(63)
@frozen
class CommandAck:
    """Shard -> controller: the command numbered `order` has been executed."""

    shard: Number
    order: Number


@message(75)
@frozen
class PrimaryChanged:
    """Controller -> workers and readers: a shard has a new primary server."""

    shard: Number
    replica_id: Number  # see `ps.controller.core.replica_roles`
    address: Text = ""  # the new primary's address in a multi-process run


@message(76)
@frozen
class Promote:
    """Controller -> follower: become the shard's primary. Later messages in the same header go to the new primary."""

    shard: Number


@message(77)
@frozen
class FollowerStatus:
    """Primary -> controller: whether the follower with this `replica_id` is eligible for failover.

    `in_sync` is false if the follower has missed data or has been unresponsive for too long.
    """

    shard: Number
    replica_id: Number
    in_sync: Flag


@message(78)
@frozen
class AssignFollower:
    """Controller -> primary: accept only the follower with this `replica_id`, or none if it is 0."""

    shard: Number
    replica_id: Number


@message(79)
@frozen
class SyncRequest:
    """Follower -> primary: a request for the shard's full state, sent as `ReplicationEntry` messages from position 1.

    Attributes:
        stream: The replication stream in which the follower missed an entry, or 0 for the initial sync.
    """

    shard: Number
    replica_id: Number
    stream: Number


@message(80)
@frozen
class ReplicationEntry:
    """Primary -> follower: the next entry of the replication stream.

    The buffers hold its content; see `ps.server.replication.stream`. `stream` numbers the streams that this primary has
    started.
    """

    stream: Number
    position: Number


@message(81)
@frozen
class ReplicationAck:
    """Follower -> primary: all replication entries up to `position` have arrived."""

    stream: Number
    position: Number


@message(73)
@frozen
class CheckpointCut:
    """Controller -> shard: checkpoint each slice once every worker has reached its clock in `clock_W` on that slice.

    Without a common clock, an entry of 0 marks a worker that is not part of the checkpoint. The reply is
    `CheckpointFileWritten` or `CutMissed`. For an empty `clock_W`, see `ps.messages.final_checkpoint`.
    """

    cut: Number  # id of this checkpoint attempt
    number: Number  # checkpoint number
    clock_W: Array64


@message(74)
@frozen
class CutMissed:
    """Shard -> controller: a checkpoint request came too late, because a slice had passed the requested clock."""

    shard: Number
    cut: Number
