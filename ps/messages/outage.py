"""Network outages: telling them from failures, and rejoining after them."""

from __future__ import annotations

from ps.messages.fields import Number, RankField
from ps.types import frozen
from ps.wire import message


@message(88)
@frozen
class ServerUnreachable:
    """Worker -> controller: a server that has answered before has been silent for `silent_ms` despite a request.

    It is repeated while the worker waits. The controller replies with `KeepWaiting` unless the server hangs.
    """

    worker: RankField
    incarnation: Number
    server: Number
    silent_ms: Number


@message(89)
@frozen
class KeepWaiting:
    """Controller -> worker: the server is probably running, so its silence is a network outage."""


@message(98)
@frozen
class Dropped:
    """Controller -> worker: the job continues without this unreachable worker, which may `Enroll` again."""

    incarnation: Number
