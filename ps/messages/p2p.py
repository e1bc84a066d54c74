"""Worker-to-worker messages (pipeline arrays and gradient factors) and the controller's peer notifications."""

from __future__ import annotations

from typing import Annotated

from ps.keyspace import NAME_BYTES_MAX
from ps.messages.fields import ClockField, Counts, Flag, Ids, Number, RankField, Text
from ps.types import frozen
from ps.wire import message
from ps.wire_fields import COUNT, text, tuple_of


@message(82)
@frozen
class P2PMessage:
    """An array sent to a named mailbox of another pipeline stage. The reply is `P2PAck`.

    `index` is the array's position among those that the sender has put in this mailbox during this clock.
    """

    worker: RankField
    incarnation: Number
    box: Annotated[str, text(NAME_BYTES_MAX)]
    clock: ClockField
    index: Number
    dtype: Annotated[str, text(16)]
    shape: Annotated[tuple[int, ...], tuple_of(COUNT, 64)]


@message(83)
@frozen
class P2PAck:
    """An acknowledgment that a p2p message has arrived.

    Attributes:
        taken: The receiver's script has consumed the array.
        closed_clock: The receiver will never need messages from before this clock again, even after a restart.
    """

    worker: RankField
    incarnation: Number
    box: Annotated[str, text(NAME_BYTES_MAX)]
    clock: ClockField
    index: Number
    taken: Flag
    closed_clock: ClockField


@message(84)
@frozen
class PeerStarted:
    """Controller -> worker: a peer worker has started. In a multi-process run, it listens at `address`."""

    worker: RankField
    incarnation: Number
    address: Text


@message(85)
@frozen
class PeerEnded:
    """Controller -> worker: a peer worker will send no more messages.

    Attributes:
        clock: The first clock that the peer did not finish.
        lost: The peer was a stage of the receiver's pipeline and has failed, so the receiver must leave too.
    """

    worker: RankField
    clock: ClockField
    reason: Text
    lost: Flag


@message(86)
@frozen
class PeerStatusRequest:
    """Worker -> controller: a request for the status of the pipeline stage that the worker is waiting for.

    `blocked_on` is that stage's rank, or -1 for the stage with the lowest clock. The reply is `Waiting`.
    """

    worker: RankField
    incarnation: Number
    blocked_on: RankField


@message(87)
@frozen
class BlockedOnReceive:
    """Worker -> controller: sent instead of `Blocked`, with the same fields, by a worker stuck in `client.receive`.

    It is a separate type because controller state files store `Blocked`, whose layout therefore cannot change.
    """

    worker: RankField
    incarnation: Number
    blocked_on: RankField
    reason: Text


@message(110)
@frozen
class PeerFactors:
    """Worker -> worker: a copy of the factored gradients that the sender pushed to the servers.

    There is no acknowledgment: a worker that misses the factors pulls the full values instead. `seq_E` and `shared_K`
    are as in `Push`.
    """

    worker: RankField
    incarnation: Number
    clock: ClockField
    slice_E: Ids
    seq_E: Counts
    shared_K: Counts
