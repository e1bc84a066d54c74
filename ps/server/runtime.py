"""Performs what a Shard decides: owns frames and values, checks payloads, sends messages. One thread runs it."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

from ps import wire
from ps.buffers import Empty, own_memory
from ps.checkpoint.writer import Writer
from ps.compression.codecs import RAW, Codecs, Frame
from ps.compression.overrides import clash
from ps.errors import ConfigError, Error, FrameError, PeerError
from ps.messages import Copied, Follow, Followed, Had, Init, Probe, Pull, Push, Read, RecordedSpec, Rejected
from ps.messages.codec_ids import NOTES, WRITTEN
from ps.metrics import Metrics
from ps.server.checkpoint.restore import Source
from ps.server.checkpoint.save import Parts
from ps.server.core.actions import (
    Action,
    Answer,
    Apply,
    Drop,
    DropUnfinished,
    Entrust,
    Forget,
    Keep,
    Send,
    Store,
    Take,
    Waited,
)
from ps.server.core.log_records import NUMBERS_ONLY, Added, Adopted, Commit, Initialised, Left, Record, Resumed, Sent
from ps.server.core.shard import Shard
from ps.server.core.sync_commit import Rounds
from ps.server.lbfgs import FOR_VECTORS, Vectors
from ps.server.pull_replies import Answers
from ps.server.replay_log.format import Registered
from ps.server.replay_log.writer import Recorder
from ps.server.replication.follower import Follower
from ps.server.replication.stream import Stream
from ps.server.storage.pull_deltas import OwnViews
from ps.server.storage.slice_state import put
from ps.server.storage.values import Values, checksum
from ps.server.validation import Payloads
from ps.transport.base import Message
from ps.transport.outbox import Outbox
from ps.types import CONTROLLER, Array, PeerId, worker_peer

ASIDE = frozenset({Probe, Followed, Follow, Had}) | FOR_VECTORS
WITH_BUFFERS = frozenset({Push, Pull, Init, Read})  # in the message, or in its answer


class Counters:
    """What a server counts with every message, for its own thread."""

    def __init__(self, metrics: Metrics) -> None:
        self.header_bytes = metrics.counter("header_bytes", direction="received")
        self.push_messages = metrics.counter("push_messages", direction="received")
        self.push_bytes = metrics.counter("push_bytes", direction="received")
        self.applies = metrics.counter("applies")
        self.empty_commits = metrics.counter("empty_commits")
        self.staleness = metrics.observer("staleness")


class Held:
    """A received message whose frames are released one by one."""

    __slots__ = ("frames", "left", "message")

    def __init__(self, message: Message) -> None:
        self.message, self.left = message, 1  # the other holders are frames
        self.frames: list[Frame] = []  # of a push, by place

    def release(self) -> None:
        self.left -= 1
        if self.left == 0:
            self.message.release()


NOBODYS = Held(Message(b""))  # brings no frames: who lets go of it last changes nothing


class Server:
    """One server process's shard with its arrays. The driver calls `receive`, and `finish` for deferred applies."""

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
        writer: Writer | None = None,
        source: Source | None = None,
        led: Follower | None = None,
        empty: Empty = own_memory,
        seed: int = 0,
    ) -> None:
        """seed: of the first values of tables."""
        self.shard, self.job, self.metrics, self.codecs = shard, job, metrics, codecs
        gathers = isinstance(shard.engine, Rounds)
        keeps = shard.gate.keep_versions
        self.values = led.values if led else Values(shard.optimizer, gathers, keeps, clip_value, codecs, empty, seed)
        self.own_views = None if gathers else OwnViews(codecs, self.values.pool)
        self.follower: Follower | Stream | None = follower
        self.recorder = recorder
        self.parts = None if writer is None else Parts(shard.shard, shard.ledger, self.values, writer)
        self.source = source  # the checkpoint that the run goes on from
        if source is not None:
            shard.resume(source.stand)
        self._outbox = Outbox(send, metrics, job)
        self._seat = self._streams = 0  # of who may follow; begun so far
        self._stream_box = Outbox(send, metrics, job)  # for a follower, and for what must not wait for it
        self._defer, self._watch, self._clock = defer, watch, clock
        self._frames: dict[tuple[int, int, int], tuple[Frame, Held]] = {}  # (worker, slice, number)
        self._taken: dict[tuple[int, int], tuple[list[Array], list[Frame]]] = {}  # for followers, by (slice, version)
        self._applied: dict[tuple[int, int], list[tuple[Frame, Held]]] = {}  # (slice, version): for the recording
        self._registered = 0  # parameters that the recording knows
        self._payloads = Payloads(shard.keyspace, codecs, metrics)
        self._answers = Answers(shard.ledger, self.values, self.own_views, self._outbox, metrics)
        self._vectors = Vectors(shard.shard, shard.ledger, self.values, self._outbox)
        self._now = 0.0
        self._counts = Counters(metrics)
        if led is not None:
            stays = led.open_stays()
            shard.take_over([one for one, _ in stays])
            self._frames = {key: (frame, NOBODYS) for _, frames in stays for key, frame in frames.items()}

    def receive(self, sender: PeerId, message: Message, now: float) -> None:
        """What came under one header from a peer. Bad bytes cost the peer an error and never this server."""
        self._now = now
        if self.follower is not None or self.parts is not None or self.has_unsent:
            self.retry_unsent()
        self._counts.header_bytes.n += len(message.header)
        try:
            bodies = wire.decode(message.header, self.job)
        except FrameError as error:
            self._refuse(sender, error, wire.claimed_job(message.header))
            message.release()
            return
        more = len(bodies) > 1
        for body in bodies[:-1]:
            self._take(sender, body, NOBODYS, more)
        self._take(sender, bodies[-1], Held(message), more)
        if more:
            self._perform(self.shard.go_on(now))
        self._outbox.flush()

    def _take(self, sender: PeerId, body: Any, held: Held, more: bool) -> None:
        """One message; the buffers of `held` are its own."""
        kind = type(body)
        try:
            if kind in ASIDE:
                self._take_aside(sender, body, held)
                return
            if kind in WITH_BUFFERS:
                actions = self._decide(sender, body, held, more)
            else:
                actions = self.shard.handle(body, self._now, more)
            if actions:
                self._perform(actions, held)
        except PeerError as error:
            self._refuse(sender, error, self.job)
        held.release()

    def _take_aside(self, sender: PeerId, body: Any, held: Held) -> None:
        """What the shard need not know."""
        match body:
            case Probe():
                echo = Message(wire.encode(self.job, body), held.message.buffers, held.release)
                self._outbox.hand_over(sender, echo, keep=False)
                return
            case Followed(_, seat):
                self._seat = seat
                self._drop_stream()
            case Follow(_, seat, lost) if seat == self._seat:  # else it asks again, once the controller has spoken
                self._begin_stream(sender, lost)
            case Had(number, position):
                self._confirm(number, position)
            case _ if type(body) in FOR_VECTORS:
                self._vectors.hear(sender, body, held.message.buffers)
        held.release()

    def finish(self, commits: list[Commit], now: float) -> None:
        """Computes deferred commits and lets the shard go on."""
        self._now = now
        self._apply(commits)
        self._outbox.flush()

    def in_turn(self, do: Callable[[], None]) -> None:
        """See `Outbox.in_turn`."""
        self._outbox.in_turn(do)

    def close(self, killed: bool = False) -> None:
        """Ends the recording, if there is one: with a checksum, or as what is left of a killed server."""
        if killed:
            for key in list(self._frames):
                self._let_go(key)
            self._outbox.clear()
        if self.parts is not None:
            self.parts.close()
        if self.recorder is None:
            return
        if killed:
            self.recorder.close()
        else:
            self.recorder.end(checksum(self.values.parts()), self._now)

    # ---- a follower in another process ------------------------------------------------------------------------------

    def _begin_stream(self, follower: PeerId, lost: int) -> None:
        """It gets all that there is, and what comes from now on. lost: the stream that it cannot go on with."""
        if isinstance(self.follower, Stream) and lost != self.follower.number:
            return  # it is under way
        if isinstance(self.follower, Stream) and self.follower.is_awaited:  # the controller may have it lead
            self._complain(self.follower)
            return
        self._streams += 1
        self.follower = stream = Stream(self._stream_box, follower, self._seat, self._streams, self.values)
        shard, found = self.shard, []
        for worker in range(len(shard.members)):
            stays = shard.membership.stays(worker)
            frames = [self._frames[worker, index, push.seq][0] for index, _, push in stays.pushes]
            found.append((stays, frames))
        stream.begin(shard.ledger, shard.slices.adopted, found)

    def _confirm(self, number: int, position: int) -> None:
        """Once it has all, nothing leaves that it could not go on from; and then it may lead, in this order."""
        stream = self.follower
        if not isinstance(stream, Stream) or stream.number != number:
            return
        was_whole = stream.is_whole
        stream.confirmed(position)
        stream.go_on()
        if stream.is_whole and not was_whole:
            self._await(stream)
            self._outbox.post(CONTROLLER, Copied(self.shard.shard, stream.seat, True))
        self._outbox.retry()

    def _await(self, stream: Stream) -> None:
        stream.is_awaited = True
        self._outbox.wait_for(stream)

    def _complain(self, stream: Stream) -> None:
        """The controller is to give up this follower. Until it has, everything waits for it."""
        stream.excuse()
        self._stream_box.post(CONTROLLER, Copied(self.shard.shard, stream.seat, False))

    def _drop_stream(self) -> None:
        """The controller will not let that follower lead."""
        self.follower = None
        self._outbox.wait_for(None)

    @property
    def is_alone(self) -> bool:
        """No other process has all that it has."""
        return not (isinstance(self.follower, Stream) and self.follower.is_whole)

    @property
    def has_unsent(self) -> bool:
        """Somebody reads slowly: `retry_unsent` should be called soon."""
        return bool(self._outbox or self._stream_box or (self.parts is not None and self.parts.is_open))

    def retry_unsent(self) -> None:
        """Sends again what a slow reader had no room for; goes on with a checkpoint, and says what is written."""
        if self.parts is not None:
            self.parts.go_on()
        self._tell_written()
        self._outbox.retry()
        self._stream_box.retry()
        if isinstance(self.follower, Stream):
            if self.follower.is_silent:
                self._complain(self.follower)
            if self.follower.is_behind and not self.follower.is_awaited:
                self._await(self.follower)
        self._stream_box.flush()

    def _tell_written(self) -> None:
        done = [] if self.parts is None else self.parts.take_done()
        for written in done:
            self._outbox.post(CONTROLLER, written)
        if done:
            self._outbox.flush()  # nobody may send anything any more

    # ---- deciding ---------------------------------------------------------------------------------------------------

    def _decide(self, sender: PeerId, body: Any, held: Held, more: bool) -> list[Action]:
        buffers = held.message.buffers
        if isinstance(body, Push):
            try:
                held.frames = self._payloads.frames_of(body, buffers)
            except FrameError as error:
                self.metrics.count("rejected_messages")
                return self.shard.on_bad_payload(body, str(error), self._now, more)
            self._counts.push_messages.n += 1
            self._counts.push_bytes.n += sum([buffer.nbytes for buffer in buffers])
        elif isinstance(body, Pull):
            if not body.late and self._answers.is_under_way(worker_peer(body.worker), body.id):
                return []  # asked again over a slow link: the answer is on its way
            if self.values.tables:
                keys = self._payloads.keys_of(body, buffers)
                self._answers.asked(worker_peer(body.worker), body.id, body.oldest, keys)
        elif isinstance(body, Read):
            if self._answers.is_under_way(sender, body.id):
                return []
            if self.values.tables:
                self._answers.asked(sender, body.id, body.id, self._payloads.keys_of(body, buffers) if buffers else {})
            return self.shard.read(sender, body, self._now, more)
        elif isinstance(body, Init):
            self._payloads.check_values(body.slice_E, buffers)
            return self.shard.on_init(body.worker, body.slice_E, self._now, more)
        return self.shard.handle(body, self._now, more)

    # ---- performing -------------------------------------------------------------------------------------------------

    def _perform(self, actions: list[Action], held: Held | None = None) -> None:
        listens = self.follower is not None or self.recorder is not None or self._watch is not None
        for action in actions:
            if type(action) in NUMBERS_ONLY:
                if listens:
                    self._replicate(cast(Record, action))
            elif isinstance(action, Send):
                self._outbox.post(action.to, action.body)
            elif isinstance(action, Keep):
                assert held is not None
                self._keep(action, held)
            elif isinstance(action, Apply):
                if self._defer is None:
                    self._apply(action.commits)
                else:
                    self._defer(action.commits)
            elif isinstance(action, Answer):
                self._answers.send(action)
            else:
                self._perform_rare(action, held)

    def _perform_rare(self, action: Action, held: Held | None) -> None:
        match action:
            case Added() | Adopted() | Left() | Resumed() | Sent():
                self._replicate(action)
            case Store(places, slices):
                assert held is not None
                for place, index in zip(places, slices, strict=True):
                    item = self.values.slices[index]
                    self.values.store(index, held.message.buffers[place].view(item.dtype))
            case Drop(keys):
                for key in keys:
                    self._let_go(key)
            case DropUnfinished(worker, kept_S):
                for key in [k for k in self._frames if k[0] == worker and k[2] > kept_S[k[1]]]:
                    self._let_go(key)
            case Entrust(stays) if self.follower is not None:
                keys = [(stays.worker, index, push.seq) for index, _, push in stays.pushes]
                self.follower.entrust(stays, [self._frames[key][0] for key in keys])
            case Forget(version_S):
                self.values.forget(version_S)
                if self.follower is not None:
                    self.follower.forget(version_S)
            case Take():
                assert self.parts is not None
                self.parts.take(action)
                self._tell_written()
            case Waited(worker, waited_for, seconds):
                self.metrics.observe("gate_wait", seconds, worker=worker, waited_for=waited_for)

    def _keep(self, keep: Keep, held: Held) -> None:
        held.left += len(keep.place_E)
        for place, index, seq in zip(keep.place_E, keep.slice_E, keep.seq_E, strict=True):
            self._frames[keep.worker, index, seq] = (held.frames[place], held)

    def _let_go(self, key: tuple[int, int, int]) -> None:
        if (frame := self._frames.pop(key, None)) is not None:
            frame[1].release()

    def _apply(self, commits: list[Commit]) -> None:
        kept, traces, applied = self._frames, self.metrics.traces, 0
        for commit in commits:
            index = commit.slice
            taken = [kept.pop((push.worker, index, push.seq)) for push in commit.contributions]
            frames = [frame for frame, _ in taken]
            if len(frames) > 1:
                self._check_written(commit, frames)
            if self.parts is not None:
                self.parts.before(index)
            began = self._clock() if traces else 0.0
            took = self.values.commit(commit, frames)
            if traces:
                self.metrics.span("apply", began, self._clock(), slice=index, bytes=self.values.slices[index].nbytes)
            if self.recorder is not None:
                self._applied[index, commit.version] = taken
                for _, held in taken:
                    held.left += 1
            if self.follower is not None:
                self._taken[index, commit.version] = _copied(frames, took)
            applied += bool(taken)
            for _, held in taken:
                held.release()
        self._counts.applies.n += applied
        self._counts.empty_commits.n += len(commits) - applied
        self._counts.staleness([commit.staleness for commit in commits if commit.contributions])
        self._perform(self.shard.on_applied(commits, self._now))

    def _check_written(self, commit: Commit, frames: Sequence[Frame]) -> None:
        """Where two workers have written different values into one element none is right: all of them are told."""
        item = self.values.slices[commit.slice]
        pairs = zip(commit.contributions, frames, strict=True)
        found = clash([(push.worker, frame.data.view(item.dtype)) for push, frame in pairs if frame.codec == WRITTEN])
        if found is None:
            return
        (one, of_one), (other, of_other) = found
        name = self.shard.keyspace.describe(self.shard.ledger.ids_S[commit.slice])
        why = (
            f"{name}: expected all workers that write into it to write the same, got {of_one:g} from worker {one} and "
            f"{of_other:g} from worker {other} at clock {commit.contributions[0].clock}"
        )
        for worker in {push.worker for push in commit.contributions}:
            incarnation = self.shard.ledger.incarnation_W[worker]
            self._outbox.post(worker_peer(worker), Rejected(incarnation, why, fenced=True))

    def _replicate(self, record: Record) -> None:
        self._enter(record)
        if self._watch is not None:
            self._watch(record)

    def _enter(self, record: Record) -> None:
        if self.recorder is not None:
            self._record(self.recorder, record)
        if isinstance(record, Added):
            new = [self.shard.keyspace.slices[i] for i in record.ids]
            self.values.add(new)
            self.metrics.gauge("slices", sum(item.trainable for item in self.values.slices))
            if self.follower is not None:
                self.follower.feed(record, (), new)
            return
        pieces: list[tuple[Mapping[str, Array], str]] = []
        if isinstance(record, Resumed):
            assert self.source is not None
            pieces = [self.source.piece(self.shard.ledger.ids_S[index]) for index in record.slices]
            for index, piece in zip(record.slices, pieces, strict=True):
                put(self.values, index, *piece)
        if isinstance(record, Adopted):
            self.values.optimizer = self.shard.optimizer
        if isinstance(record, Sent):
            for index in record.slices:
                self.values.remember(record.worker, index)
        if isinstance(record, Left) and self.own_views is not None:
            self.own_views.forget(worker_peer(record.worker))
        if self.follower is None:
            return
        payload: list[Array] = []
        frames: list[Frame] = []
        if isinstance(record, Commit):
            payload, frames = self._taken.pop((record.slice, record.version))
        elif isinstance(record, Initialised):
            payload = [self.values.initial(index) for index in record.slices]
        self.follower.feed(record, payload, frames=frames, pieces=pieces)

    def _record(self, recorder: Recorder, record: Record) -> None:
        """Hands over the record, and what it came about by: frames as they were sent, initial values, parameters."""
        frames: list[Frame] = []
        releases: list[Callable[[], None]] = []
        if isinstance(record, Added):
            new = self.shard.keyspace.parameters[self._registered :]
            self._registered += len(new)
            if table := next((parameter.name for parameter in new if parameter.buckets), ""):
                raise ConfigError(f"--record: expected arrays alone, got the table {table!r}; leave one of the two out")
            recorder.add(Registered(tuple(RecordedSpec.of(parameter) for parameter in new)), self._now)
        elif isinstance(record, Commit):
            taken = self._applied.pop((record.slice, record.version))
            frames, releases = [frame for frame, _ in taken], [held.release for _, held in taken]
        elif isinstance(record, Initialised):
            buffers = [self.values.current[index].hold() for index in record.slices]
            frames, releases = [Frame(RAW, buffer.array) for buffer in buffers], [buffer.release for buffer in buffers]
        recorder.add(record, self._now, frames, releases)

    def measure_tables(self) -> None:
        """How large they are by now."""
        sizes: dict[str, list[tuple[int, int, int]]] = {}
        for bucket in self.values.tables.values():
            sizes.setdefault(bucket.table, []).append((len(bucket), bucket.nbytes, bucket.life.gone))
        for name, of_buckets in sizes.items():
            rows, nbytes, gone = map(sum, zip(*of_buckets, strict=True))
            self.metrics.gauge("table_rows", rows, table=name)
            self.metrics.gauge("table_memory", nbytes, table=name)
            self.metrics.gauge("table_evictions", gone, table=name)

    # ---- sending ----------------------------------------------------------------------------------------------------

    def _refuse(self, sender: PeerId, error: Error, job: bytes) -> None:
        self.metrics.count("rejected_messages")
        body = Rejected(0, f"server:{self.shard.shard} refused: {error}", fenced=False)
        self._outbox.hand_over(sender, Message(wire.encode(job, body)), keep=False)


def _copied(frames: Sequence[Frame], took: Sequence[Array]) -> tuple[list[Array], list[Frame]]:
    """What a follower needs of a commit: what the optimizer took, or the frames where they are smaller or say more."""
    as_sent = not took or any(frame.codec in NOTES for frame in frames)  # of tables it took rows
    if as_sent or sum([frame.nbytes for frame in frames]) < sum([one.nbytes for one in took]):
        return [], [frame.copied() for frame in frames]
    return [one.copy() for one in took], []
