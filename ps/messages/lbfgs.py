"""Messages of distributed L-BFGS (`client.minimize`): work items for workers and vector operations for servers.

A point is a set of parameter values at which workers evaluate the loss. The controller numbers the points.
"""

from __future__ import annotations

from typing import Annotated

from ps.messages.fields import ClockField, Counts, Flag, Number, RankField, Real, Text
from ps.types import frozen
from ps.wire import message
from ps.wire_fields import REAL, list_of, optional, tuple_of

MEMORY_MAX = 100  # maximum L-BFGS history size, in curvature pairs
VALUES, POINT, SUM = 0, 1, 2  # ids of a shard's built-in vectors: parameters, current point, gradient sum there


@message(100)
@frozen
class WorkRequest:
    """Worker -> controller: a request for the next L-BFGS work item.

    The reply is `WorkItem` or `MinimizeResult`, or `Waiting` if the request is repeated. All workers must agree on the
    fields from `examples` to `tolerance`.

    Attributes:
        clock: Clock at which `minimize` was called.
        rows: Rows per work item, or 0 to let the controller choose.
        fingerprint: A value computed from the first row. It is nearly equal on workers that have the same data.
    """

    worker: RankField
    incarnation: Number
    clock: ClockField
    examples: Number
    rows: Number
    steps: Number
    memory: Number
    tolerance: Real
    fingerprint: Real
    number: Number  # increasing request id
    waits: Flag  # the worker is idle


@message(101)
@frozen
class WorkItem:
    """Controller -> worker: an assignment to compute the loss and gradients of rows [start, stop) at a point.

    `steps` and `loss` report the solver's progress. `loss` is None until the first pass over the data is complete.
    """

    number: Number  # request id
    point: Number
    item: Number
    start: Number
    stop: Number
    steps: Number
    loss: Annotated[float | None, optional(REAL)]


@message(102)
@frozen
class WorkResult:
    """Worker -> controller: a work item is complete, and every shard has its gradients.

    If the loss or a gradient is not finite, `loss` is None and no gradients were sent.
    """

    worker: RankField
    incarnation: Number
    point: Number
    item: Number
    loss: Annotated[float | None, optional(REAL)]


@message(103)
@frozen
class MinimizeResult:
    """Controller -> worker: minimization has ended, and `point` is the best point found."""

    number: Number  # request id
    point: Number
    steps: Number
    loss: Annotated[float | None, optional(REAL)]  # None if stopped before the first loss was computed
    passes: Number
    reason: Text


@frozen
class Term:
    """One term of a linear combination: vector `source` times `factor`, summed into vector `into`."""

    into: Number
    factor: Real
    source: Number


@message(104)
@frozen
class CombineVectors:
    """Controller -> shard: compute linear combinations of vectors in order, then reply with `DotProducts`.

    Attributes:
        point: Number of the new point, or 0 if the point is unchanged.
        item_count: Number of work items that will send gradients for the new point.
        terms: Terms of the linear combinations, grouped by destination vector.
        left_P: With `right_P`, the ids of the vector pairs whose dot products to return.
        ends: Minimization is over, so every vector except the point can be freed.
    """

    number: Number
    point: Number
    item_count: Number
    terms: Annotated[tuple[Term, ...], list_of(Term, 8 * MEMORY_MAX)]
    left_P: Counts
    right_P: Counts
    ends: Flag = False


@message(105)
@frozen
class DotProducts:
    """Shard -> controller: this shard's contribution to the requested dot products."""

    shard: Number
    number: Number
    dots: Annotated[tuple[float, ...], tuple_of(REAL, 8 * MEMORY_MAX)]


@message(106)
@frozen
class PointRequest:
    """Worker -> shard: a request for the parameter values at an L-BFGS point. The reply is `PointReply`."""

    point: Number


@message(107)
@frozen
class PointReply:
    """Shard -> worker: the shard's values at a point, as float32 or float64. An obsolete point has no buffer."""

    point: Number


@message(108)
@frozen
class WorkGradients:
    """Worker -> shard: the summed gradients of one work item, in the point's dtype. The reply is `GradientsAck`."""

    point: Number
    item: Number


@message(109)
@frozen
class GradientsAck:
    """An acknowledgment that a work item's gradients have arrived from some worker.

    A shard sends it for itself; the controller sends it once all shards have the gradients.
    """

    point: Number
    item: Number
