"""The worker's event loop, which receives messages, runs timers and executes the session's actions.

It runs in the caller's thread. Optional features attach through `ps.worker.io.feature_hooks`.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

from ps import wire
from ps.buffer_pool import Buffer
from ps.errors import ConfigError, FrameError, PeerError, StoppedError
from ps.messages import (
    BarrierOpen,
    EnrollReply,
    EpochEnd,
    LrSet,
    PrimaryChanged,
    Pull,
    PushStatus,
    RegisterReply,
    Rejected,
    Stop,
    Waiting,
)
from ps.messages.codec_ids import OVERRIDE_IDS
from ps.messages.data_plane import Reconnected
from ps.messages.outage import KeepWaiting
from ps.messages.state_transfer import ChiefChanged
from ps.metrics import Metrics
from ps.transport.base import Message
from ps.transport.batching_send_queue import Outbox
from ps.types import CONTROLLER, Array, PeerId, server_peer, worker_peer
from ps.worker.core.actions import Action, Deliver, PullEntry, PushSettled
from ps.worker.encoding.encoder import EncodedFrame
from ps.worker.encoding.table_bucket_routing import NO_PULLED_ROWS, PulledRows
from ps.worker.io.clock_and_network import Driver
from ps.worker.io.context import WorkerContext
from ps.worker.io.deadlines import SUSPENDED_S, WaitDeadline
from ps.worker.io.feature_hooks import FeatureHooks, FeatureRegistry
from ps.worker.io.outage import OutageDetector
from ps.worker.io.payload_transfer import PayloadTransfer, PullTarget
from ps.worker.io.progress_reports import ProgressReporter
from ps.worker.io.stall_report import StallReporter


class EventLoop(WorkerContext):
    """A worker context with an event loop, which runs whenever a client call polls or blocks."""

    def __init__(self, driver: Driver, outbox: Outbox, metrics: Metrics, job: bytes, enrolled: EnrollReply) -> None:
        super().__init__(driver, outbox, metrics, job, enrolled)
        self.rejected: str | None = None
        self.is_leaving = False  # this worker was asked to leave while the job continues
        self.is_dropped = False  # the job has continued without this worker, which has yet to enroll again
        self.on_fenced: Callable[[], None] = lambda: None  # may rejoin the job, which lifts the fence
        self.chief = 0
        self.barriers = self.barrier_opened = enrolled.barriers
        self.barriers_to_skip = enrolled.passed  # barriers to skip because an earlier incarnation passed them
        self.epoch_ended = enrolled.epochs - 1
        self.lr_request_id = self.lr_applied_id = 0  # ids of the last requested and last applied learning-rate change
        self.register_replies: dict[int, RegisterReply] = {}  # the controller's replies, by registration number
        self.features = FeatureRegistry()
        self.request_ids = itertools.count(1)  # never reused, so that features can recognize stale replies
        self.shard_by_peer = {server_peer(shard): shard for shard in range(self.config.servers)}
        self.stalls = StallReporter(self)
        self.outages = OutageDetector(self)
        self.features.enable(FeatureHooks({KeepWaiting: self.outages.on_keep_waiting}))
        self.reports = ProgressReporter(self)
        self.payloads = PayloadTransfer(self)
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
        waited_before, started_at = self.waited_s, self.driver.now()
        deadline = WaitDeadline(self, self.stalls, timeout_s, describe, self.outages)
        retry_at = math.inf if retry is None else started_at + min(self.config.resend_s, timeout_s / 2)
        try:
            self._run_until(done, deadline, retry, retry_at)
        finally:
            deadline.end()
        if self.waited_s > waited_before:
            self._waits((self.waited_s - waited_before,))
            if self.metrics.traces:
                self.metrics.span("blocked", started_at, self.driver.now())

    def _run_until(
        self, done: Callable[[], bool], deadline: WaitDeadline, retry: Callable[[], None] | None, retry_at: float
    ) -> None:
        driver, outbox, features = self.driver, self.outbox, self.features
        while not done():
            if self.session.fenced:
                fenced_at = driver.now()
                self._raise_if_failed()
                deadline.extend(driver.now() - fenced_at)
                continue
            self._raise_if_failed()
            now = driver.now()
            if now >= deadline.next_check_at:
                deadline.check()
            if now >= retry_at and retry is not None:
                retry()
                retry_at = now + self.config.resend_s
            outbox.retry()
            for callback in features.before_wait:
                callback()
            until = min(deadline.next_check_at, retry_at, self.reports.report(now), self.session.next_timer())
            for timer in features.timers:
                until = min(until, timer.next_timer())
            outbox.flush()
            item = driver.recv(min(until, now + 0.01) if outbox else until)
            blocked_at, now = now, driver.now()
            self.waited_s += now - blocked_at
            if (late_s := now - max(until, blocked_at)) > SUSPENDED_S:
                deadline.extend(late_s)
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
        now = self.driver.now()
        while (item := self.driver.recv(0.0)) is not None:
            self._receive(*item, now)
        self._raise_if_failed()
        self._on_timer(now)
        self.outbox.flush()

    def _raise_if_failed(self) -> None:
        if self.session.fenced:
            self.on_fenced()
        if self.session.fenced:
            raise PeerError(self.session.fenced)
        if self.rejected is not None:
            reason, self.rejected = self.rejected, None
            raise ConfigError(reason)
        if self.stopped is not None and self.stopped.failed:
            raise StoppedError(f"The job has stopped: {self.stopped.reason}")

    # ---- pulls ------------------------------------------------------------------------------------------------------

    def start_pull(
        self,
        slice_ids: list[int],
        outputs: dict[str, Array],
        staging: dict[int, Array] | None = None,
        rows: PulledRows = NO_PULLED_ROWS,
    ) -> PullEntry:
        """Start a pull of the given slices into `outputs`.

        Args:
            staging: If given, receives the values by slice id, and the cache is not updated.
            rows: Embedding-table rows to look up.
        """
        now = self.driver.now()
        entry, actions = self.session.pull(slice_ids, now)
        self.payloads.pull_targets[entry.id] = PullTarget(entry, outputs, staging, now, rows)
        self.perform(actions)
        return entry

    def cancel_pull(self, entry: PullEntry) -> None:
        """Cancel a pull, and ignore any further replies to it."""
        self.session.cancel_pull(entry)
        del self.payloads.pull_targets[entry.id]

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
        self.status_replies += message_type is Waiting
        if (shard := self.shard_by_peer.get(sender)) is not None:
            if message_type is Reconnected:
                self.outbox.discard(sender)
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
            case RegisterReply():
                self.register_replies[body.batch] = body
            case BarrierOpen(number):
                self.barrier_opened = max(self.barrier_opened, number)
            case Waiting():
                self.blocker = body
            case LrSet(number):
                self.lr_applied_id = max(self.lr_applied_id, number)
            case ChiefChanged(rank):
                self.chief = int(rank)
            case EpochEnd(epoch):
                self.epoch_ended = max(self.epoch_ended, epoch)
            case PrimaryChanged(shard, replica_id, address):
                self.driver.set_primary(shard, replica_id, address)
                self.session.on_failover(shard, self.driver.now())
            case Stop():
                self.stopped = body
            case Rejected() if body.incarnation in (0, self.incarnation) and not (body.fenced and self.is_dropped):
                self.rejected = body.reason

    def perform(self, actions: list[Action], body: Any = None, buffers: Sequence[Array] = ()) -> None:
        """Execute the session's actions in order. `body` and `buffers` are the message that caused them, if any."""
        for action in actions:
            if isinstance(action, PushSettled):
                self._settle(action)
            elif isinstance(action, Deliver):
                self.payloads.deliver(action.pull, body, buffers)
            elif self.keyspace.tables and type(action.body) is Pull:
                self.payloads.send_pull(action)
            elif action.is_query:
                self.outbox.send_last(action.to, action.body)
            elif action.push < 0 and not action.init:
                self.outbox.post(action.to, action.body)
            else:
                self.payloads.send_stored(action)

    def _settle(self, settled: PushSettled) -> None:
        """Record the final results for slices of a push, and release their frames."""
        frames = self.arrays.frames[settled.push]
        released: list[Buffer] = []
        for slice_id, (code, _) in settled.final.items():
            packed = frames.pop(slice_id)
            if code is PushStatus.LATE:
                self._on_late_frame(slice_id, packed)
            released.append(packed.buffer)
        if not frames:
            del self.arrays.frames[settled.push]
        self.arrays.pool.release(released)
        if (handle_ref := self.push_handles.get(settled.push)) is not None and (handle := handle_ref()) is not None:
            handle.final.update(settled.final)

    def _on_late_frame(self, slice_id: int, packed: EncodedFrame) -> None:
        """Keep a gradient or override that the server refused as late, so that this worker can send it again."""
        self.metrics.count("refused_pushes", reason="late")
        if packed.codec in OVERRIDE_IDS:
            self.late_overrides.append((slice_id, packed))
            self.has_overrides = True
        else:  # return the gradient to the residual
            self.arrays.encoder.refund(
                slice_id, packed, self.feedback_lr * self.arrays.lr_multipliers.get(slice_id, 1.0)
            )
