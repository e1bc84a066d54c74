"""Of `client.minimise`: portions of the data to workers, vector operations to shards, and what comes back of both.

A point is a set of values at which workers compute; the controller counts them.
"""

from __future__ import annotations

from typing import Annotated

from ps.messages.fields import AtClock, Counts, Flag, Number, Real, Text, Worker
from ps.types import frozen
from ps.wire import message
from ps.wire_fields import REAL, listing, optional, tuple_of

MEMORY_MAX = 100  # pairs
VALUES, POINT, SUM = 0, 1, 2  # vectors that a shard has by itself: its values, the point, the gradients summed there


@message(100)
@frozen
class Seek:
    """Worker -> controller: it wants a part of the work. Answered by Portion or Found; asked again, by Waiting.

    clock: of the call. The fields from `examples` to `tolerance` are the same of all workers. rows: of a portion; 0:
    the controller chooses. shown: what the first row gives, nearly the same where all have the same data.
    """

    worker: Worker
    incarnation: Number
    clock: AtClock
    examples: Number
    rows: Number
    steps: Number
    memory: Number
    tolerance: Real
    shown: Real
    number: Number  # of the question, which grows
    waits: Flag  # it has nothing to compute


@message(101)
@frozen
class Portion:
    """Controller -> worker: the loss and the gradients of rows start to stop are wanted, at this point.

    steps, loss: where the call is; no loss before the first pass is over.
    """

    number: Number  # of the question
    point: Number
    portion: Number
    start: Number
    stop: Number
    steps: Number
    loss: Annotated[float | None, optional(REAL)]


@message(102)
@frozen
class Summed:
    """Worker -> controller: every shard has the gradients of this portion. loss: None where something is not finite,
    and then no shard has got any."""

    worker: Worker
    incarnation: Number
    point: Number
    portion: Number
    loss: Annotated[float | None, optional(REAL)]


@message(103)
@frozen
class Found:
    """Controller -> worker: the call is over, and this point the best that it has come to."""

    number: Number  # of the question
    point: Number
    steps: Number
    loss: Annotated[float | None, optional(REAL)]  # None: it was stopped before the first was known
    passes: Number
    why: Text


@frozen
class Term:
    """A vector times a factor, as a part of the vector `into`."""

    into: Number
    factor: Real
    of: Number


@message(104)
@frozen
class Combine:
    """Controller -> shard: makes vectors, one after the other, then gives dot products. Answered by Combined.

    terms: those of one vector stand together. point: the number of the new one; 0: it stays. portions: whose gradients
    come for it. ends: of all vectors only the point is needed from now on.
    """

    number: Number
    point: Number
    portions: Number
    terms: Annotated[tuple[Term, ...], listing(Term, 8 * MEMORY_MAX)]
    left_P: Counts
    right_P: Counts
    ends: Flag = False


@message(105)
@frozen
class Combined:
    """Shard -> controller: its part of the dot products."""

    shard: Number
    number: Number
    dots: Annotated[tuple[float, ...], tuple_of(REAL, 8 * MEMORY_MAX)]


@message(106)
@frozen
class WantPoint:
    """Worker -> shard. Answered by Point."""

    point: Number


@message(107)
@frozen
class Point:
    """Shard -> worker: its part of the point is in the buffer, in float32 or float64; without a buffer: it is over."""

    point: Number


@message(108)
@frozen
class Gradients:
    """Worker -> shard: the summed gradients of one portion are in the buffer, in the dtype of the point. Answered by
    Counted."""

    point: Number
    portion: Number


@message(109)
@frozen
class Counted:
    """Shard -> worker: it has this portion, from whomever. Controller -> worker: all of them have."""

    point: Number
    portion: Number
