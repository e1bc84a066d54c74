"""The single-threaded server runtime: validates payloads, owns the arrays and performs the shard's actions."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

from ps import wire
from ps.buffer_pool import Allocator, allocate_private
from ps.checkpoint.background_writer import CheckpointWriter
from ps.compression.parameter_override_frames import find_write_conflict
from ps.compression.slice_codecs import RAW, Codecs, Frame
from ps.config.conflict_features import RECORDING, TABLES
from ps.config.conflicts import check_conflicts
from ps.errors import Error, FrameError, PeerError
from ps.messages import (
    AssignFollower,
    FollowerStatus,
    Init,
    Probe,
    Pull,
    Push,
    Read,
    RecordedSpec,
    Rejected,
    ReplicationAck,
    SyncRequest,
)
from ps.messages.codec_ids import OVERRIDE_IDS, WRITTEN_VALUES
from ps.messages.data_plane import Reconnected
from ps.metrics import Metrics, MetricsSnapshot
from ps.server.checkpoint.restore import CheckpointReader
from ps.server.checkpoint.save import CheckpointSaver
from ps.server.core.actions import (
    Action,
    AnswerPull,
    ApplyCommits,
    CaptureSlices,
    PruneVersions,
    ReleaseFrames,
    ReleaseUnfinished,
    ReplicatePending,
    ReportPullWait,
    RetainFrames,
    SendAfterReplies,
    ShardSend,
    StoreInitialValues,
)
from ps.server.core.log_records import (
    LEDGER_ONLY_RECORDS,
    Commit,
    OptimizerAdopted,
    Record,
    SlicesAdded,
    SlicesInitialized,
    SlicesRestored,
    SlicesSent,
    WorkerLeft,
)
from ps.server.core.shard import Shard
from ps.server.core.sync_commit import SyncCommitter
from ps.server.lbfgs import LBFGS_MESSAGES, LbfgsVectors
from ps.server.payload_validation import PayloadValidator
from ps.server.pull_replies import PullReplySender
from ps.server.replay_log.format import ParametersRegistered
from ps.server.replay_log.writer import Recorder
from ps.server.replication.follower import Follower
from ps.server.replication.stream import ReplicationSender
from ps.server.storage.pull_deltas import WorkerViews
from ps.server.storage.slice_state import restore_slice
from ps.server.storage.values import ParameterStore, checksum
from ps.transport.base import Message
from ps.transport.batching_send_queue import Outbox
from ps.transport.priorities import LAST_PRIORITY
from ps.types import CONTROLLER, Array, PeerId, worker_peer

RUNTIME_MESSAGES = frozenset({Probe, Reconnected, AssignFollower, SyncRequest, ReplicationAck}) | LBFGS_MESSAGES
PAYLOAD_MESSAGES = frozenset({Push, Pull, Init, Read})  # the message or its reply carries a payload


class ServerCounters:
    """The metrics updated for every message. Only the server's thread may update them."""

    def __init__(self, metrics: Metrics) -> None:
        self.header_bytes = metrics.counter("header_bytes", direction="received")
        self.push_messages = metrics.counter("push_messages", direction="received")
        self.push_bytes = metrics.counter("push_bytes", direction="received")
        self.applies = metrics.counter("applies")
        self.empty_commits = metrics.counter("empty_commits")
        self.staleness = metrics.observer("staleness")


class RetainedMessage:
    """A received message with a reference count, released once all its frames have been released."""

    __slots__ = ("frames", "message", "refcount")

    def __init__(self, message: Message) -> None:
        self.message, self.refcount = message, 1  # each retained frame adds a reference
        self.frames: list[Frame] = []  # a push's frames, in message order

    def release(self) -> None:
        self.refcount -= 1
        if self.refcount == 0:
            self.message.release()


NO_PAYLOAD = RetainedMessage(Message(b""))  # placeholder without frames; releasing it has no effect


class Server:
    """A parameter server: one shard's state machine and its arrays.

    The event loop calls `receive` for each message, and `finish` to apply deferred commits.
    """

    def __init__(
        self,
        shard: Shard,
        job: bytes,
        send: Callable[[PeerId, Message], None],
        metrics: Metrics,
        follower: Follower | None = None,
        defer: Callable[[list[Commit]], None] | None = None,
        watch: Callable[[Record], None] | None = None,
        clip_value: float | None = None,
        codecs: Codecs = Codecs(),
        clock: Callable[[], float] = time.monotonic,
        recorder: Recorder | None = None,
        writer: CheckpointWriter | None = None,
        source: CheckpointReader | None = None,
        promoted: Follower | None = None,
        empty: Allocator = allocate_private,
        seed: int = 0,
    ) -> None:
        """Create a server. `seed` seeds table row initializers; see `build_server` for the other arguments."""
        self.shard, self.job, self.metrics, self.codecs = shard, job, metrics, codecs
        self.follower_can_hang = True  # false in simulation, which real time must not affect
        synchronous = isinstance(shard.committer, SyncCommitter)
        keep_versions = shard.gate.keep_versions
        self.values = (
            promoted.values
            if promoted
            else ParameterStore(shard.optimizer, synchronous, keep_versions, clip_value, codecs, empty, seed)
        )
        self.worker_views = None if synchronous else WorkerViews(codecs, self.values.pool)
        self.follower: Follower | ReplicationSender | None = follower
        self.recorder = recorder
        self.saver = None if writer is None else CheckpointSaver(shard.shard, shard.ledger, self.values, writer)
        self.checkpoint_reader = source  # the checkpoint that the run resumes from
        if source is not None:
            shard.resume(source.resume_state)
        self._outbox = Outbox(send, metrics, job)
        self._follower_id = self._streams = 0  # replica id of the authorized follower; number of streams started
        # for messages that must not wait for the follower's acknowledgment
        self._stream_outbox = Outbox(send, metrics, job)
        self._defer, self._watch, self._clock = defer, watch, clock
        # by (worker, slice, sequence number)
        self._frames: dict[tuple[int, int, int], tuple[Frame, RetainedMessage]] = {}
        # for followers, by (slice, version)
        self._replica_payloads: dict[tuple[int, int], tuple[list[Array], list[Frame]]] = {}
        # (slice, version): for the recording
        self._frames_to_record: dict[tuple[int, int], list[tuple[Frame, RetainedMessage]]] = {}
        self._registered = 0  # parameters already written to the recording
        self._validator = PayloadValidator(shard.keyspace, codecs, metrics)
        self._replies = PullReplySender(shard.ledger, self.values, self.worker_views, self._outbox, metrics)
        self._lbfgs = LbfgsVectors(shard.shard, shard.ledger, self.values, self._outbox)
        self._now = 0.0
        self._counts = ServerCounters(metrics)
        if promoted is not None:
            pending = promoted.uncommitted_pushes()
            shard.take_over([pushes for pushes, _ in pending])
            self._frames = {key: (frame, NO_PAYLOAD) for _, frames in pending for key, frame in frames.items()}

    def receive(self, sender: PeerId, message: Message, now: float) -> None:
        """Process a transport message from a peer. Malformed input is rejected and never crashes the server."""
        self._now = now
        if self.follower is not None or self.saver is not None or self.has_unsent:
            self.retry_unsent()
        self._counts.header_bytes.n += len(message.header)
        try:
            bodies = wire.decode(message.header, self.job)
        except FrameError as error:
            self._refuse(sender, error, wire.peek_job_id(message.header))
            message.release()
            return
        more = len(bodies) > 1
        for body in bodies[:-1]:
            self._handle(sender, body, NO_PAYLOAD, more)
        self._handle(sender, bodies[-1], RetainedMessage(message), more)
        if more:
            self._perform(self.shard.end_batch(now))
        self._outbox.flush()

    def _handle(self, sender: PeerId, body: Any, held: RetainedMessage, more: bool) -> None:
        """Process one decoded message, whose payload buffers are in `held`."""
        kind = type(body)
        try:
            if kind in RUNTIME_MESSAGES:
                self._handle_in_runtime(sender, body, held)
                return
            if kind in PAYLOAD_MESSAGES:
                actions = self._handle_with_payload(sender, body, held, more)
            else:
                actions = self.shard.handle(body, self._now, more)
            if actions:
                self._perform(actions, held)
        except PeerError as error:
            self._refuse(sender, error, self.job)
        held.release()

    def _handle_in_runtime(self, sender: PeerId, body: Any, held: RetainedMessage) -> None:
        """Handle connection, replication and L-BFGS messages, which bypass the shard state machine."""
        match body:
            case Probe():
                echo = Message(wire.encode(self.job, body), held.message.buffers, held.release, priority=LAST_PRIORITY)
                self._outbox.send_encoded(sender, echo, keep=False)
                return
            case Reconnected():
                self._on_reconnect(sender)
            case AssignFollower(_, replica_id):
                self._follower_id = replica_id
                self._drop_stream()
            # an unauthorized follower retries until the controller announces it
            case SyncRequest(_, replica_id, lost) if replica_id == self._follower_id:
                self._begin_stream(sender, lost)
            case ReplicationAck(number, position):
                self._on_follower_ack(number, position)
            case _ if type(body) in LBFGS_MESSAGES:
                self._lbfgs.handle(sender, body, held.message.buffers)
        held.release()

    def _on_reconnect(self, peer: PeerId) -> None:
        """Drop what was queued for a peer's previous connection. Clients ask again, and a follower is sent its log."""
        self._outbox.discard(peer)
        self._stream_outbox.discard(peer)
        if isinstance(self.follower, ReplicationSender) and self.follower.to == peer:
            self.follower.resend()

    def finish(self, commits: list[Commit], now: float) -> None:
        """Apply deferred commits and perform the actions that follow from them."""
        self._now = now
        self._apply(commits)
        self._outbox.flush()

    def after_replication(self, callback: Callable[[], None]) -> None:
        """Run a callback in order with outgoing messages, once the follower has acknowledged the preceding records."""
        self._outbox.after_replication(callback)

    def close(self, killed: bool = False) -> None:
        """Close the checkpoint writer and the recording. If `killed`, the recording gets no final checksum."""
        if killed:
            for key in list(self._frames):
                self._release_frame(key)
            self._outbox.clear()
        if self.saver is not None:
            self.saver.close()
        if self.recorder is None:
            return
        if killed:
            self.recorder.close()
        else:
            self.recorder.end(checksum(self.values.iter_contents()), self._now)

    # ---- replication to a remote follower ----

    def _begin_stream(self, follower: PeerId, lost: int) -> None:
        """Start a full sync to a follower. `lost` is the number of the stream that the follower cannot continue."""
        if isinstance(self.follower, ReplicationSender) and lost != self.follower.number:
            return  # a duplicate request: the new stream is already running
        # the controller may still promote it
        if isinstance(self.follower, ReplicationSender) and self.follower.is_synchronous:
            self._report_failed_follower(self.follower)
            return
        if isinstance(self.follower, ReplicationSender):
            self.follower.close()
        self._streams += 1
        self.follower = stream = ReplicationSender(
            self._stream_outbox, follower, self._follower_id, self._streams, self.values
        )
        shard, all_pending = self.shard, []
        for worker in range(len(shard.members)):
            pending = shard.membership.pending_pushes(worker)
            frames = [self._frames[worker, index, push.seq][0] for index, _, push in pending.pushes]
            all_pending.append((pending, frames))
        stream.begin(shard.ledger, shard.slices.optimizer_spec, all_pending)

    def _on_follower_ack(self, number: int, position: int) -> None:
        """Process a follower's acknowledgment.

        When the initial sync completes, replication becomes synchronous before the controller learns that the follower
        can be promoted. No peer can therefore see state that a promoted follower lacks.
        """
        stream = self.follower
        if not isinstance(stream, ReplicationSender) or stream.number != number:
            return
        was_synced = stream.is_synced
        stream.on_ack(position)
        stream.continue_sync()
        if stream.is_synced and not was_synced:
            self._wait_for_follower(stream)
            self._outbox.post(CONTROLLER, FollowerStatus(self.shard.shard, stream.replica_id, True))
        self._outbox.retry()

    def _wait_for_follower(self, stream: ReplicationSender) -> None:
        stream.is_synchronous = True
        self._outbox.wait_for(stream)

    def _report_failed_follower(self, stream: ReplicationSender) -> None:
        """Ask the controller to drop the follower. Outgoing messages keep waiting for the follower until it does."""
        stream.reset_timeout()
        self._stream_outbox.post(CONTROLLER, FollowerStatus(self.shard.shard, stream.replica_id, False))

    def _drop_stream(self) -> None:
        """Stop replicating to a follower that the controller will no longer promote."""
        if isinstance(self.follower, ReplicationSender):
            self.follower.close()
        self.follower = None
        self._outbox.wait_for(None)

    @property
    def is_only_replica(self) -> bool:
        """Whether this server holds the only complete copy of its shard."""
        return not (isinstance(self.follower, ReplicationSender) and self.follower.is_synced)

    @property
    def has_unsent(self) -> bool:
        """Whether messages are queued or a checkpoint is in progress, so that `retry_unsent` should be called soon."""
        return bool(self._outbox or self._stream_outbox or (self.saver is not None and self.saver.in_progress))

    def retry_unsent(self) -> None:
        """Do background work: retry queued messages, advance the checkpoint and check the follower's progress."""
        if self.saver is not None:
            self.saver.capture_next()
        self._report_written_files()
        self._outbox.retry()
        self._stream_outbox.retry()
        if isinstance(self.follower, ReplicationSender):
            if self.follower_can_hang and self.follower.is_unresponsive:
                self._report_failed_follower(self.follower)
            if self.follower.is_behind and not self.follower.is_synchronous:
                self._wait_for_follower(self.follower)
        self._stream_outbox.flush()

    def _report_written_files(self) -> None:
        done = [] if self.saver is None else self.saver.take_done()
        for written in done:
            self._outbox.post(CONTROLLER, written)
        if done:
            self._outbox.flush()  # there may be no further incoming message to trigger a flush

    # ---- event dispatch ----

    def _handle_with_payload(self, sender: PeerId, body: Any, held: RetainedMessage, more: bool) -> list[Action]:
        buffers = held.message.buffers
        if isinstance(body, Push):
            try:
                held.frames = self._validator.parse_frames(body, buffers)
            except FrameError as error:
                self.metrics.count("rejected_messages")
                return self.shard.on_bad_payload(body, str(error), self._now, more)
            self._counts.push_messages.n += 1
            self._counts.push_bytes.n += sum([buffer.nbytes for buffer in buffers])
        elif isinstance(body, Pull):
            if self.values.tables:
                keys = self._validator.parse_keys(body, buffers)
                self._replies.remember_keys(worker_peer(body.worker), body.id, body.oldest, keys)
        elif isinstance(body, Read):
            if self.values.tables:
                self._replies.remember_keys(
                    sender, body.id, body.id, self._validator.parse_keys(body, buffers) if buffers else {}
                )
            return self.shard.read(sender, body, self._now, more)
        elif isinstance(body, Init):
            self._validator.check_values(body.slice_E, buffers)
            return self.shard.on_init(body.worker, body.slice_E, self._now, more)
        return self.shard.handle(body, self._now, more)

    # ---- actions ----

    def _perform(self, actions: list[Action], held: RetainedMessage | None = None) -> None:
        has_listeners = self.follower is not None or self.recorder is not None or self._watch is not None
        for action in actions:
            if type(action) in LEDGER_ONLY_RECORDS:
                if has_listeners:
                    self._replicate(cast(Record, action))
            elif isinstance(action, ShardSend):
                self._outbox.post(action.to, action.body)
            elif isinstance(action, RetainFrames):
                assert held is not None
                self._retain_frames(action, held)
            elif isinstance(action, ApplyCommits):
                if self._defer is None:
                    self._apply(action.commits)
                else:
                    self._defer(action.commits)
            elif isinstance(action, AnswerPull):
                self._replies.send(action)
            else:
                self._perform_rare(action, held)

    def _perform_rare(self, action: Action, held: RetainedMessage | None) -> None:
        match action:
            case SlicesAdded() | OptimizerAdopted() | WorkerLeft() | SlicesRestored() | SlicesSent():
                self._replicate(action)
            case StoreInitialValues(positions, slices):
                assert held is not None
                for position, index in zip(positions, slices, strict=True):
                    item = self.values.slices[index]
                    self.values.store(index, held.message.buffers[position].view(item.dtype))
            case SendAfterReplies(to, body):
                self._outbox.send_last(to, body)
            case ReleaseFrames(keys):
                for key in keys:
                    self._release_frame(key)
            case ReleaseUnfinished(worker, kept_S):
                for key in [k for k in self._frames if k[0] == worker and k[2] > kept_S[k[1]]]:
                    self._release_frame(key)
            case ReplicatePending(pending) if self.follower is not None:
                keys = [(pending.worker, index, push.seq) for index, _, push in pending.pushes]
                self.follower.store_pending(pending, [self._frames[key][0] for key in keys])
            case PruneVersions(version_S):
                self.values.prune_versions(version_S)
                if self.follower is not None:
                    self.follower.prune_versions(version_S)
            case CaptureSlices():
                assert self.saver is not None
                self.saver.add_slices(action)
                self._report_written_files()
            case ReportPullWait(worker, waited_for, seconds):
                self.metrics.observe("gate_wait", seconds, worker=worker, waited_for=waited_for)

    def _retain_frames(self, action: RetainFrames, held: RetainedMessage) -> None:
        held.refcount += len(action.position_E)
        for position, index, seq in zip(action.position_E, action.slice_E, action.seq_E, strict=True):
            self._frames[action.worker, index, seq] = (held.frames[position], held)

    def _release_frame(self, key: tuple[int, int, int]) -> None:
        if (frame := self._frames.pop(key, None)) is not None:
            frame[1].release()

    def _apply(self, commits: list[Commit]) -> None:
        retained, traces, applied = self._frames, self.metrics.traces, 0
        for commit in commits:
            index = commit.slice
            entries = [retained.pop((push.worker, index, push.seq)) for push in commit.contributions]
            frames = [frame for frame, _ in entries]
            if len(frames) > 1:
                self._check_written(commit, frames)
            if self.saver is not None:
                self.saver.capture(index)
            start_time = self._clock() if traces else 0.0
            step_args = self.values.commit(commit, frames)
            if traces:
                self.metrics.span(
                    "apply", start_time, self._clock(), slice=index, bytes=self.values.slices[index].nbytes
                )
            if self.recorder is not None:
                self._frames_to_record[index, commit.version] = entries
                for _, held in entries:
                    held.refcount += 1
            if self.follower is not None:
                self._replica_payloads[index, commit.version] = _copy_for_follower(frames, step_args)
            applied += bool(entries)
            for _, held in entries:
                held.release()
        self._counts.applies.n += applied
        self._counts.empty_commits.n += len(commits) - applied
        self._counts.staleness([commit.staleness for commit in commits if commit.contributions])
        self._perform(self.shard.on_applied(commits, self._now))

    def _check_written(self, commit: Commit, frames: Sequence[Frame]) -> None:
        """Reject all of a commit's workers if two of them wrote different values to the same element."""
        item = self.values.slices[commit.slice]
        pairs = zip(commit.contributions, frames, strict=True)
        conflict = find_write_conflict(
            [(push.worker, frame.data.view(item.dtype)) for push, frame in pairs if frame.codec == WRITTEN_VALUES]
        )
        if conflict is None:
            return
        (first_rank, first_value), (second_rank, second_value) = conflict
        name = self.shard.keyspace.describe(self.shard.ledger.ids_S[commit.slice])
        reason = (
            f"{name}: Workers wrote conflicting values: got {first_value:g} from worker {first_rank} and "
            f"{second_value:g} from worker {second_rank} at clock {commit.contributions[0].clock}. "
            "All workers that write to a parameter must write the same values."
        )
        for worker in {push.worker for push in commit.contributions}:
            incarnation = self.shard.ledger.incarnation_W[worker]
            self._outbox.post(worker_peer(worker), Rejected(incarnation, reason, fenced=True))

    def _replicate(self, record: Record) -> None:
        self._process_record(record)
        if self._watch is not None:
            self._watch(record)

    def _process_record(self, record: Record) -> None:
        if self.recorder is not None:
            self._record(self.recorder, record)
        if isinstance(record, SlicesAdded):
            new = [self.shard.keyspace.slices[i] for i in record.ids]
            self.values.add(new)
            self.metrics.gauge("slices", sum(item.trainable for item in self.values.slices))
            if self.follower is not None:
                self.follower.feed(record, (), new)
            return
        states: list[tuple[Mapping[str, Array], str]] = []
        if isinstance(record, SlicesRestored):
            assert self.checkpoint_reader is not None
            states = self.checkpoint_reader.read_slices([self.shard.ledger.ids_S[index] for index in record.slices])
            for index, state in zip(record.slices, states, strict=True):
                restore_slice(self.values, index, *state)
        if isinstance(record, OptimizerAdopted):
            self.values.set_optimizer(self.shard.optimizer)
        if isinstance(record, SlicesSent):
            for index in record.slices:
                self.values.retain_base(record.worker, index)
        if isinstance(record, WorkerLeft) and self.worker_views is not None:
            self.worker_views.remove_worker(worker_peer(record.worker))
        if self.follower is None:
            return
        payload: list[Array] = []
        frames: list[Frame] = []
        if isinstance(record, Commit):
            payload, frames = self._replica_payloads.pop((record.slice, record.version))
        elif isinstance(record, SlicesInitialized):
            payload = [self.values.initial(index) for index in record.slices]
        self.follower.feed(record, payload, frames=frames, states=states)

    def _record(self, recorder: Recorder, record: Record) -> None:
        """Add a log record to the recording, with its inputs: push frames, initial values or parameter specs."""
        frames: list[Frame] = []
        releases: list[Callable[[], None]] = []
        if isinstance(record, SlicesAdded):
            new = self.shard.keyspace.parameters[self._registered :]
            self._registered += len(new)
            if table := next((parameter.name for parameter in new if parameter.buckets), ""):
                check_conflicts({RECORDING: True, TABLES: repr(table)})
            recorder.add(
                ParametersRegistered(tuple(RecordedSpec.from_parameter(parameter) for parameter in new)), self._now
            )
        elif isinstance(record, Commit):
            entries = self._frames_to_record.pop((record.slice, record.version))
            frames, releases = [frame for frame, _ in entries], [held.release for _, held in entries]
        elif isinstance(record, SlicesInitialized):
            buffers = [self.values.current[index].hold() for index in record.slices]
            frames, releases = [Frame(RAW, buffer.array) for buffer in buffers], [buffer.release for buffer in buffers]
        recorder.add(record, self._now, frames, releases)

    def snapshot_metrics(self) -> MetricsSnapshot:
        """Refresh the table size gauges and return all of this server's metrics. Safe to call from any thread."""
        sizes: dict[str, list[tuple[int, int, int]]] = {}
        for bucket in self.values.tables.copy().values():  # the server thread may be adding buckets
            sizes.setdefault(bucket.table, []).append(bucket.usage())
        for name, bucket_sizes in sizes.items():
            rows, nbytes, evictions = map(sum, zip(*bucket_sizes, strict=True))
            self.metrics.gauge("table_rows", rows, table=name)
            self.metrics.gauge("table_memory", nbytes, table=name)
            self.metrics.gauge("table_evictions", evictions, table=name)
        return self.metrics.snapshot()

    # ---- sending ----------------------------------------------------------------------------------------------------

    def _refuse(self, sender: PeerId, error: Error, job: bytes) -> None:
        self.metrics.count("rejected_messages")
        body = Rejected(0, f"server:{self.shard.shard} refused: {error}", fenced=False)
        self._outbox.send_encoded(sender, Message(wire.encode(job, body)), keep=False)


def _copy_for_follower(frames: Sequence[Frame], step_args: Sequence[Array]) -> tuple[list[Array], list[Frame]]:
    """Copy the data a follower needs for a commit: the combined gradient, or the frames if smaller or required."""
    # table commits have no dense gradient
    needs_frames = not step_args or any(frame.codec in OVERRIDE_IDS for frame in frames)
    if needs_frames or sum([frame.nbytes for frame in frames]) < sum([array.nbytes for array in step_args]):
        return [], [frame.copy() for frame in frames]
    return [array.copy() for array in step_args], []
