"""Rejoining a job that has continued without this worker during a network outage.

The worker enrolls as a new incarnation inside the call that is blocked, and that call then completes at the job's
clock. If the job records its data position, the others have taken over its batches, so it discards its unapplied
updates. Otherwise it pushes them again.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress

from ps.errors import DeadlineError, PeerError
from ps.messages import Enroll, EnrollReply, Join
from ps.messages.data_progress import STEP_CLOCKS_MAX
from ps.messages.outage import Dropped
from ps.types import CONTROLLER, Array, PeerId, WorkerId, server_peer
from ps.worker.core.actions import PullEntry, PushEntry
from ps.worker.io.event_loop import EventLoop
from ps.worker.io.feature_hooks import FeatureHooks
from ps.worker.ops.dataset_cursor import Datasets

log = logging.getLogger("ps")

NOTICE_S = 5.0  # a server's refusal can arrive this long before the controller's explanation


class _DroppedAgainError(Exception):
    """Another outage has interrupted the rejoin."""


class Rejoiner:
    """The component that turns a worker's fencing into a rejoin, if an outage has caused it.

    Attributes:
        before_rejoin: Callbacks that end the old incarnation's exchanges with the controller.
        on_rejoin: Callbacks that reset other components, once the worker has its new clock.
        obstacle: What ties the script to its old clock, so that it has to start over instead. Empty if nothing does.
        may_restart: The process can start over alone, which a member of a process group cannot.
    """

    def __init__(self, worker: EventLoop, datasets: Datasets) -> None:
        self._worker, self._session, self._datasets = worker, worker.session, datasets
        self.before_rejoin: list[Callable[[], None]] = []
        self.on_rejoin: list[Callable[[], None]] = []
        self.obstacle = "its connections to other workers" if worker.config.workers_meet else ""
        self.may_restart = True
        self._is_rejoining = False
        self._enrolled: list[EnrollReply] = []
        worker.features.enable(FeatureHooks({Dropped: self._on_dropped, EnrollReply: self._on_enrolled}))
        worker.on_fenced = self._recover

    def _on_dropped(self, sender: PeerId, body: Dropped, buffers: Sequence[Array]) -> None:
        if body.incarnation == self._worker.incarnation:
            self._worker.is_dropped = True
            self._session.fenced = f"Worker {self._worker.rank} was declared lost during a network outage."

    def _on_enrolled(self, sender: PeerId, body: EnrollReply, buffers: Sequence[Array]) -> None:
        if self._is_rejoining:
            self._enrolled.append(body)
            self._worker.incarnation, self._worker.is_dropped = body.incarnation, False

    def _recover(self) -> None:
        """Rejoin if the job has dropped this worker in an outage. Otherwise raise PeerError."""
        worker, session = self._worker, self._session
        if self._is_rejoining:
            if worker.is_dropped:
                raise _DroppedAgainError
            session.fenced = None  # a server has learned of the next loss before this worker has
            return
        reason, old_clock, self._is_rejoining = session.fenced, session.clock, True
        pushes, pulls = session.suspend()
        try:
            self._await_notice(reason)
            if session.skip_leave():  # it has finished, and the shards no longer wait for it
                return
            while worker.is_dropped:
                with suppress(_DroppedAgainError):
                    self._enroll()
                session.fenced = None
        except BaseException:
            session.fenced, session.incarnation, worker.on_fenced = reason, worker.incarnation, lambda: None
            raise
        finally:
            self._is_rejoining = False
        log.warning("Worker %d has rejoined after an outage: clock %d -> %d.", worker.rank, old_clock, session.clock)
        self._resume(pushes, pulls, old_clock)

    def _await_notice(self, reason: str | None) -> None:
        worker, driver = self._worker, self._worker.driver
        started_at, has_outages = driver.now(), driver.has_network or driver.partitioned_at > -math.inf
        while not worker.is_dropped:
            is_expected = has_outages and worker.config.on_worker_loss == "drop" and worker.stopped is None
            remaining_s = max(started_at, driver.partitioned_at) + NOTICE_S - driver.now()
            if not is_expected or remaining_s <= 0 or driver.now() > started_at + worker.config.outage_s:
                raise PeerError(reason)
            with suppress(DeadlineError, _DroppedAgainError):
                worker.wait(lambda: worker.is_dropped, remaining_s, str)
        self._session.fenced = None

    def _enroll(self) -> None:
        """Wait until the outage has ended, and then join the controller and the servers."""
        worker, session = self._worker, self._session
        session.suspend()
        self._await_servers()
        if obstacle := self._find_obstacle():
            reason = (
                f"Worker {worker.rank} was declared lost during a network outage, and {obstacle} cannot skip ahead."
            )
            if self.may_restart:
                worker.driver.restart_process(worker.rank, reason)
            raise PeerError(f"{reason} Restart it, or run with --on-worker-loss wait.")
        for callback in self.before_rejoin:
            callback()
        self._enrolled.clear()
        worker.post(CONTROLLER, Enroll(WorkerId(worker.rank), False, worker.incarnation))
        self._wait(lambda: bool(self._enrolled), lambda: "rejoining: the controller has not replied")
        enrolled = self._enrolled.pop()
        worker.barriers = worker.barrier_opened = enrolled.barriers
        worker.epoch_ended, session.incarnation = enrolled.epochs - 1, worker.incarnation
        worker.perform(session.join(worker.driver.now()))
        self._wait(lambda: session.is_joined, worker.stalls.describe_silent_shards)

    def _await_servers(self) -> None:
        """Wait until every server answers. It refuses the old incarnation, which changes nothing."""
        worker, since = self._worker, self._worker.driver.now()

        def silent() -> list[int]:
            return [s for s in range(worker.config.servers) if self._session.last_seen.get(s, -math.inf) < since]

        def probe() -> None:
            for shard in silent():
                worker.post(server_peer(shard), Join(WorkerId(worker.rank), worker.incarnation))

        probe()
        self._wait(lambda: not silent(), lambda: f"rejoining: no reply from server {silent()[0]}", probe)

    def _wait(
        self, done: Callable[[], bool], describe: Callable[[], str], retry: Callable[[], None] | None = None
    ) -> None:
        worker = self._worker
        worker.wait(lambda: done() or worker.stopped is not None, worker.config.outage_s, describe, retry)
        if worker.stopped is not None:
            raise PeerError(f"Worker {worker.rank} was unreachable, and the job has ended: {worker.stopped.reason}")

    def _find_obstacle(self) -> str:
        if not self._worker.has_ticked:
            return "its setup code"
        is_tied = any(data.is_in_loop and not data.can_reopen() for data in self._datasets.values())
        return self.obstacle or ("its data loop" if is_tied else "")

    def _resume(self, pushes: list[PushEntry], pulls: list[PullEntry], old_clock: int) -> None:
        worker, session, arrays = self._worker, self._session, self._worker.arrays
        datasets = [data for data in self._datasets.values() if data.spec is not None]
        recorded_until = max((data.loop_end_clock for data in datasets), default=0)  # others repeat earlier updates
        if any(data.is_in_loop for data in datasets):  # until the loop has reopened its dataset
            session.discards_until = session.clock + STEP_CLOCKS_MAX
        if old_clock - old_clock % session.cadence.stretch < recorded_until or session.cadence.carries == "delta":
            arrays.accumulators.clear()
        if session.cadence.carries == "delta" and session.cadence.elastic is None:
            session.outdated = {i for i in arrays.cache if arrays.is_trained(i)}
        if session.cadence.elastic is None:
            arrays.cache.clear()
        for data in datasets:
            data.reset()
        for callback in self.on_rejoin:
            callback()
        is_late = session.is_lockstep and session.cadence.accumulates  # a whole round on outdated parameters
        for entry in pushes:
            self._push_again(entry, is_wanted=bool(entry.weight) and entry.clock >= recorded_until and not is_late)
        for pull in pulls:
            if worker.payloads.pull_targets[pull.id].outputs:
                session.outdated.difference_update(i for ids, _ in pull.missing.values() for i in ids)
            worker.perform(session.repeat_pull(pull, worker.driver.now()))
        worker.reports.report(worker.driver.now(), force=True)

    def _push_again(self, old: PushEntry, is_wanted: bool) -> None:
        """Push the slices that the servers have not received at the new clock, or discard them."""
        worker, session = self._worker, self._session
        frames = worker.arrays.frames.pop(old.id, {})
        ids = [i for i in old.open if is_wanted and not session.was_received(i, old.open[i][0])]
        if ids:
            entry, chunks = session.push(ids, old.weight, worker.driver.now(), old.frame_sizes)
            worker.payloads.send(entry, chunks, frames.pop)
        worker.arrays.pool.release([frame.buffer for frame in frames.values()])
