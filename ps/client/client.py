"""The `Client` class, which combines the client mixins with job control, data epochs and shutdown."""

from __future__ import annotations

import math
import os
import traceback
from collections.abc import Callable
from typing import Any, SupportsFloat

from ps.client.base import synchronized
from ps.client.collectives import CollectivesMixin
from ps.client.exit_state import ExitStateMixin, is_clean_exit
from ps.client.lbfgs import LbfgsMixin
from ps.client.model_refresh import RefreshMixin
from ps.client.pipeline_p2p import P2PMixin
from ps.client.state_entry import StateEntry
from ps.client.validation import checked_number
from ps.config.conflict_features import DYNAMIC_LOCAL_STEPS
from ps.config.conflicts import check_conflicts
from ps.errors import ConfigError
from ps.messages import Barrier, Done, EpochDone, ExamplesSkipped, SetLr, Stop
from ps.types import Clock, WorkerId
from ps.worker.ops.data_leases import DatasetLeases, enable_leases
from ps.worker.runtime import Worker

REASON_BYTES_MAX = 8000
ALL_BARRIERS = 1 << 32  # more barriers than any script reaches


@synchronized(
    "register", "pull", "pull_later", "push", "step_to", "tick", "push_pull", "push_pull_later", "measure_link",
    "step_by", "write", "minimize", "minimise", "log", "barrier", "set_lr", "epoch_ended", "send", "receive",
    "close",
)  # fmt: skip
class Client(LbfgsMixin, RefreshMixin, ExitStateMixin, P2PMixin, CollectivesMixin):
    """A worker's connection to the parameter servers. Get one from `ps.connect()` or `LocalCluster.run`.

    Calls from several threads, such as an evaluation thread, run one at a time. Blocking calls accept a `timeout` in
    seconds and raise a `DeadlineError` that names the missing peer. By default they wait as long as the other workers
    make progress.
    """

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker)
        self._leases: dict[str, DatasetLeases] = {}  # by dataset name
        self._diverged: set[str] = set()  # metrics whose last value was not finite
        self.on_close: Callable[[], None] = lambda: None  # ends an embedded cluster, or the handling of SIGTERM

    # ---- job control ------------------------------------------------------------------------------------------------

    def log(self, **values: SupportsFloat) -> None:
        """Report training metrics for the current clock to the dashboard, stop rules and sweeps.

        Args:
            **values: Numbers by metric name. NaN and Inf are dropped; the `nonfinite_log` gauge shows the metrics whose
                latest value was dropped.
        """
        self._check_open("log")
        try:
            "".join(values).encode()
        except UnicodeEncodeError:  # names derived from file paths may contain surrogates
            raise ConfigError(f"log: expected metric names that are valid Unicode, got {list(values)!a}") from None
        numbers = {name: checked_number(f"log: {name}", value) for name, value in values.items()}
        finite = {name: value for name, value in numbers.items() if math.isfinite(value)}
        for name in numbers.keys() - finite.keys() - self._diverged:
            self._worker.metrics.gauge("nonfinite_log", 1, metric=name)
        for name in finite.keys() & self._diverged:
            self._worker.metrics.gauge("nonfinite_log", 0, metric=name)
        self._diverged = (self._diverged | numbers.keys()) - finite.keys()
        self._worker.reports.log(tuple(finite), tuple(finite.values()))

    def barrier(self, *, timeout: float | None = None) -> None:
        """Block until every live worker has called `barrier` and the servers have this worker's pushes.

        The next pull includes everything that was pushed before the barrier. A worker that was asked to leave does not
        wait. Until its first tick, a restarted worker skips the barriers that it had already passed.

        Once the worker has ticked, pulls between a barrier and the next tick bypass compression, and the barrier loads
        the servers' values into the models of `ps.torch` and `ps.jax`. Unsent local steps are kept.

        Raises:
            DeadlineError: A worker did not arrive in time. The message names it. Calling again resumes waiting at the
                same barrier.
        """
        self._check_open("barrier")
        seconds = self._timeout(timeout)
        worker = self._worker
        self._restore_early()
        worker.settle("barrier", seconds)
        if worker.is_leaving or self._skips_barriers:  # the other workers do not wait for this one
            return
        if worker.barriers_to_skip and not worker.has_ticked:
            worker.barriers_to_skip -= 1
            return
        is_training = worker.has_ticked or self._epoch is not None
        if is_training and worker.resumed_job is not None and worker.resumed_job.should_skip_barrier:
            return
        number, worker.blocker = worker.barriers + 1, None
        if self._epoch is not None:
            self._report_datasets()

        def send_request() -> None:
            self._post(Barrier(WorkerId(self.rank), worker.incarnation, number, is_training))

        send_request()
        worker.wait(
            lambda: worker.barrier_opened >= number,
            seconds,
            lambda: worker.stalls.describe_barrier(number),
            send_request,
        )
        self._refresh(seconds)
        worker.barriers = max(number, worker.barriers)  # a rejoin may have skipped further ones
        worker.step_timer.begin(worker.driver.now())

    def stop(self, reason: str) -> None:
        """Stop the job gracefully: `should_stop` becomes true on every worker.

        Args:
            reason: Shown in the job's status and logs.
        """
        self._check_open("stop")
        text = f"worker {self.rank}: {reason}".encode(errors="replace")[:REASON_BYTES_MAX]
        self._post(Stop(text.decode(errors="ignore"), False))

    def set_lr(self, lr: float, at_clock: int | None = None, *, timeout: float | None = None) -> None:
        """Change the learning rate and wait until all servers have confirmed it.

        Args:
            lr: The new learning rate. Clocks that are already committed are not affected.
            at_clock: The first clock that uses it. Defaults to this worker's current clock.
            timeout: Seconds to wait.

        Raises:
            ConfigError: An argument is negative or not finite.
            DeadlineError: A server did not confirm in time.
        """
        self._check_open("set_lr")
        seconds, worker = self._timeout(timeout), self._worker
        rate, clock = checked_number("set_lr: lr", lr), self.clock if at_clock is None else at_clock
        if not (math.isfinite(rate) and rate >= 0):
            raise ConfigError(f"set_lr: lr: expected a finite number >= 0, got {rate!r}")
        if clock < 0:
            raise ConfigError(f"set_lr: at_clock: expected a clock >= 0, got {clock!r}")
        worker.lr_request_id += 1
        number = worker.lr_request_id
        self._post(SetLr(WorkerId(self.rank), worker.incarnation, number, rate, Clock(clock)))
        worker.wait(
            lambda: worker.lr_applied_id >= number, seconds, lambda: "set_lr: not all servers have confirmed the change"
        )

    def take_steps(self, share: float) -> None:
        """Let a slow worker take only a fraction of the local steps in each round.

        This implements dynamic local updates (Liu et al., arXiv 2401.09135). A round has H steps, or H / F with F
        fragments. The worker always takes at least one.

        Args:
            share: The fraction, in (0, 1]. Use this worker's speed divided by the fastest worker's speed, so that all
                workers finish a round together.

        Raises:
            ConfigError: The consistency model has no local steps, or `share` is out of range.
        """
        cadence = self.config.model().cadence
        if cadence.carries != "delta":
            raise ConfigError(
                f"take_steps: Consistency {self.config.consistency} has no local steps. Use local, async_local "
                "or easgd."
            )
        check_conflicts({DYNAMIC_LOCAL_STEPS: True}, self.config.settings())
        if not 0 < share <= 1:
            raise ConfigError(f"take_steps: share: expected above 0 and at most 1, got {share}")
        self._worker.session.steps = max(int(share * cadence.stretch + 1e-3), 1)  # measured shares have rounding errors

    def spend(self, seconds: float) -> None:
        """Simulate compute time by sleeping, or by advancing virtual time in a seeded cluster."""
        self._worker.driver.spend(seconds)

    # ---- data epochs ------------------------------------------------------------------------------------------------

    def epoch_done(self, epoch: int) -> None:
        """Report that this worker has finished its data shard for the epoch."""
        self._post(EpochDone(WorkerId(self.rank), self._worker.incarnation, epoch))

    def epoch_ended(self, epoch: int) -> bool:
        """Return whether enough workers (`--epoch-share`) have finished the epoch to move on to the next.

        Always false under pipeline parallelism, because a restarted stage must repeat the batches that the other stages
        processed.
        """
        self._worker.poll()
        return self._worker.epoch_ended >= epoch and self.config.parts == 1

    def epoch_skipped(self, epoch: int, examples: int, clocks: int = 0) -> None:
        """Record the examples and clocks that this worker skipped because the epoch ended early."""
        self.data_place.skipped_clocks += clocks
        self._post(ExamplesSkipped(WorkerId(self.rank), self._worker.incarnation, epoch, examples))

    def data_clock(self, steps: Callable[[int], int]) -> int:
        """Return this worker's position in the data, in clocks since the start of the first epoch.

        It is for loaders that take one batch per clock; `ps.data` records its position instead. If the run resumed
        with a different number of workers, the position keeps the same fraction of the epoch.

        Args:
            steps: Maps a number of data shards to the number of steps per epoch.
        """
        position, size = self.data_place, self.data_ranks
        if self._restorer is not None:
            self._restorer.uses_data = True
        if position.workers not in (0, size):
            epoch, step = divmod(self.clock + position.skipped_clocks, steps(position.workers))
            position.skipped_clocks = epoch * steps(size) + step * steps(size) // steps(position.workers) - self.clock
        position.workers = size
        return self.clock + position.skipped_clocks

    def leases(self, data: str, examples: int, epochs: int, size: int) -> DatasetLeases:
        """Start leasing ranges of a dataset from the controller. Most scripts use `ps.data.leased` instead.

        Args:
            data: The dataset's name.
            examples: Examples per epoch.
            epochs: Number of epochs.
            size: Examples per lease.
        """
        self._check_open("leases")
        leases = DatasetLeases(self._worker, self._run_idle_clock, data, examples, epochs, size)
        self._worker.rejoiner.before_rejoin.append(leases.reset)

        def get() -> dict[str, Any]:
            return leases.state(with_open_rounds=self._step_point is not None)

        def restore(state: Any) -> None:
            leases.restore(state["floor"], [(start, stop) for start, stop in state["done"]])

        self._register_entry(f"ps.data.{data}", StateEntry(get, restore, moves_behind=True, is_internal=True))
        if not self._leases:
            enable_leases(self._worker, self._leases)
        self._leases[data] = leases
        return leases

    # ---- shutdown ---------------------------------------------------------------------------------------------------

    def close(self, error: str = "", *, timeout: float | None = None) -> None:
        """Leave the job after the servers have received this worker's pushes.

        The models of `ps.torch` and `ps.jax` receive the servers' exact values first. If the job takes
        checkpoints, this worker writes its state for the final one.

        Args:
            error: If not empty, report that training failed for this reason and leave without waiting
                for other workers.
            timeout: Seconds for each wait.

        Raises:
            StoppedError: The job has failed.
            DeadlineError: A server did not respond in time.
        """
        if self._closed:
            return
        self._closed = True
        if error:
            self._explain_failure()
        worker = self._worker
        if worker.pid != os.getpid():
            return  # the client belongs to the parent process
        trained_clock, has_saved = worker.session.clock, False
        try:
            if not error:
                seconds = self._timeout(timeout)
                self._check_resumed()
                self._restore_early()
                was_mid_round = self._end_training(seconds)
                worker.settle("close", seconds)
                state = self._capture_exit_state(trained_clock)
                worker.linger_for_peers(seconds)
                for leases in self._leases.values():
                    leases.report()
                self._report_datasets()
                if was_mid_round and self._replicas and not worker.is_leaving:
                    # the workers that must finish this round may be waiting at a barrier
                    self._post(Barrier(WorkerId(self.rank), worker.incarnation, worker.barriers + ALL_BARRIERS, True))
                self._refresh_final(was_mid_round, seconds)
                self._sharing.finish(seconds)
                if not worker.is_leaving:  # otherwise the controller removes it, and its rank may already be reused
                    worker.perform(worker.session.leave(worker.driver.now()))
                    worker.wait(
                        lambda: worker.session.has_left,
                        seconds,
                        lambda: "close: a server has not confirmed that this worker left",
                    )
                has_saved = True
                self._save_exit_state(state, trained_clock, seconds)
        except BaseException as failure:  # includes interrupts, which also leave the shutdown incomplete
            error = f"{type(failure).__name__}: {failure}"  # reported so that the other workers stop waiting
            raise
        finally:
            try:
                if not has_saved:
                    self._save_after_error()
            finally:
                self._disconnect(error)

    def _disconnect(self, error: str) -> None:
        worker = self._worker
        self._watch_forward(False)
        if self._pending is not None:
            self._pending.end()
        text = error.encode(errors="replace")[-REASON_BYTES_MAX:].decode(errors="ignore")
        worker.reports.report(worker.driver.now(), force=True)
        is_joining = bool(text) and self._in_setup and worker.is_optional
        self._post(Done(WorkerId(self.rank), worker.incarnation, text, worker.is_leaving or is_joining))
        worker.driver.close()
        worker.checkpointer.close()
        self.on_close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: Any, error: BaseException | None, trace: Any) -> None:
        self.close("" if error is None or is_clean_exit(error) else "".join(traceback.format_exception(error)))
