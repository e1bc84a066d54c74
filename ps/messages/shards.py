"""Between the controller and shards: placement, commits, losses, learning rates."""

from __future__ import annotations

from ps.messages.fields import Array64, AtClock, Flag, Number, Real, Specs, Text, Worker
from ps.types import frozen
from ps.wire import message


@message(44)
@frozen
class Place:
    """Controller -> shard: a batch of parameters and where each of its slices lives. Answered by Placed."""

    batch: Number
    specs: Specs
    epoch: Number
    shard_E: Array64
    optimizer: Text = ""  # the script's, which takes the place of the run's


@message(45)
@frozen
class Placed:
    shard: Number
    epoch: Number


@message(47)
@frozen
class Committed:
    """Shard -> controller: all its slices have committed the rounds that end up to this clock."""

    shard: Number
    clock: Number


@message(48)
@frozen
class CommittedByAll:
    """Controller -> shard: every shard has committed the rounds up to this clock; versions from before may go."""

    clock: Number


@message(52)
@frozen
class Lost:
    """Controller -> shard: this worker is gone. wait: its place is kept for a new incarnation."""

    worker: Worker
    incarnation: Number
    wait: Flag


@message(61)
@frozen
class Rate:
    """Controller -> shard: the learning rate from a clock on. Answered by Confirmed."""

    order: Number
    lr: Real
    at_clock: AtClock


@message(62)
@frozen
class Rest:
    """Controller -> shard: the worker waits for others and pushes nothing meanwhile, or it goes on. Answered by
    Confirmed."""

    order: Number
    worker: Worker
    resting: Flag


@message(63)
@frozen
class Confirmed:
    """Shard -> controller: this order is carried out."""

    shard: Number
    order: Number


@message(75)
@frozen
class Led:
    """Controller -> workers and readers: another server leads this shard from now on."""

    shard: Number
    seat: Number  # see `ps.controller.core.replica_roles`
    place: Text = ""  # where it listens, between processes


@message(76)
@frozen
class Lead:
    """Controller -> follower: you lead this shard from now on. What comes under the same header is for its server."""

    shard: Number


@message(77)
@frozen
class Copied:
    """Leading server -> controller: the follower in this seat has all, and may lead; or it has lost something or has
    long been silent, and may not."""

    shard: Number
    seat: Number
    whole: Flag


@message(78)
@frozen
class Followed:
    """Controller -> leading server: the server in this seat may follow it, and no other one. 0: nobody does."""

    shard: Number
    seat: Number


@message(79)
@frozen
class Follow:
    """Follower -> leading server: it asks for all that there is. Answered by Fed, from position 1 on.

    stream: of which it has lost something; 0: it has seen none.
    """

    shard: Number
    seat: Number
    stream: Number


@message(80)
@frozen
class Fed:
    """Leading server -> follower: the next of its stream; what it is stands in the buffers (`ps.server.replication.stream`).

    stream: counts those that this server has begun.
    """

    stream: Number
    position: Number


@message(81)
@frozen
class Had:
    """Follower -> leading server: it has all up to here."""

    stream: Number
    position: Number


@message(73)
@frozen
class Cut:
    """Controller -> shard: each slice belongs to this checkpoint as it is once every worker has finished so many clocks
    on it. Answered by Written or Passed."""

    cut: Number
    number: Number
    clock_W: Array64


@message(74)
@frozen
class Passed:
    """Shard -> controller: the cut came too late, some slice is beyond it."""

    shard: Number
    cut: Number
