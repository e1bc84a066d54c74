"""Runs a session: hears, waits, and performs in order what it decides. In the caller's thread."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from ps import wire
from ps.buffers import Buffer
from ps.compression.codecs import FACTORS
from ps.compression.overrides import NOTES
from ps.errors import ConfigError, FrameError, PeerError, StoppedError
from ps.messages import (
    BarrierOpen,
    Code,
    Enrolled,
    EpochEnd,
    Factored,
    KeepState,
    Leased,
    Led,
    LrSet,
    Mail,
    MailHad,
    Partner,
    PartnerOver,
    Place,
    Probe,
    Pull,
    Registered,
    Rejected,
    Stop,
    Values,
    Waiting,
    Withheld,
)
from ps.metrics import Metrics
from ps.transport.base import Message
from ps.transport.outbox import Outbox
from ps.types import CONTROLLER, Array, PeerId, server_peer, worker_peer
from ps.worker.core.actions import Action, Deliver, PullEntry, Settled
from ps.worker.encoding.encoder import Packed
from ps.worker.encoding.table_rows import NOTHING, PulledRows
from ps.worker.io.context import Shared
from ps.worker.io.deadlines import ASLEEP_S, Patience
from ps.worker.io.driver import Port
from ps.worker.io.factor_broadcast import Broadcast
from ps.worker.io.p2p import Mailboxes
from ps.worker.io.payloads import Sending, Sink
from ps.worker.io.reports import Reports
from ps.worker.io.stall_report import Missing

WHO_IS_WAITED_FOR = (Waiting, Withheld)  # answers that say so
OF_WORKERS = frozenset({Mail, MailHad, Factored})


class Lent(Protocol):
    """What this worker has of a leased data set."""

    def hear(self, body: Leased | Withheld) -> None: ...


Hear = Callable[[PeerId, Any, Sequence[Array]], None]  # the sender, the message, its buffers


class Engine(Shared):
    """A worker that can wait for others."""

    def __init__(self, port: Port, outbox: Outbox, metrics: Metrics, job: bytes, enrolled: Enrolled) -> None:
        super().__init__(port, outbox, metrics, job, enrolled)
        self.rejected: str | None = None
        self.leaves = False  # it was asked to, while the others go on
        self.barriers = self.barrier_opened = enrolled.barriers
        self.passed = enrolled.passed  # barriers that this one, started again, is not held up at
        self.epoch_ended = enrolled.epochs - 1
        self.lr_asked = self.lr_set = 0  # changes that this worker asked for; the last that is in force
        self.placed: dict[int, Registered] = {}  # batch -> what the controller has said
        self.others: dict[int, Place] = {}  # batches of other parts of the replica
        self.lent: dict[str, Lent] = {}  # by data set
        self.state_asked: KeepState | None = None  # it belongs to a checkpoint
        self.heard_by: dict[type[Any], Hear] = {}  # messages that a part of the worker takes itself
        self.questions = 0  # asked by `minimise` in all calls so far
        self.probed = 0  # the last probe that has come back
        self._shard_of = {server_peer(shard): shard for shard in range(self.config.servers)}
        self.mail = Mailboxes(self)
        self.missing = Missing(self)
        self.reports = Reports(self)
        self.broadcast = Broadcast(self, self.mail)
        self.sending = Sending(self, self.broadcast)
        self._header_bytes = metrics.counter("header_bytes", direction="received")
        self._waits = metrics.observer("wait")

    # ---- waiting ----------------------------------------------------------------------------------------------------

    def wait(
        self,
        done: Callable[[], bool],
        timeout_s: float,
        missing: Callable[[], str],
        ask: Callable[[], None] | None = None,
    ) -> None:
        """Runs the session until `done()`; `ask` is called again and again meanwhile.

        timeout_s: infinity, where the caller was given none: see `Patience`.
        Raises: DeadlineError naming who is missing; StoppedError; PeerError; ConfigError where all wait for each other.
        """
        if done():
            self.outbox.flush()
            return
        self.check_process()
        before, asked_at = self.waited_s, self.port.now()
        patience = Patience(self, self.missing, timeout_s, missing)
        ask_at = math.inf if ask is None else asked_at + min(self.config.resend_s, timeout_s / 2)
        try:
            self._run_until(done, patience, ask, ask_at)
        finally:
            patience.end()
        if self.waited_s > before:
            self._waits((self.waited_s - before,))
            if self.metrics.traces:
                self.metrics.span("blocked", asked_at, self.port.now())

    def _run_until(
        self, done: Callable[[], bool], patience: Patience, ask: Callable[[], None] | None, ask_at: float
    ) -> None:
        port, outbox = self.port, self.outbox
        while not done():
            self._check()
            now = port.now()
            if now >= patience.until:
                patience.check()
            if now >= ask_at and ask is not None:
                ask()
                ask_at = now + self.config.resend_s
            outbox.retry()
            self.mail.confirm()
            until = min(patience.until, ask_at, self.reports.report(now), self._next_timer())
            outbox.flush()
            item = port.recv(min(until, now + 0.01) if outbox else until)
            began, now = now, port.now()
            self.waited_s += now - began
            if (late_s := now - max(until, began)) > ASLEEP_S:
                patience.slept(late_s)
            if item is not None:
                self._receive(*item, now)
            self._on_timer(now)
        outbox.flush()

    def _next_timer(self) -> float:
        return min(self.session.next_timer(), self.mail.next_timer(), self.broadcast.next_timer())

    def _on_timer(self, now: float) -> None:
        """Sends again what is due."""
        if now < self._next_timer():
            return
        if now >= self.broadcast.next_timer():
            self.broadcast.on_timer(now)
        if now >= self.session.next_timer():
            self.perform(self.session.on_timer(now))
        if now >= self.mail.next_timer():
            self.mail.on_timer(now)

    def poll(self) -> None:
        """Takes in what has arrived, without waiting."""
        self.check_process()
        self.outbox.retry()
        now = self.port.now()
        while (item := self.port.recv(0.0)) is not None:
            self._receive(*item, now)
        self._check()
        self._on_timer(now)
        self.outbox.flush()

    def _check(self) -> None:
        if self.session.fenced:
            raise PeerError(self.session.fenced)
        if self.rejected is not None:
            reason, self.rejected = self.rejected, None
            raise ConfigError(reason)
        if self.stopped is not None and self.stopped.failed:
            raise StoppedError(f"the job has stopped: {self.stopped.reason}")

    # ---- pulls ------------------------------------------------------------------------------------------------------

    def ask_for(
        self,
        slice_ids: list[int],
        outputs: dict[str, Array],
        aside: dict[int, Array] | None = None,
        rows: PulledRows = NOTHING,
    ) -> PullEntry:
        """Begins a pull of these slices. aside: takes the values by slice, in place of the replica. rows: of tables."""
        now = self.port.now()
        entry, actions = self.session.pull(slice_ids, now)
        self.sending.sinks[entry.id] = Sink(entry, outputs, aside, now, rows)
        self.perform(actions)
        return entry

    def abandon(self, entry: PullEntry) -> None:
        """Nobody takes what is still to come of this pull."""
        self.session.abandon(entry)
        del self.sending.sinks[entry.id]

    # ---- messages ---------------------------------------------------------------------------------------------------

    def _receive(self, sender: PeerId, message: Message, now: float) -> None:
        self._header_bytes.n += len(message.header)
        try:
            *small, last = wire.decode(message.header, self.job)
        except FrameError as error:
            self.metrics.count("rejected_messages")
            self.rejected = f"{sender}: {error}"
            message.release()
            return
        try:
            for body in small:
                self._take(sender, body, (), now)
            self._take(sender, last, message.buffers, now)
        finally:
            message.release()

    def _take(self, sender: PeerId, body: Any, buffers: Sequence[Array], now: float) -> None:
        """One message with its own buffers."""
        self.answers += type(body) in WHO_IS_WAITED_FOR
        shard = self._shard_of.get(sender)
        hear = self.heard_by.get(type(body))
        if hear is not None and (shard is not None or sender == CONTROLLER):
            hear(sender, body, buffers)
        elif shard is None or isinstance(body, Probe):
            if type(body) in OF_WORKERS:
                self._take_of_worker(sender, body, buffers, now)
            elif shard is not None or sender == CONTROLLER:  # workers that are dialled by others obey none of them
                self._hear(body)
        elif type(body) is Values and FACTORS in body.codec_K:
            self._take_told(shard, body, buffers, now)
        elif actions := self.session.handle(shard, body, now):
            self.perform(actions, body, buffers)

    def _take_told(self, shard: int, body: Values, buffers: Sequence[Array], now: float) -> None:
        """Values of which some are to be made from factors: as far as they can be had now."""
        body, buffers = self.broadcast.ready(shard, body, buffers, now)
        if actions := self.session.handle(shard, body, now):
            self.perform(actions, body, buffers)

    def _take_of_worker(
        self, sender: PeerId, body: Mail | MailHad | Factored, buffers: Sequence[Array], now: float
    ) -> None:
        """What another worker has sent."""
        try:
            if sender != worker_peer(body.worker):
                raise FrameError(f"{type(body).__name__}.worker: expected the sender, got {body.worker}")
            if isinstance(body, Factored):
                self.broadcast.hear(body, buffers)
            else:
                self.mail.hear(body, buffers)
        except FrameError as error:
            self.metrics.count("rejected_messages")
            self.rejected = f"{sender}: {error}"
        for one in self.broadcast.take_awaited():
            self._take_told(one.shard, one.body, one.buffers, now)

    def _hear(self, body: Any) -> None:
        """What the controller says."""
        match body:
            case Registered():
                self.placed[body.batch] = body
            case Place():
                self.others[body.batch] = body
            case BarrierOpen(number):
                self.barrier_opened = max(self.barrier_opened, number)
            case Waiting():
                self.behind = body
            case LrSet(number):
                self.lr_set = max(self.lr_set, number)
            case Probe(number):
                self.probed = max(self.probed, number)
            case EpochEnd(epoch):
                self.epoch_ended = max(self.epoch_ended, epoch)
            case Leased() | Withheld() if body.data in self.lent:
                self.lent[body.data].hear(body)
            case Partner(rank, _, place):
                self.port.is_reached(int(rank), place)
                self.mail.meet(body)
            case PartnerOver(rank, _, _, lost):
                self.mail.over[int(rank)] = body
                self.mail.is_broken |= lost
                self.leaves |= lost
            case Led(shard, seat, place):
                self.port.is_led(shard, seat, place)
                self.session.moved(shard, self.port.now())
            case KeepState():
                self.state_asked = body
            case Stop():
                self.stopped = body
            case Rejected() if body.incarnation in (0, self.incarnation):
                self.rejected = body.reason

    def perform(self, actions: list[Action], body: Any = None, buffers: Sequence[Array] = ()) -> None:
        """Performs the session's actions in order."""
        for action in actions:
            if isinstance(action, Settled):
                self._settle(action)
            elif isinstance(action, Deliver):
                self.sending.deliver(action.pull, body, buffers)
            elif self.keyspace.tables and type(action.body) is Pull:
                self.sending.ask(action)
            elif action.push < 0 and not action.init:
                self.outbox.post(action.to, action.body)
            else:
                self.sending.post(action)

    def _settle(self, settled: Settled) -> None:
        """A push has its final verdict on some slices: their frames may go."""
        frames = self.arrays.frames[settled.push]
        released: list[Buffer] = []
        for slice_id, (code, _) in settled.final.items():
            packed = frames.pop(slice_id)
            if code is Code.LATE:
                self._refused(slice_id, packed)
            released.append(packed.buffer)
        if not frames:
            del self.arrays.frames[settled.push]
        self.arrays.pool.release(released)
        if (found := self.verdicts.get(settled.push)) is not None and (left := found()) is not None:
            left.final.update(settled.final)

    def _refused(self, slice_id: int, packed: Packed) -> None:
        """It was too late for its round."""
        self.metrics.count("refused_pushes", reason="late")
        if packed.codec in NOTES:
            self.late_notes.append((slice_id, packed))
            self.has_notes = True
        else:  # it goes back into the residual
            self.arrays.encoder.refund(slice_id, packed, self.rate * self.arrays.shares.get(slice_id, 1.0))
