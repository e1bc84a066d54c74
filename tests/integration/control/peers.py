"""A real controller on loopback, with scripted peers that tests drive one message at a time."""

from __future__ import annotations

import queue
import time
from collections.abc import Callable
from types import TracebackType
from typing import Any, TypeVar

from ps import wire
from ps.config import RunConfig
from ps.control.controller_connection import ControlLink
from ps.control.handshake import Hello, LinkEnd, Role
from ps.controller.rpc.service import ControlServer
from ps.messages import Done, Enroll, EnrollReply, PlaceSlices, SlicesPlaced, Spec
from ps.transport.key import Key
from ps.types import WorkerId

WAIT_S = 60.0  # timeout only; replies normally take milliseconds

M = TypeVar("M")

SPEC = Spec("w", (3,), "float32", 1.0, None, None, None, False, 1 << 20)


class ScriptedPeer:
    """A control link that queues everything it receives."""

    def __init__(
        self, address: str, job: bytes, hello: Hello, timeout_s: float = WAIT_S, key: Key | None = None
    ) -> None:
        self.job = job
        self.inbox: queue.Queue[Any] = queue.Queue()
        self.ends: queue.Queue[LinkEnd] = queue.Queue()
        self.incarnation = 0
        self.link = ControlLink(address, hello, self._on_message, self._on_end, timeout_s, key)

    def _on_message(self, encoded: bytes) -> None:
        for body in wire.decode(encoded, self.job):
            self.inbox.put(body)

    def _on_end(self, end: LinkEnd) -> None:
        self.ends.put(end)

    def send(self, body: Any) -> None:
        self.link.send(wire.encode(self.job, body))

    def expect(self, kind: type[M]) -> M:
        """Return the next message, asserting that it has this type."""
        body = self.inbox.get(timeout=WAIT_S)
        assert isinstance(body, kind), body
        return body

    def wait_for_end(self) -> tuple[str, bool]:
        """Wait for the link to end and return `(reason, failed)`."""
        end = self.ends.get(timeout=WAIT_S)
        return end.reason, end.failed

    def enroll(self, rank: int = -1, nonce: int = 1) -> EnrollReply:
        self.send(Enroll(WorkerId(rank), False, nonce))
        enrolled = self.expect(EnrollReply)
        self.incarnation = enrolled.incarnation
        return enrolled


class ScriptedCluster:
    """A running controller and its scripted peers, all closed when the `with` block exits."""

    def __init__(
        self,
        servers: int = 1,
        workers: int = 1,
        hello_s: float = WAIT_S,
        hold: bool = False,
        key: Key | None = None,
        **options: Any,
    ) -> None:
        config = RunConfig(servers=servers, workers=workers, **options)
        self.server = ControlServer(config, hello_s=hello_s, hold=hold, key=key)
        self.key = key
        self.peers: list[ScriptedPeer] = []
        self.server.start()

    def join(self, role: Role, **hello: Any) -> ScriptedPeer:
        """Connect a peer with this role. Each server gets a distinct data address."""
        if role == "server":
            hello.setdefault("data_address", f"tcp://127.0.0.1:{1000 + len(self.peers)}")
        peer = ScriptedPeer(self.server.address, self.server.job, Hello(role, **hello), key=self.key)
        self.peers.append(peer)
        return peer

    def servers(self) -> list[ScriptedPeer]:
        return [self.join("server") for _ in self.server.status()["servers"]]

    def workers(self, count: int) -> list[ScriptedPeer]:
        """Connect and enroll workers, and return them in rank order."""
        joined = [self.join("worker") for _ in range(count)]
        for peer in joined:
            peer.enroll()
        return joined

    def wait_for_status(self, predicate: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        """Poll the status until it satisfies `predicate`, and return it."""
        deadline = time.monotonic() + WAIT_S
        while not predicate(status := self.server.status()):
            assert time.monotonic() < deadline, status
        return status

    def __enter__(self) -> ScriptedCluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for peer in self.peers:
            peer.link.close()
        self.server.close()


def confirm_placement(server: ScriptedPeer, shard: int) -> None:
    """Confirm the next placement, as a server does during registration."""
    server.send(SlicesPlaced(shard, server.expect(PlaceSlices).epoch))


def send_done(peer: ScriptedPeer, rank: int, error: str = "") -> None:
    peer.send(Done(WorkerId(rank), peer.incarnation, error))
