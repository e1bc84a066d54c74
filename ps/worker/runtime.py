"""The worker runtime, which joins a job and executes the script's pushes, pulls and ticks in the caller's thread."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeAlias

from ps.checkpoint.access_check import check_access
from ps.checkpoint.background_writer import CheckpointWriter
from ps.compression.parameter_override_frames import OptimizerOverride
from ps.keyspace import Options, Parameter
from ps.messages import Done
from ps.metrics import Metrics
from ps.tables.worker_table_api import Lookup, Table
from ps.transport.batching_send_queue import Outbox
from ps.types import CONTROLLER, Array, worker_peer
from ps.worker.encoding.factor_choice import SchemeSelector
from ps.worker.encoding.table_bucket_routing import NO_PULLED_ROWS, PulledRows
from ps.worker.io.clock_and_network import Driver
from ps.worker.io.event_loop import EventLoop
from ps.worker.io.factor_broadcast import FactorBroadcast
from ps.worker.io.join import enroll
from ps.worker.io.pipeline_p2p import Mailboxes
from ps.worker.ops.checkpoint import WorkerCheckpointer
from ps.worker.ops.dataset_cursor import Datasets
from ps.worker.ops.local_sgd_checkpoint import ReplicaRestorer
from ps.worker.ops.overlapped_local_sgd import OverlappedSync
from ps.worker.ops.pull import PullFuture
from ps.worker.ops.push import PushedGradients, Pusher
from ps.worker.ops.registration import Registrar
from ps.worker.ops.rejoin import Rejoiner
from ps.worker.ops.resumed_job import ResumedJob, describe_names
from ps.worker.ops.step_timer import StepTimer
from ps.worker.ops.training_loop_misuse import LoopChecker
from ps.worker.ops.value_and_option_overrides import OverrideQueue

Lookups: TypeAlias = Mapping[str, Lookup]  # embedding-table lookups by table name
NO_LOOKUPS: Lookups = {}


class Worker(EventLoop):
    """A complete worker: the event loop, the push and pull operations, and the features that the run enables."""

    def __init__(
        self, driver: Driver, job: bytes, rank: int, timeout_s: float = 60.0, checks_store: bool = False
    ) -> None:
        metrics = Metrics()
        outbox = Outbox(driver.send_nowait, metrics, job)
        enrolled = enroll(driver, outbox, job, rank, timeout_s)
        driver.set_address(worker_peer(enrolled.rank))
        is_optional = False
        try:
            super().__init__(driver, outbox, metrics, job, enrolled)
            is_optional = self.is_optional
            if checks_store:  # pointless in the controller's own process
                check_access(self.config.checkpoint_dir, job, timeout_s, tolerates_outage=self.joins_late)
            self._join()
        except Exception as error:  # other workers may already be waiting for this one
            outbox.post(CONTROLLER, Done(enrolled.rank, enrolled.incarnation, str(error)[:1000], is_optional))
            outbox.flush()
            raise

    def _join(self) -> None:
        self.p2p = Mailboxes(self) if self.config.parts > 1 else None
        self.broadcast = FactorBroadcast(self) if self.config.factors == "workers" else None
        self.schemes = SchemeSelector(self.keyspace, self.session, self.arrays.encoder, self.config)
        self.registrar = Registrar(self, self.schemes)
        self.loop_checker, self.step_timer = LoopChecker(self), StepTimer(self)
        folder = self.config.checkpoint_dir
        self.checkpointer = WorkerCheckpointer(
            self,
            None if folder is None else CheckpointWriter(folder, self.driver.synchronous_writes, self.config.timeout_s),
        )
        self.datasets = Datasets(self)
        self.overrides = OverrideQueue(self)
        self.pusher = Pusher(self, self.overrides, self.schemes, self.loop_checker, self.checkpointer)
        self.resumed_job = ResumedJob(self) if folder is not None and self.config.resume.isdecimal() else None
        self._restores_from: ResumedJob | None = None  # set from a registration until the pull that completes it
        self._trainable: dict[str, bool] = {}  # parameters that were frozen or unfrozen when the job resumed
        if self.resumed_job is not None:
            self.session.first_clock = self.resumed_job.first_clock
        self._overlapped_sync = OverlappedSync(self) if self.session.cadence.overlap else None
        self.perform(self.session.join(self.driver.now()))
        self.wait(lambda: self.session.is_joined, self.config.timeout_s, self.stalls.describe_silent_shards)
        self.start_clock = int(self.session.clock)
        self.rejoiner = Rejoiner(self, self.datasets)
        self.rejoiner.before_rejoin.append(self.checkpointer.forget_attempt)
        self.rejoiner.on_rejoin.append(self.overrides.discard)

    # ---- registration -----------------------------------------------------------------------------------------------

    def register(
        self, values: Mapping[str, Array | Table], options: Mapping[str, Options], optimizer: str, timeout_s: float
    ) -> None:
        """Register parameters. After a resume, the optimizer and what is frozen may differ from the checkpoint."""
        job, is_first = self.resumed_job, not self.registrar.count
        self.registrar.register(
            values, options if job is None else job.with_saved_layout(options), optimizer, timeout_s
        )
        if job is None:
            return
        if job.must_restore_steps and not (self.has_ticked or self.registrar.is_sole_writer):
            self._restores_from = job
        if is_first:
            job.announce("the script's server optimizer", job.manifest.optimizer, optimizer)
        parameters = [p for p in map(self.keyspace.parameter, values) if p.master.startswith("float")]
        changed = {p.name: p.options.frozen for p in parameters if p.options.frozen != options[p.name].frozen}
        self._trainable |= changed
        if unfrozen := [name for name, is_trained in changed.items() if is_trained]:
            spec = self.config.optimizer or self.session.model.OPTIMIZER  # servers train frozen slices by override
            self.overrides.set_optimizer(unfrozen, OptimizerOverride(spec, self.optimizer.lr, 0))
            job.announce(describe_names(unfrozen), "frozen", "trained")
        if frozen := [name for name, is_trained in changed.items() if not is_trained]:
            job.announce(describe_names(frozen), "trained", "frozen")

    def is_trainable(self, parameter: Parameter) -> bool:
        """Return whether this run's script registered a parameter as trainable."""
        return self._trainable.get(parameter.name, parameter.trainable)

    # ---- push, pull, tick -------------------------------------------------------------------------------------------

    def push_pull_later(
        self,
        grads: PushedGradients,
        weight: float,
        names: list[str],
        outputs: dict[str, Array],
        timeout_s: float,
        lookups: Lookups = NO_LOOKUPS,
    ) -> PullFuture:
        """Push gradients, finish the clock and start a pull.

        When possible, the tick and the pull are sent before the push, so that downloads overlap with the upload.
        """
        session, pusher = self.session, self.pusher
        if (
            session.cadence.accumulates
            or session.cadence.lazy
            or (self.p2p is not None and self.p2p.needs_acks_before_tick)
        ):
            pusher.push(grads, weight, True, timeout_s)
            self.tick(timeout_s)
            return self.pull_later(names, outputs, timeout_s, lookups)
        prepared = pusher.prepare(grads, weight, True, timeout_s)
        ids, _ = pusher.buffer_partial_bundles(prepared)
        pusher.flush_bundles()
        entry, chunks = session.push(ids, weight, self.driver.now(), prepared.frame_sizes)
        self._end_clock()
        if session.by_version and self.checkpointer.is_due:  # the hold must come between the push and the pull
            self.payloads.send(entry, chunks, prepared.get_gradient)
            self.checkpointer.capture()
            return self.pull_later(names, outputs, timeout_s, lookups)
        pull = self._begin_pull(names, outputs, timeout_s, lookups)  # no poll: the push has no frames yet
        try:
            self.payloads.send(entry, chunks, prepared.get_gradient)
        except BaseException:
            pull.end()
            raise
        self.outbox.flush()  # reach the servers that received no chunk of the push
        return pull

    def pull(
        self, names: list[str], outputs: dict[str, Array], timeout_s: float, lookups: Lookups = NO_LOOKUPS
    ) -> None:
        """Fill `outputs` from the servers, or from the cache where the consistency model allows it."""
        if (job := self._restores_from) is not None:
            self._restores_from = None
            self._pull_resumed(job, names, outputs, timeout_s)
        else:
            self.pull_later(names, outputs, timeout_s, lookups).now()

    def _pull_resumed(self, job: ResumedJob, names: list[str], outputs: dict[str, Array], timeout_s: float) -> None:
        """Pull newly registered parameters, as this worker held them at the checkpoint."""
        session = self.session
        # The workers' saved clocks may be further apart than the bound, and the slowest may be at a start-up barrier.
        if not session.by_version:
            session.pull_clock_max = job.slowest_clock if session.is_lockstep else 0
        try:
            if session.cadence.carries == "delta" and job.model.cadence.carries == "delta":
                restorer = ReplicaRestorer(self, job)
                restorer.restore(self.keyspace.slice_ids(names), timeout_s)
                if self._overlapped_sync is not None and restorer.has_same_cadence:
                    self._overlapped_sync.cancel()
                    self._overlapped_sync.begin(timeout_s)
            self.pull_later(names, outputs, timeout_s).now()
        finally:
            session.pull_clock_max = None

    def pull_later(
        self, names: list[str], outputs: dict[str, Array], timeout_s: float, lookups: Lookups = NO_LOOKUPS
    ) -> PullFuture:
        """Start a pull. The caller must wait for the returned future or cancel it."""
        if self.session.by_version:
            self.checkpointer.before_quorum_pull()
        self.poll()
        pull = self._begin_pull(names, outputs, timeout_s, lookups)
        self.outbox.flush()
        return pull

    def pull_final(self, names: list[str], timeout_s: float) -> dict[str, Array]:
        """Return the servers' exact values, which also replace the cache without blending. Call `finish` first."""
        arrays = self.arrays
        self.session.exact_slices = frozenset(arrays.slices_with_compressed_pulls)
        outputs, arrived = arrays.allocate_outputs(names, None), dict[int, Array]()
        entry = self.start_pull(self.keyspace.slice_ids(names), outputs, arrived if arrays.has_cache else None)
        PullFuture(self, entry, outputs, timeout_s).now()
        for slice_id, values_N in arrived.items():
            arrays.cache.pop(slice_id, None)
            arrays.store(slice_id, values_N)
        return outputs

    def _begin_pull(
        self, names: list[str], outputs: dict[str, Array], timeout_s: float, lookups: Lookups
    ) -> PullFuture:
        arrays, ids = self.arrays, self.keyspace.slice_ids(names)
        self.loop_checker.on_fetch()
        if self.session.outdated:
            self.session.outdated.difference_update(ids)
        self.pusher.before_pull(ids)
        to_fetch = self.session.slices_to_fetch(ids)
        rows = PulledRows(self.keyspace, lookups) if lookups else NO_PULLED_ROWS
        requested = sorted([*to_fetch, *rows.slices]) if lookups else to_fetch
        entry = self.start_pull(requested, outputs, rows=rows) if requested else None
        if len(to_fetch) < len(ids):
            for slice_id in sorted(set(ids).difference(to_fetch)):
                arrays.deliver(slice_id, arrays.cache[slice_id], outputs)
        return PullFuture(self, entry, outputs, timeout_s, lookups)

    def tick(self, timeout_s: float) -> None:
        """Finish the current clock, and send the accumulated updates if it ends a round."""
        self.poll()
        if self.checkpointer.hold is not None and self.session.is_tick_reported:
            self.checkpointer.await_release()
        ends_round = self.session.is_push_due
        if ends_round:
            self.session.skip_to_exchange()
        if self._overlapped_sync is not None:  # merge before sending; skipped clocks count toward the overlap
            self._overlapped_sync.merge_if_due(timeout_s)
        if ends_round and self.arrays.accumulators:
            self.pusher.send_accumulated(timeout_s)
        self.pusher.flush_bundles()
        if self.p2p is not None and self.p2p.needs_acks_before_tick:
            self.flush_p2p(timeout_s)
        self._end_clock()
        if ends_round and self._overlapped_sync is not None:
            self._overlapped_sync.begin(timeout_s)
        self.outbox.flush()

    def _end_clock(self) -> None:
        self.perform(self.session.tick(self.driver.now()))
        self.has_ticked = True
        self.loop_checker.on_tick()

    def flush_p2p(self, timeout_s: float) -> None:
        """Wait until peers have acknowledged all p2p messages, which this worker cannot resend once it has exited."""
        if self.p2p is None:
            return
        p2p, self.blocker = self.p2p, None

        def is_done() -> bool:
            return p2p.unacked_peer() < 0 or self.stopped is not None

        self.wait(is_done, timeout_s, self.stalls.describe_flush, lambda: p2p.request_status(p2p.unacked_peer()))

    def linger_for_peers(self, timeout_s: float) -> None:
        """Wait until no peer would need this worker's p2p messages again after a restart."""
        if self.p2p is None or self.is_leaving:  # this worker will be restarted, or its whole pipeline is ending
            return
        p2p, self.blocker = self.p2p, None
        p2p.end()

        def retry() -> None:
            p2p.poll_peer(p2p.dependent_peer())
            p2p.request_status(p2p.dependent_peer())

        def is_done() -> bool:
            return p2p.dependent_peer() < 0 or self.stopped is not None

        self.wait(is_done, timeout_s, self.stalls.describe_close, retry)

    def finish(self, timeout_s: float) -> None:
        """Flush the updates of unfinished rounds before closing.

        Raise ConfigError if the script pushed but never ticked.
        """
        if self.is_leaving and self.config.parts > 1 and self.config.keep_versions:
            return  # the other stages have not finished this round, so the next incarnation repeats it
        self.flush_p2p(timeout_s)
        if self.loop_checker.needs_final_tick():
            self.tick(timeout_s)
        while self.arrays.accumulators:
            self.session.skip_to_exchange()
            self.tick(timeout_s)
        if self._overlapped_sync is not None:
            self._overlapped_sync.cancel()

    def settle(self, call: str, timeout_s: float) -> None:
        """Wait until the servers have acknowledged all pushes and ticks.

        On timeout, raise DeadlineError naming `call`.
        """
        self.pusher.flush_bundles()
        self.wait(lambda: self.session.is_settled, timeout_s, lambda: f"{call}: {self.stalls.describe_pushes()}")
