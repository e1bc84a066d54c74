"""Messages that make a checkpoint consistent when workers share no clock.

Each worker captures its state at a clock of its own and then *holds*: it sends the servers no further update until all
shards have captured their slices. `cut` is the id of the checkpoint attempt.
"""

from __future__ import annotations

from ps.messages.fields import ClockField, Flag, Number, RankField
from ps.types import frozen
from ps.wire import message


@message(90)
@frozen
class Holding:
    """Worker -> controller: a periodic report that the worker is blocked by its hold, or that it has given up.

    The reply is `HoldReleased` if the attempt is over, as after a controller restart.
    """

    worker: RankField
    incarnation: Number
    cut: Number
    has_expired: Flag


@message(91)
@frozen
class WorkerHeld:
    """Controller -> shard: quorum rounds must not wait for this worker once it has finished `clock` clocks."""

    cut: Number
    worker: RankField
    clock: ClockField


@message(92)
@frozen
class CutTaken:
    """Shard -> controller: all slices are captured, so further updates cannot reach this checkpoint."""

    shard: Number
    cut: Number


@message(93)
@frozen
class HoldReleased:
    """Controller -> workers and shards: the attempt has been captured or abandoned, so training continues."""

    cut: Number
