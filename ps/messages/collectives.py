"""Small collectives. Each is a barrier that carries one payload from every worker to every worker."""

from __future__ import annotations

from typing import Annotated

from ps.messages.fields import Flag, Number, RankField
from ps.types import frozen
from ps.wire import message
from ps.wire_fields import INT64, blob, tuple_of

PAYLOAD_BYTES_MAX = 8 << 20
WORKERS_MAX = 1 << 20


@message(129)
@frozen
class Collective:
    """Worker -> controller: like `Barrier`, with this worker's payload. The worker repeats it as a plain `Barrier`."""

    worker: RankField
    incarnation: Number
    number: Number
    has_ticked: Flag
    payload: Annotated[bytes, blob(PAYLOAD_BYTES_MAX)]


@message(130)
@frozen
class CollectiveDone:
    """Controller -> workers: like `BarrierOpen`, with the payloads. A rank that called `barrier` has an empty one."""

    number: Number
    ranks: Annotated[tuple[int, ...], tuple_of(INT64, WORKERS_MAX)]
    payloads: Annotated[tuple[bytes, ...], tuple_of(blob(PAYLOAD_BYTES_MAX), WORKERS_MAX)]
