"""One peer's stream as the hub sees it: who is there, in what state, and what it may say."""

from __future__ import annotations

import asyncio
from typing import Any, Literal

from ps.control.handshake import Hello
from ps.control.outbox import Outbox
from ps.control.resend_buffer import Kept
from ps.messages import Enroll
from ps.types import PeerId, server_peer, worker_peer


class Line:
    """One stream. The hub owns its fields; the service writes what is in the outbox until it ends or is cut."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.name = PeerId(f"line:{number}")  # what answers to this very stream go to
        self.state: Literal["new", "waiting", "joined", "over"] = "new"
        self.hello: Hello | None = None
        self.shard = -1
        self.follows = False  # a server that does not lead its shard
        self.seat = 0  # see `ps.controller.core.replica_roles`
        self.heard_at = 0.0  # its last frame of any kind
        self.got = 0  # the number of the last message that has come from it
        self.kept = Kept()  # where this controller may come back: what the peer has not got, as far as it has said
        self.leaves_by = 0.0  # it was asked to end, and waits so long for another to take its place; 0: it was not
        self.is_away = False  # it belongs to the time before this process, and has not come back yet
        self.was_slow = False  # it was given up as silent, and has spoken since
        self.rank = -1  # once the controller has given it
        self.outbox = Outbox()
        self.why = "its connection ended"  # what its loss is put down to
        self.cut = asyncio.Event()  # do not wait for the peer any longer
        self.late: asyncio.TimerHandle | None = None

    def go_on(self, before: Line) -> None:
        """This stream is that of a peer which had another one."""
        self.number, self.name, self.state, self.hello = before.number, before.name, before.state, before.hello
        self.shard, self.follows, self.seat, self.rank = before.shard, before.follows, before.seat, before.rank
        self.got, self.kept, self.leaves_by = before.got, before.kept, before.leaves_by

    @property
    def role(self) -> str:
        """Empty before its Hello."""
        return self.hello.role if self.hello is not None else ""

    @property
    def machine(self) -> str:
        """Where it runs: peers that share memory have the same; empty before its Hello."""
        return self.hello.machine if self.hello is not None else ""

    @property
    def memory_available(self) -> int:
        """Bytes that were free there when it said Hello; 0: not known."""
        return self.hello.memory_available if self.hello is not None else 0

    def is_of_worker(self, rank: int) -> bool:
        """It is the stream of this worker, which has enrolled."""
        return self.role == "worker" and self.rank == rank >= 0

    @property
    def title(self) -> PeerId:
        """Who it is, for the status."""
        if self.rank >= 0:
            return worker_peer(self.rank)
        return server_peer(self.shard) if self.shard >= 0 else self.name

    def set_late(self, late: asyncio.TimerHandle | None) -> None:
        """Replaces its deadline."""
        if self.late is not None:
            self.late.cancel()
        self.late = late


def misplaced(line: Line, body: Any) -> str | None:
    """Why this message is not this peer's to say; None: it is."""
    shard = getattr(body, "shard", None)
    if shard is not None and shard != line.shard:
        return f"{type(body).__name__}.shard: expected {line.shard}, the sender's own, got {shard}"
    if isinstance(body, Enroll):
        if body.reader != (line.role == "reader") or line.role == "server":
            return f"Enroll.reader: expected {line.role == 'reader'} from a {line.role}, got {body.reader}"
        if line.rank >= 0:
            return f"Enroll: expected one for each connection, got another from worker {line.rank}; connect again"
    elif hasattr(body, "incarnation") and hasattr(body, "worker") and not line.is_of_worker(body.worker):
        sender = f"worker {line.rank}" if line.role == "worker" else f"a {line.role}"
        return f"{type(body).__name__}.worker: expected the sender, {sender}, got {body.worker}; enroll first"
    return None
