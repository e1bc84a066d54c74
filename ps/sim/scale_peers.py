"""The servers and workers of a payload-free simulation, which mirror the real runtimes without arrays or threads."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from random import Random
from typing import Any, TypeAlias

from ps.messages import Join, PlaceSlices, PullReply, PushStatus, Spec
from ps.server.build import build_shard
from ps.server.core.actions import Action, AnswerPull, ApplyCommits, ReportPullWait, SendAfterReplies
from ps.server.core.actions import ShardSend as ServerSend
from ps.server.core.log_records import Commit, Record
from ps.sim.network import Processor
from ps.sim.scale_context import ScaleContext
from ps.transport.priorities import LAST_PRIORITY, send_priority
from ps.types import CONTROLLER, PeerId, WorkerId, server_peer, worker_peer
from ps.wire import CHUNK_BYTES, SLICE_BYTES_MIN
from ps.worker.core.actions import Action as WorkerAction
from ps.worker.core.actions import PushSettled, SendToShard
from ps.worker.core.retransmit import Key, RetransmitTimers
from ps.worker.core.session import Session

Steps: TypeAlias = Generator[float | None, None, None]  # yields seconds to spend, or None to wait for a message
INCARNATION = 1


class ShardPeer:
    """A shard state machine with a simulated CPU, mirroring `ps.server.runtime`."""

    def __init__(self, context: ScaleContext, number: int) -> None:
        self.context, self.number, self.peer = context, number, server_peer(number)
        self.shard = build_shard(context.config, number)
        self.processor = Processor(context)
        self._posted: dict[PeerId, list[Any]] = {}
        context.server_receivers[self.peer] = self.arrive
        specs = tuple(Spec.from_parameter(parameter) for parameter in context.keyspace.parameters)
        self.perform(self.shard.handle(PlaceSlices(0, specs, 1, context.placed.shard_S), 0.0))
        self.perform(self.shard.on_init(0, context.placed.slices_on(number).tolist(), 0.0))

    def join_worker(self, rank: WorkerId) -> Any:
        """Join a worker before the simulation starts and return the shard's reply."""
        self._posted.clear()
        self.perform(self.shard.handle(Join(rank, INCARNATION), 0.0))
        [body] = self._posted.pop(worker_peer(rank))
        return body

    def arrive(self, bodies: list[Any]) -> None:
        """Queue a received batch of messages on the server's CPU."""
        self.processor.do(self.context.network.server_message_s, partial(self._receive, bodies))

    def _receive(self, bodies: list[Any]) -> None:
        now, more = self.context.now, len(bodies) > 1
        for body in bodies:
            self.perform(self.shard.handle(body, now, more))
        if more:
            self.perform(self.shard.end_batch(now))
        self._flush()

    def perform(self, actions: list[Action]) -> None:
        """Perform shard actions as `ps.server.runtime.Server` does, but without arrays."""
        for action in actions:
            if isinstance(action, ServerSend):
                if action.to != CONTROLLER:
                    self._posted.setdefault(action.to, []).append(action.body)
            elif isinstance(action, SendAfterReplies):
                self._flush()
                self._transmit(action.to, [action.body], 0, LAST_PRIORITY)
            elif isinstance(action, AnswerPull):
                self._answer(action)
            elif isinstance(action, ApplyCommits):
                self._apply(action.commits)
            elif isinstance(action, ReportPullWait):
                self.context.outcome.waited_s[action.worker, action.waited_for] += action.seconds
            elif self.context.watch is not None and isinstance(action, Record):
                self.context.watch(self.number, action)

    def _apply(self, commits: list[Commit]) -> None:
        if (seconds := self.context.network.apply_s(self.shard, commits)) > 0:
            self.processor.do_first(seconds, partial(self._finish, commits))
        else:
            self._applied(commits)

    def _finish(self, commits: list[Commit]) -> None:
        self._applied(commits)
        self._flush()

    def _applied(self, commits: list[Commit]) -> None:
        outcome = self.context.outcome
        for commit in commits:
            if commit.contributions:
                outcome.staleness[commit.staleness] += 1
        self.perform(self.shard.on_applied(commits, self.context.now))

    def _answer(self, answer: AnswerPull) -> None:
        ids, bytes_S = [self.shard.ledger.ids_S[index] for index in answer.slices], self.context.pull_bytes
        first = nbytes = sent = 0
        for position, size in enumerate([bytes_S[slice_id] for slice_id in ids], 1):
            nbytes += max(size, SLICE_BYTES_MIN)
            sent += size
            if nbytes >= CHUNK_BYTES or position == len(ids):
                chunk = slice(first, position)
                columns = (ids[chunk], answer.version_E[chunk], answer.min_clock_E[chunk])
                values = PullReply(answer.id, *columns, answer.lr, answer.lr_multiplier)
                bodies = [*self._posted.pop(answer.to, ()), values]
                self._transmit(answer.to, bodies, sent, send_priority(answer.id, values.slice_E[0]))
                first, nbytes, sent = position, 0, 0

    def _flush(self) -> None:
        if self._posted:
            posted, self._posted = self._posted, {}
            for to, bodies in posted.items():
                self._transmit(to, bodies, 0)

    def _transmit(self, to: PeerId, bodies: list[Any], nbytes: int, priority: int = 0) -> None:
        receive = self.context.worker_receivers[to]
        self.context.send(self.peer, to, bodies, nbytes, partial(receive, self.number, bodies, nbytes), priority)


class _NoRetransmit(RetransmitTimers):
    """A retransmission schedule that never fires, since this simulation loses no messages."""

    def record_send(self, key: Key, now: float) -> None:
        pass

    def postpone(self, key: Key, now: float) -> None:
        pass


class WorkerPeer:
    """A worker session with a synthetic training loop, mirroring `ps.worker.runtime`."""

    def __init__(self, context: ScaleContext, rank: int, random: Random, servers: list[ShardPeer]) -> None:
        self.context, self.random, self.peer = context, random, worker_peer(rank)
        config = context.config
        model = config.model()
        self.cadence = model.cadence
        self.session = Session(
            rank, INCARNATION, model, config.servers, context.overlays, inflight_clocks=config.inflight_clocks
        )
        self.session.resends = _NoRetransmit(config.resend_s)
        self.session.add_slices(context.placed.shard_S.tolist(), context.nbytes_S)
        for shard, server in enumerate(servers):
            self.session.handle(shard, server.join_worker(self.session.rank), 0.0)
        self.all_S = list(range(len(context.nbytes_S)))
        self.is_finished = self._is_waiting = False
        self._inbox: deque[tuple[int, list[Any], int]] = deque()
        self._posted: dict[PeerId, list[Any]] = {}
        self._queries: deque[SendToShard] = deque()
        self._steps = self._train()
        context.worker_receivers[self.peer] = self.arrive

    def arrive(self, shard: int, bodies: list[Any], nbytes: int) -> None:
        """Deliver a batch of messages with `nbytes` of payload, waking the training loop if it is waiting."""
        self._inbox.append((shard, bodies, nbytes))
        if self._is_waiting:
            self.resume()

    def resume(self) -> None:
        """Run the training loop until it waits for a message or spends virtual time."""
        self._is_waiting = False
        for seconds in self._steps:
            if seconds is None:
                self._is_waiting = True
            else:
                self.context.at(self.context.now + seconds, self.resume)
            return
        self.is_finished = True

    # ---- the training loop ------------------------------------------------------------------------------------------

    def _train(self) -> Steps:
        context, session, end_CW = self.context, self.session, self.context.outcome.end_CW
        yield from self._pull(self.all_S)
        end_CW[0, session.rank] = context.now
        for clock in range(1, context.clocks + 1):
            if seconds := context.profile.compute_s(session.rank, self.random):
                yield seconds
            yield from self._push_pull()
            end_CW[clock, session.rank] = context.now
        yield from self._wait_until(lambda: session.is_settled)
        self._perform(session.leave(context.now))
        yield from self._wait_until(lambda: session.has_left)

    def _push_pull(self) -> Steps:
        session, context, cadence = self.session, self.context, self.cadence
        yield from self._poll()
        if cadence.accumulates or cadence.lazy:
            if not cadence.accumulates:
                yield from self._push()
            elif session.is_push_due:
                session.skip_to_exchange()
                if cadence.elastic is not None:
                    yield from self._fetch(self.all_S)
                yield from self._push()
            yield from self._poll()
            self._perform(session.tick(context.now))
            yield from self._flush()
            yield from self._pull(session.slices_to_fetch(self.all_S))
            return
        yield from self._wait_until(lambda: not session.must_wait(self.all_S))
        _, chunks = session.push(self.all_S, 1.0, context.now)
        self._perform(session.tick(context.now))
        _, requests = session.pull(self.all_S, context.now)
        self._perform(requests)
        yield from self._send(chunks)
        yield from self._wait_until(lambda: not session.pulls)

    def _push(self) -> Steps:
        session = self.session
        yield from self._wait_until(lambda: not session.must_wait(self.all_S))
        yield from self._send(session.push(self.all_S, 1.0, self.context.now)[1])

    def _pull(self, ids: list[int]) -> Steps:
        yield from self._poll()
        if ids:
            yield from self._fetch(ids)

    def _fetch(self, ids: list[int]) -> Steps:
        session = self.session
        self._perform(session.pull(ids, self.context.now)[1])
        yield from self._wait_until(lambda: not session.pulls)

    # ---- messages ---------------------------------------------------------------------------------------------------

    def _wait_until(self, done: Callable[[], bool]) -> Steps:
        while not done():
            if self._posted or self._queries:
                yield from self._flush()
            if not self._inbox:
                yield None
            yield from self._receive_next()
        yield from self._flush()

    def _poll(self) -> Steps:
        while self._inbox:
            yield from self._receive_next()
        yield from self._flush()

    def _receive_next(self) -> Steps:
        shard, bodies, nbytes = self._inbox.popleft()
        if seconds := self.context.network.decode_s(nbytes):
            yield seconds
        now = self.context.now
        for body in bodies:
            if actions := self.session.handle(shard, body, now):
                self._perform(actions)

    def _perform(self, actions: list[WorkerAction]) -> None:
        for action in actions:
            if isinstance(action, SendToShard) and action.is_query:
                self._queries.append(action)
            elif isinstance(action, SendToShard):
                self._posted.setdefault(action.to, []).append(action.body)
            elif isinstance(action, PushSettled):
                self.context.outcome.refused += sum([code is PushStatus.LATE for code, _ in action.final.values()])

    def _flush(self) -> Steps:
        if self._posted:
            posted, self._posted = self._posted, {}
            for to, bodies in posted.items():
                yield from self._transmit(to, bodies, 0)
        while self._queries:
            query = self._queries.popleft()
            yield from self._transmit(query.to, [query.body], 0, LAST_PRIORITY)

    def _send(self, chunks: list[WorkerAction]) -> Steps:
        for chunk in chunks:
            assert isinstance(chunk, SendToShard)
            nbytes = sum([self.context.push_bytes[slice_id] for slice_id in chunk.body.slice_E])
            bodies = [*self._posted.pop(chunk.to, ()), chunk.body]
            yield from self._transmit(chunk.to, bodies, nbytes, self.session.priority(chunk))
        yield from self._flush()

    def _transmit(self, to: PeerId, bodies: list[Any], nbytes: int, priority: int = 0) -> Steps:
        if seconds := self.context.network.encode_s(nbytes):
            yield seconds
        receive = self.context.server_receivers[to]
        self.context.send(self.peer, to, bodies, nbytes, partial(receive, bodies), priority)
