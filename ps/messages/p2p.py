"""Between workers: arrays in named mailboxes, factors of gradients; and what the controller says of who is there."""

from __future__ import annotations

from typing import Annotated

from ps.keyspace import NAME_BYTES_MAX
from ps.messages.fields import AtClock, Counts, Flag, Ids, Number, Text, Worker
from ps.types import frozen
from ps.wire import message
from ps.wire_fields import COUNT, text, tuple_of


@message(82)
@frozen
class Mail:
    """The array in the buffer behind it is number `place` of those that its sender puts in this box in this clock.
    Answered by MailHad."""

    worker: Worker
    incarnation: Number
    box: Annotated[str, text(NAME_BYTES_MAX)]
    clock: AtClock
    place: Number
    dtype: Annotated[str, text(16)]
    shape: Annotated[tuple[int, ...], tuple_of(COUNT, 64)]


@message(83)
@frozen
class MailHad:
    """It has arrived; taken: the script has it. over: of earlier clocks this worker needs nothing again, even if it is
    started anew."""

    worker: Worker
    incarnation: Number
    box: Annotated[str, text(NAME_BYTES_MAX)]
    clock: AtClock
    place: Number
    taken: Flag
    over: AtClock


@message(84)
@frozen
class Partner:
    """Controller -> worker: another one has begun to which it sends something. place: where that is dialled, between
    processes."""

    worker: Worker
    incarnation: Number
    place: Text


@message(85)
@frozen
class PartnerOver:
    """Controller -> worker: this one sends nothing more. clock: the one that it has not ended. lost: it was a part of
    the replica, so this one is to leave, too."""

    worker: Worker
    clock: AtClock
    why: Text
    lost: Flag


@message(86)
@frozen
class Missed:
    """Worker -> controller: it waits for mail. Answered by Waiting. by: from whom; -1: whoever is furthest behind."""

    worker: Worker
    incarnation: Number
    by: Worker


@message(87)
@frozen
class BlockedOnReceive:
    """Worker -> controller: sent instead of `Blocked`, with the same fields, by a worker stuck in `client.receive`.

    It is a separate type because controller state files store `Blocked`, whose layout therefore cannot change.
    """

    worker: Worker
    incarnation: Number
    by: Worker
    why: Text


@message(110)
@frozen
class Factored:
    """What its sender has pushed as factors, with the frames that servers get. Nobody answers: who lacks it asks a
    server for the values.

    seq_E, shared_K: as in Push.
    """

    worker: Worker
    incarnation: Number
    clock: AtClock
    slice_E: Ids
    seq_E: Counts
    shared_K: Counts
