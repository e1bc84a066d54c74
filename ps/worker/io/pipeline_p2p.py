"""Reliable point-to-point transfer of arrays between the stages of a pipeline.

A message is identified by its mailbox, the sender's clock and its index within that clock. A restarted worker can
therefore repeat a clock: receivers discard its duplicates, and senders retain their messages until the servers have
acknowledged the receiver's tick for that clock.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np

from ps.buffer_pool import Buffer
from ps.errors import FrameError
from ps.keyspace import numpy_dtype
from ps.messages import P2PAck, P2PMessage, PeerEnded, PeerStarted, PeerStatusRequest
from ps.types import CONTROLLER, Array, Clock, PeerId, WorkerId, worker_peer
from ps.worker.core.retransmit import RetransmitTimers
from ps.worker.io.event_loop import EventLoop
from ps.worker.io.feature_hooks import FeatureHooks

log = logging.getLogger("ps")

IMMEDIATE_ACK_BYTES = 64 << 10  # arrays of at least this size are acknowledged immediately, to avoid retransmission
UNCONSUMED_BYTES_MAX = 1 << 30  # limit on unconsumed bytes per receiver; a single array may exceed it
FLOATS = "float16", "bfloat16", "float32", "float64", "complex64", "complex128"
DTYPES = frozenset({"bool", *FLOATS, *(f"{kind}{bits}" for kind in ("int", "uint") for bits in (8, 16, 32, 64))})
Key: TypeAlias = tuple[str, int, int]  # (mailbox, clock, index)


@dataclass(eq=False, slots=True)
class OutgoingMessage:
    """A sent p2p message that is retained for retransmission."""

    body: P2PMessage
    data: Buffer
    has_arrived: bool = False
    is_consumed: bool = False


class Mailboxes:
    """A worker's incoming and outgoing p2p messages, with acknowledgment and retransmission."""

    def __init__(self, worker: EventLoop) -> None:
        self._worker, self._clock = worker, worker.session.clock
        self._retains = worker.config.keep_versions  # failed workers restart and repeat their clock
        self.incarnations: dict[int, int] = {}  # rank -> incarnation
        self.ended_peers: dict[int, PeerEnded] = {}  # peers that have ended, by rank
        self.is_broken = False  # a stage of this pipeline has failed permanently
        self.sender_of: dict[str, int] = {}  # mailbox -> rank
        self.unconsumed_bytes: Counter[int] = Counter()  # rank -> bytes sent that its script has not consumed
        self._sent: dict[int, dict[Key, OutgoingMessage]] = {}  # by rank
        self._inbox: dict[Key, Array] = {}
        self._unacked: set[Key] = set()  # received but not yet acknowledged
        self._send_counts: Counter[tuple[int, str]] = Counter()  # messages sent in this clock, by (receiver, mailbox)
        self._consumed: Counter[str] = Counter()  # messages consumed in this clock, by mailbox
        self._consumed_before: Counter[str] | None = None  # the same for the previous clock, if there was one
        self._resends = RetransmitTimers(worker.config.resend_s)
        self._is_finished = False  # this worker will never need a message again
        worker.features.enable(
            FeatureHooks(
                from_controller={PeerStarted: self._on_peer_started, PeerEnded: self._on_peer_ended},
                from_workers={P2PMessage: self._on_message, P2PAck: self._on_message},
                timer=self,
                before_wait=self._send_acks,
            )
        )

    # ---- the script -------------------------------------------------------------------------------------------------

    def put(self, to: int, box: str, array: Array) -> None:
        """Send a copy of `array` to a mailbox of the worker with rank `to`."""
        worker = self._worker
        self._sync_clock()
        index = self._send_counts[to, box]
        self._send_counts[to, box] += 1
        sender = WorkerId(worker.rank), worker.incarnation
        body = P2PMessage(*sender, box, self._clock, index, array.dtype.name, array.shape)
        outgoing = OutgoingMessage(body, worker.arrays.pool.copy(array.reshape(-1)))
        self._sent.setdefault(to, {})[box, self._clock, index] = outgoing
        self.unconsumed_bytes[to] += outgoing.data.array.nbytes
        if to in self.incarnations:  # otherwise it is sent when that worker starts
            self._send(to, outgoing)

    def has_next(self, box: str) -> bool:
        """Return whether the mailbox's next array has arrived."""
        self._sync_clock()
        return (box, self._clock, self._consumed[box]) in self._inbox

    @property
    def unread(self) -> list[str]:
        """The mailboxes that hold unconsumed arrays for the current clock."""
        return sorted({box for box, clock, _ in self._inbox if clock == self._clock})

    def is_closed(self, box: str) -> bool:
        """Return whether the mailbox can get no more arrays, because its sender ended or this clock cannot finish."""
        sender, others = self.sender_of.get(box, -1), self._worker.config.parts - 1
        if self.is_broken or sender in self.ended_peers or (sender < 0 and len(self.ended_peers) == others):
            return True
        # When the job stops, one stage may exit at a clock that others have started. They must not deadlock on it.
        return self._worker.stopped is not None and any(body.clock <= self._clock for body in self.ended_peers.values())

    def take(self, box: str) -> Array:
        """Remove and return the mailbox's next array, and acknowledge it as consumed."""
        key = box, self._clock, self._consumed[box]
        self._consumed[box] += 1
        self._unacked.discard(key)
        self._send_ack(self.sender_of[box], key, taken=True)
        return self._inbox.pop(key)

    @property
    def needs_acks_before_tick(self) -> bool:
        """Whether messages sent in this clock must be acknowledged before the worker ticks.

        Once the servers have the tick, a restarted worker would not send those messages again.
        """
        if not (self._retains and self._send_counts):
            return False
        self._sync_clock()
        return bool(self._send_counts)

    def unacked_peer(self) -> int:
        """Return the rank of a live peer that has not acknowledged all its messages, or -1 if there is none."""
        sent = (
            (to, outgoing)
            for to, retained in self._sent.items()
            if to not in self.ended_peers
            for outgoing in retained.values()
        )
        return next((to for to, outgoing in sent if not outgoing.has_arrived), -1)

    def end(self) -> None:
        """Tell all senders that this worker has finished, so that they can discard the messages retained for it."""
        self._is_finished = True
        for rank in sorted(set(self.sender_of.values())):
            self._send_ack(rank, ("", self._clock, 0), taken=False)

    def dependent_peer(self) -> int:
        """Return the rank of a peer that would need retained messages if it restarted, or -1 if there is none."""
        return next(
            (to for to, sent in self._sent.items() if self._retains and sent and to not in self.ended_peers), -1
        )

    def poll_peer(self, rank: int) -> None:
        """Resend the smallest retained message to a peer, whose acknowledgment reports its progress."""
        self._send(rank, min(self._sent[rank].values(), key=lambda outgoing: outgoing.data.array.nbytes))

    def request_status(self, blocked_on: int) -> None:
        """Ask the controller for the status of rank `blocked_on`, or of the slowest stage if it is -1."""
        worker = self._worker
        worker.post(CONTROLLER, PeerStatusRequest(WorkerId(worker.rank), worker.incarnation, WorkerId(blocked_on)))

    def _sync_clock(self) -> None:
        """Advance to the session's clock, and discard unconsumed messages of earlier clocks."""
        if (clock := self._worker.session.clock) == self._clock:
            return
        self._consumed_before = self._consumed if self._worker.has_ticked and clock == self._clock + 1 else None
        self._clock, self._send_counts, self._consumed = clock, Counter(), Counter()
        for key in [key for key in self._inbox if key[1] < clock]:
            if self._worker.has_ticked:  # otherwise an earlier incarnation consumed it
                self._warn_unconsumed(*key)
            del self._inbox[key]
            self._unacked.discard(key)
            self._send_ack(self.sender_of[key[0]], key, taken=True)  # let the sender release it

    def _warn_unconsumed(self, box: str, clock: int, index: int) -> None:
        log.warning(
            "Worker %d discarded an unread array in mailbox %r (clock %d, index %d). Call receive() for every array "
            "before tick().", self._worker.rank, box, clock, index,
        )  # fmt: skip

    # ---- the other workers ------------------------------------------------------------------------------------------

    def _on_peer_started(self, sender: PeerId, body: PeerStarted, buffers: Sequence[Array]) -> None:
        """Connect to a stage that has started or restarted, and send it the messages retained for it."""
        rank = int(body.worker)
        self._worker.driver.set_worker_address(rank, body.address)
        self.ended_peers.pop(rank, None)
        self._update_incarnation(rank, body.incarnation)

    def _on_peer_ended(self, sender: PeerId, body: PeerEnded, buffers: Sequence[Array]) -> None:
        self.ended_peers[int(body.worker)] = body
        self.is_broken |= body.lost
        self._worker.is_leaving |= body.lost

    def _update_incarnation(self, rank: int, incarnation: int) -> bool:
        """Record a peer's incarnation, and resend its messages if it is new.

        Return False for an outdated incarnation.
        """
        known = self.incarnations.get(rank, 0)
        if incarnation > known:
            self.incarnations[rank] = incarnation
            for outgoing in self._sent.get(rank, {}).values():
                if outgoing.is_consumed:
                    self.unconsumed_bytes[rank] += outgoing.data.array.nbytes
                outgoing.has_arrived = outgoing.is_consumed = False
                self._send(rank, outgoing)
        return incarnation >= known

    def _on_message(self, sender: PeerId, body: P2PMessage | P2PAck, buffers: Sequence[Array]) -> None:
        if not self._update_incarnation(int(body.worker), body.incarnation):
            return
        if isinstance(body, P2PMessage):
            try:
                self._receive(body, buffers)
            except FrameError as error:
                self._worker.reject(sender, error)
        else:
            self._on_ack(body)

    def _receive(self, message: P2PMessage, buffers: Sequence[Array]) -> None:
        self._sync_clock()
        rank, key = int(message.worker), (message.box, int(message.clock), message.index)
        known = self.sender_of.setdefault(message.box, rank)
        if known != rank:
            raise FrameError(
                f"mailbox {message.box!r}: Workers {known} and {rank} both send to this mailbox. "
                "Use a separate mailbox name for each sender."
            )
        taken = message.clock < self._clock or (
            message.clock == self._clock and message.index < self._consumed[message.box]
        )
        if not taken and key not in self._inbox:
            self._inbox[key] = _decode_array(message, buffers)
        before = self._consumed_before
        if message.clock == self._clock - 1 and before is not None and message.index >= before[message.box]:
            self._warn_unconsumed(*key)
            before[message.box] = message.index + 1
        if taken:
            self._send_ack(rank, key, taken)
        else:
            self._unacked.add(key)

    def _send_acks(self) -> None:
        """Acknowledge unconsumed arrivals.

        Deferring this until the loop blocks saves a message if the script consumes them first.
        """
        if self._unacked:
            unacked, self._unacked = self._unacked, set()
            for key in sorted(unacked):
                self._send_ack(self.sender_of[key[0]], key, taken=False)

    def _send_ack(self, rank: int, key: Key, taken: bool) -> None:
        worker = self._worker
        sender = WorkerId(worker.rank), worker.incarnation
        box, clock, index = key
        closed_clock = Clock(worker.session.closed_clock + self._is_finished)
        worker.outbox.post(worker_peer(rank), P2PAck(*sender, box, Clock(clock), index, taken, closed_clock))

    def _on_ack(self, ack: P2PAck) -> None:
        rank, key = int(ack.worker), (ack.box, int(ack.clock), ack.index)
        sent = self._sent.get(rank, {})
        if (outgoing := sent.get(key)) is not None:
            outgoing.has_arrived = True
            self._resends.cancel(("p2p", rank, id(outgoing)))
            if ack.taken:
                self._mark_consumed(rank, outgoing)
        for key, outgoing in list(sent.items()):
            is_over = outgoing.has_arrived and key[1] < ack.closed_clock
            if is_over:  # the acknowledgment of its consumption may have been lost
                self._mark_consumed(rank, outgoing)
            if is_over or (outgoing.is_consumed and not self._retains):
                sent.pop(key).data.release()

    def _mark_consumed(self, rank: int, outgoing: OutgoingMessage) -> None:
        if not outgoing.is_consumed:
            outgoing.is_consumed = True
            self.unconsumed_bytes[rank] -= outgoing.data.array.nbytes

    def _send(self, to: int, outgoing: OutgoingMessage) -> None:
        worker, pool = self._worker, self._worker.arrays.pool
        self._resends.record_send(("p2p", to, id(outgoing)), worker.driver.now())
        in_transport, key = self._resends.in_transport, (id(outgoing), to)
        in_transport.begin(key)
        data = outgoing.data.hold()
        buffers = [data.array] if data.array.size else []
        worker.outbox.send(
            worker_peer(to), outgoing.body, buffers, lambda: pool.release((data,)), lambda: in_transport.end(key)
        )

    # ---- time -------------------------------------------------------------------------------------------------------

    def next_timer(self) -> float:
        """Return when `on_timer` must run next, or infinity if every message is acknowledged."""
        return self._resends.earliest

    def on_timer(self, now: float) -> None:
        """Retransmit the p2p messages whose timers have expired."""
        by_id = {id(outgoing): (to, outgoing) for to, sent in self._sent.items() for outgoing in sent.values()}
        due = self._resends.take_due(now, lambda key: key[-1] in by_id and not by_id[key[-1]][1].has_arrived)
        for key in due:
            to, outgoing = by_id[key[-1]]
            if to in self.ended_peers:
                self._resends.cancel(key)
            else:
                self._send(to, outgoing)


def _decode_array(message: P2PMessage, buffers: Sequence[Array]) -> Array:
    """Copy the array out of a p2p message. Raise FrameError if its dtype or size is invalid."""
    source = f"mailbox {message.box!r}: worker {message.worker}"
    if message.dtype not in DTYPES:
        raise FrameError(f"{source}: dtype: expected one of {', '.join(sorted(DTYPES))}, got {message.dtype!r}")
    dtype, size = numpy_dtype(message.dtype), math.prod(message.shape)
    nbytes = sum(buffer.nbytes for buffer in buffers)
    if len(buffers) > 1 or nbytes != size * dtype.itemsize:
        raise FrameError(
            f"{source}: expected {size * dtype.itemsize} bytes of {message.shape} {message.dtype}, got {nbytes}"
        )
    if not size:
        return np.empty(message.shape, dtype)
    array: Array = buffers[0].reshape(-1).view(np.uint8).copy().view(dtype).reshape(message.shape)
    return array
