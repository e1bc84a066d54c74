"""The worker's event loop, which receives messages, runs timers and executes the session's actions.

It runs in the caller's thread. Optional features attach through `ps.worker.io.features`.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

from ps import wire
from ps.buffers import Buffer
from ps.errors import ConfigError, FrameError, PeerError, StoppedError
from ps.messages import BarrierOpen, Code, Enrolled, EpochEnd, Led, LrSet, Pull, Registered, Rejected, Stop, Waiting
from ps.messages.codec_ids import NOTES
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
from ps.worker.io.features import FeatureRegistry
from ps.worker.io.payloads import Sending, Sink
from ps.worker.io.reports import Reports
from ps.worker.io.stall_report import Missing


class Engine(Shared):
    """A worker context with an event loop, which runs whenever a client call polls or blocks."""

    def __init__(self, driver: Port, outbox: Outbox, metrics: Metrics, job: bytes, enrolled: Enrolled) -> None:
        super().__init__(driver, outbox, metrics, job, enrolled)
        self.rejected: str | None = None
        self.leaves = False  # this worker was asked to leave while the job continues
        self.barriers = self.barrier_opened = enrolled.barriers
        self.passed = enrolled.passed  # barriers to skip because an earlier incarnation passed them
        self.epoch_ended = enrolled.epochs - 1
        self.lr_asked = self.lr_set = 0  # ids of the last requested and last applied learning-rate change
        self.placed: dict[int, Registered] = {}  # the controller's replies, by registration number
        self.features = FeatureRegistry()
        self.request_ids = itertools.count(1)  # never reused, so that features can recognize stale replies
        self.shard_by_peer = {server_peer(shard): shard for shard in range(self.config.servers)}
        self.missing = Missing(self)
        self.reports = Reports(self)
        self.sending = Sending(self)
        self._header_bytes = metrics.counter("header_bytes", direction="received")
        self._waits = metrics.observer("wait")

    # ---- waiting ----------------------------------------------------------------------------------------------------

    def wait(
        self,
        done: Callable[[], bool],
        timeout_s: float,
        describe: Callable[[], str],
        retry: Callable[[], None] | None = None,
    ) -> None:
        """Run the event loop until `done()` returns true.

        Args:
            timeout_s: The caller's explicit timeout, or infinity for the default policy of `WaitDeadline`.
            describe: Returns a description of the wait for warnings and errors.
            retry: Called periodically to repeat the request.

        Raises:
            DeadlineError: The wait timed out.
            StoppedError: The job has failed.
            PeerError: This worker has been fenced.
            ConfigError: A message was rejected, or the workers are deadlocked.
        """
        if done():
            self.outbox.flush()
            return
        self.check_process()
        waited_before, started_at = self.waited_s, self.port.now()
        deadline = Patience(self, self.missing, timeout_s, describe)
        retry_at = math.inf if retry is None else started_at + min(self.config.resend_s, timeout_s / 2)
        try:
            self._run_until(done, deadline, retry, retry_at)
        finally:
            deadline.end()
        if self.waited_s > waited_before:
            self._waits((self.waited_s - waited_before,))
            if self.metrics.traces:
                self.metrics.span("blocked", started_at, self.port.now())

    def _run_until(
        self, done: Callable[[], bool], deadline: Patience, retry: Callable[[], None] | None, retry_at: float
    ) -> None:
        driver, outbox, features = self.port, self.outbox, self.features
        while not done():
            self._raise_if_failed()
            now = driver.now()
            if now >= deadline.until:
                deadline.check()
            if now >= retry_at and retry is not None:
                retry()
                retry_at = now + self.config.resend_s
            outbox.retry()
            for callback in features.before_wait:
                callback()
            until = min(deadline.until, retry_at, self.reports.report(now), self.session.next_timer())
            for timer in features.timers:
                until = min(until, timer.next_timer())
            outbox.flush()
            item = driver.recv(min(until, now + 0.01) if outbox else until)
            blocked_at, now = now, driver.now()
            self.waited_s += now - blocked_at
            if (late_s := now - max(until, blocked_at)) > ASLEEP_S:
                deadline.slept(late_s)
            if item is not None:
                self._receive(*item, now)
            self._on_timer(now)
        outbox.flush()

    def _on_timer(self, now: float) -> None:
        """Run the timers that are due. Features go first, because they may schedule a session retransmission."""
        for timer in self.features.timers:
            if now >= timer.next_timer():
                timer.on_timer(now)
        if now >= self.session.next_timer():
            self.perform(self.session.on_timer(now))

    def poll(self) -> None:
        """Process the messages that have arrived and the timers that are due, without blocking."""
        self.check_process()
        self.outbox.retry()
        now = self.port.now()
        while (item := self.port.recv(0.0)) is not None:
            self._receive(*item, now)
        self._raise_if_failed()
        self._on_timer(now)
        self.outbox.flush()

    def _raise_if_failed(self) -> None:
        if self.session.fenced:
            raise PeerError(self.session.fenced)
        if self.rejected is not None:
            reason, self.rejected = self.rejected, None
            raise ConfigError(reason)
        if self.stopped is not None and self.stopped.failed:
            raise StoppedError(f"The job has stopped: {self.stopped.reason}")

    # ---- pulls ------------------------------------------------------------------------------------------------------

    def ask_for(
        self,
        slice_ids: list[int],
        outputs: dict[str, Array],
        staging: dict[int, Array] | None = None,
        rows: PulledRows = NOTHING,
    ) -> PullEntry:
        """Start a pull of the given slices into `outputs`.

        Args:
            staging: If given, receives the values by slice id, and the cache is not updated.
            rows: Embedding-table rows to look up.
        """
        now = self.port.now()
        entry, actions = self.session.pull(slice_ids, now)
        self.sending.sinks[entry.id] = Sink(entry, outputs, staging, now, rows)
        self.perform(actions)
        return entry

    def abandon(self, entry: PullEntry) -> None:
        """Cancel a pull, and ignore any further replies to it."""
        self.session.abandon(entry)
        del self.sending.sinks[entry.id]

    # ---- messages ---------------------------------------------------------------------------------------------------

    def _receive(self, sender: PeerId, message: Message, now: float) -> None:
        self._header_bytes.n += len(message.header)
        try:
            *leading, last = wire.decode(message.header, self.job)
        except FrameError as error:
            self.reject(sender, error)
            message.release()
            return
        try:
            for body in leading:
                self._take(sender, body, (), now)
            self._take(sender, last, message.buffers, now)
        finally:
            message.release()

    def _take(self, sender: PeerId, body: Any, buffers: Sequence[Array], now: float) -> None:
        """Route one decoded message to a feature's handler, or else to the default handler for its sender."""
        message_type, features = type(body), self.features
        self.answers += message_type is Waiting
        if (shard := self.shard_by_peer.get(sender)) is not None:
            if message_type in features.from_servers:
                features.from_servers[message_type](sender, body, buffers)
            elif actions := self.session.handle(shard, body, now):
                self.perform(actions, body, buffers)
        elif sender == CONTROLLER:
            if message_type in features.from_controller:
                features.from_controller[message_type](sender, body, buffers)
            else:
                self._on_controller_message(body)
        elif message_type in features.from_workers:  # anything else from another worker is ignored
            if sender == worker_peer(body.worker):
                features.from_workers[message_type](sender, body, buffers)
            else:
                error = FrameError(f"{message_type.__name__}.worker: expected the sender, got {body.worker}")
                self.reject(sender, error)

    def reject(self, sender: PeerId, error: FrameError) -> None:
        """Record an invalid message, so that `wait` or `poll` raises ConfigError for it."""
        self.metrics.count("rejected_messages")
        self.rejected = f"{sender}: {error}"

    def _on_controller_message(self, body: Any) -> None:
        """Handle a controller message that no feature has registered for."""
        match body:
            case Registered():
                self.placed[body.batch] = body
            case BarrierOpen(number):
                self.barrier_opened = max(self.barrier_opened, number)
            case Waiting():
                self.behind = body
            case LrSet(number):
                self.lr_set = max(self.lr_set, number)
            case EpochEnd(epoch):
                self.epoch_ended = max(self.epoch_ended, epoch)
            case Led(shard, replica_id, address):
                self.port.is_led(shard, replica_id, address)
                self.session.moved(shard, self.port.now())
            case Stop():
                self.stopped = body
            case Rejected() if body.incarnation in (0, self.incarnation):
                self.rejected = body.reason

    def perform(self, actions: list[Action], body: Any = None, buffers: Sequence[Array] = ()) -> None:
        """Execute the session's actions in order. `body` and `buffers` are the message that caused them, if any."""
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
        """Record the final results for slices of a push, and release their frames."""
        frames = self.arrays.frames[settled.push]
        released: list[Buffer] = []
        for slice_id, (code, _) in settled.final.items():
            packed = frames.pop(slice_id)
            if code is Code.LATE:
                self._on_late_frame(slice_id, packed)
            released.append(packed.buffer)
        if not frames:
            del self.arrays.frames[settled.push]
        self.arrays.pool.release(released)
        if (handle_ref := self.verdicts.get(settled.push)) is not None and (handle := handle_ref()) is not None:
            handle.final.update(settled.final)

    def _on_late_frame(self, slice_id: int, packed: Packed) -> None:
        """Requeue the content of a frame that missed its round."""
        self.metrics.count("refused_pushes", reason="late")
        if packed.codec in NOTES:
            self.late_notes.append((slice_id, packed))
            self.has_notes = True
        else:  # return the gradient to the residual
            self.arrays.encoder.refund(slice_id, packed, self.rate * self.arrays.shares.get(slice_id, 1.0))
