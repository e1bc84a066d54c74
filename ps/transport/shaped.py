"""Network emulation: a transport wrapper that delays messages according to a configured bandwidth and latency.

Each destination peer has a flow with its own priority queue. Flows take turns: each reserves both NICs for `TURN_S`
worth of bytes, and reserves again when those are transmitted. As a result, flows share a NIC about equally, as TCP
connections do; a small message waits for one turn of each other flow rather than for whole messages; and a NIC is never
reserved for bytes that are still queued behind others in their flow.

Once a message's last byte is transmitted and the latency has elapsed, it goes to the real transport, which adds its own
transfer time.
"""

from __future__ import annotations

import heapq
import threading
import time
from dataclasses import dataclass, field

from ps.errors import OutboxFull
from ps.metrics import Metrics
from ps.transport.base import Message, Transport, Unreachable
from ps.transport.batching_send_queue import Outbox
from ps.transport.emulated_nics import EmulatedNics
from ps.transport.priorities import Backlog
from ps.transport.zmq_framing import wire_bytes
from ps.types import PeerId

TURN_S = 0.005  # length of one reservation on the slower NIC
UNSENT_MAX = 1000  # queued messages per peer; matches the ZeroMQ transport's limit
RETRY_S = 0.005  # retry interval while the inner transport is full
FLUSH_S = 1.0  # how long `close` waits for queued messages


@dataclass(eq=False, slots=True)
class ShapedFlow:
    """The queue and transmission state of emulated traffic to one peer."""

    to: PeerId
    host: str
    turn_bytes: float
    delay_s: float
    waiting: Backlog = field(default_factory=Backlog)
    transmitting: tuple[Message, float] | None = None  # the message in transmission and its unreserved bytes
    is_idle: bool = True
    held: int = 0  # messages not yet passed to the inner transport
    held_bytes: int = 0


class FlowScheduler:
    """Event queue that computes message arrival times. The caller supplies the time and polls again at `next_due`."""

    def __init__(self, nics: EmulatedNics, host: str) -> None:
        self._nics, self._host = nics, host
        # a message's arrival, or None for the flow's next turn
        self._events: list[tuple[float, int, ShapedFlow, Message | None]] = []
        self._order = 0

    @property
    def next_due(self) -> float:
        """The time of the next event, or infinity if all flows are idle."""
        return self._events[0][0] if self._events else float("inf")

    def new_flow(self, to: PeerId, host: str) -> ShapedFlow:
        """Create a flow to peer `to` on the emulated host `host`."""
        turn_bytes = TURN_S * self._nics.rate(self._host, host)
        return ShapedFlow(to, host, turn_bytes, self._nics.delay_s(self._host, host))

    def put(self, flow: ShapedFlow, message: Message, now: float) -> None:
        """Queue a message on a flow, and start the flow if it is idle."""
        flow.waiting.put(message)
        if flow.is_idle:
            flow.is_idle = False
            self._schedule(now, flow, None)

    def pop_arrived(self, now: float) -> list[tuple[PeerId, Message]]:
        """Process the events due by `now` and return the (destination, message) pairs that have arrived, in order."""
        arrived = []
        while self._events and self._events[0][0] <= now:
            due, _, flow, message = heapq.heappop(self._events)
            if message is None:
                self._take_turn(flow, due)
            else:
                arrived.append((flow.to, message))
        return arrived

    def discard_all(self) -> None:
        """Release all messages that have not arrived."""
        events, self._events = self._events, []
        for _, _, flow, message in events:
            current = [] if flow.transmitting is None else [flow.transmitting[0]]
            for dropped in [message] if message is not None else [*current, *flow.waiting]:
                dropped.release()

    def _take_turn(self, flow: ShapedFlow, ready: float) -> None:
        """Reserve the NICs for a flow's next turn.

        `ready` is the turn's scheduled time rather than the current time, so polling late costs no bandwidth.
        """
        if flow.transmitting is None:
            if not flow.waiting:
                flow.is_idle = True
                return
            message = flow.waiting.pop()
            flow.transmitting = message, wire_bytes(message)
        message, remaining = flow.transmitting
        nbytes = min(remaining, flow.turn_bytes)
        finish_time = self._nics.reserve(self._host, flow.host, nbytes, ready)
        if nbytes < remaining:
            flow.transmitting = message, remaining - nbytes
        else:
            flow.transmitting = None
            self._schedule(finish_time + flow.delay_s, flow, message)
        self._schedule(finish_time, flow, None)

    def _schedule(self, due: float, flow: ShapedFlow, message: Message | None) -> None:
        self._order += 1
        heapq.heappush(self._events, (due, self._order, flow, message))


class ShapedTransport:
    """Transport wrapper whose background thread delays messages to peers on other emulated hosts.

    Like a real transport on a slow link, it queues at most `queued_bytes_max` bytes and `UNSENT_MAX` messages per peer.
    """

    def __init__(self, inner: Transport, nics: EmulatedNics, host: str, queued_bytes_max: int) -> None:
        self._inner, self._nics, self._host = inner, nics, host
        self._queued_bytes_max = queued_bytes_max
        self._scheduler = FlowScheduler(nics, host)
        self._flows: dict[PeerId, ShapedFlow] = {}
        self._delivery_errors: dict[PeerId, Unreachable] = {}  # delivery failures, raised by the next send to that peer
        self._outbox = Outbox(self._forward, Metrics(), b"")  # retries while `inner` is full; its metrics are discarded
        self._changed = threading.Condition()  # guards everything except the outbox, which the thread owns
        self._close_deadline = float("inf")
        self._thread_error: Exception | None = None  # the error that stopped the thread, raised by all later sends
        self._thread: threading.Thread | None = None

    @property
    def address(self) -> PeerId:
        return self._inner.address

    def send_nowait(self, to: PeerId, message: Message) -> None:
        """Queue a message for delayed delivery. A delivery failure is raised by a later send to the same peer."""
        host = self._nics.host_of(to)
        if host is None or host == self._host:
            self._inner.send_nowait(to, message)
            return
        nbytes = message.nbytes
        with self._changed:
            if self._close_deadline < float("inf"):
                raise Unreachable(f"{self.address} cannot send because its transport is closed.")
            if self._thread_error is not None:
                raise self._thread_error
            if (failure := self._delivery_errors.pop(to, None)) is not None:
                raise failure
            flow = self._flows.get(to)
            if flow is None:
                flow = self._flows[to] = self._scheduler.new_flow(to, host)
            if flow.held >= UNSENT_MAX or (flow.held and flow.held_bytes + nbytes > self._queued_bytes_max):
                raise OutboxFull(
                    f"Send queue to {to} is full (limit: {UNSENT_MAX} messages, {self._queued_bytes_max} bytes): "
                    f"cannot add {nbytes} bytes to {flow.held} messages of {flow.held_bytes} bytes. Retry later."
                )
            flow.held += 1
            flow.held_bytes += nbytes
            previous_due = self._scheduler.next_due
            self._scheduler.put(flow, message, time.monotonic())
            if self._scheduler.next_due < previous_due:
                self._changed.notify()
            if self._thread is None:
                self._thread = threading.Thread(target=self._delivery_loop, name="ps links", daemon=True)
                self._thread.start()

    def recv(self, timeout: float) -> tuple[PeerId, Message] | None:
        return self._inner.recv(timeout)

    def close(self) -> None:
        """Wait up to `FLUSH_S` for queued messages, then close the inner transport."""
        with self._changed:
            if self._close_deadline < float("inf"):
                return
            self._close_deadline = time.monotonic() + FLUSH_S
            self._changed.notify()
        if self._thread is not None:
            self._thread.join(2 * FLUSH_S)
        self._inner.close()
        self._outbox.retry()  # sending to the closed transport releases the messages
        self._scheduler.discard_all()
        self._nics.close()

    # ---- delivery thread ----

    def _delivery_loop(self) -> None:
        try:
            while (arrived := self._wait()) is not None:
                self._outbox.retry()
                for to, message in arrived:
                    self._outbox.send_encoded(to, message)
        except Exception as error:  # without shaping, `inner` would have raised this in the sender
            with self._changed:
                self._thread_error = error

    def _wait(self) -> list[tuple[PeerId, Message]] | None:
        """Block until messages are due and return them. Return [] to retry the outbox, or None on shutdown."""
        with self._changed:
            while (now := time.monotonic()) < self._close_deadline:
                if arrived := self._scheduler.pop_arrived(now):
                    return arrived
                if (
                    self._close_deadline < float("inf")
                    and self._scheduler.next_due == float("inf")
                    and not self._outbox
                ):
                    return None
                until = min(self._scheduler.next_due, self._close_deadline)
                if self._outbox:
                    self._changed.wait(min(until - now, RETRY_S))
                    return []
                self._changed.wait(until - now if until < float("inf") else None)
        return None

    def _forward(self, to: PeerId, message: Message) -> None:
        nbytes = message.nbytes
        failure: Unreachable | None = None
        try:
            self._inner.send_nowait(to, message)
        except Unreachable as error:
            failure = error
        with self._changed:
            flow = self._flows[to]
            flow.held -= 1
            flow.held_bytes -= nbytes
            if failure is None:
                self._delivery_errors.pop(to, None)
            else:
                self._delivery_errors[to] = failure
        if failure is not None:
            raise failure
