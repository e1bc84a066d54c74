"""The core training API: register, pull, push and tick."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from ps.checkpoint.divergence_marks import HEALTH_STATE
from ps.client.checkpoint_state import CheckpointStateMixin
from ps.client.nonfinite_step_limit import DivergenceGuard
from ps.client.state_entry import StateEntry
from ps.client.table_config_conflicts import check_names, check_tables
from ps.client.validation import (
    CheckedGradient,
    Gradients,
    checked_grads,
    checked_mapping,
    checked_names,
    checked_out,
    checked_rows,
    checked_table,
    checked_weight,
    report_nonfinite,
)
from ps.compression.factors import Factors
from ps.errors import ConfigError
from ps.keyspace import Options
from ps.tables.worker_table_api import Lookup, MergedRows, Table, remember_lookups
from ps.types import Array
from ps.worker.ops.bandwidth_probe import ensure_bandwidth
from ps.worker.ops.pull import PullFuture
from ps.worker.ops.push_future import Accumulated, PushFuture, Refused
from ps.worker.runtime import Worker


class TrainingMixin(CheckpointStateMixin):
    """Client methods that exchange parameter values and gradients with the servers."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker)
        self._pending: PullFuture | None = None  # the pull in progress, if any
        self._lookups: dict[str, Lookup] = {}  # recently pulled rows of each table
        self._divergence = DivergenceGuard(worker)
        self._register_entry(
            HEALTH_STATE, StateEntry(self._divergence.state, self._divergence.load_state, is_internal=True)
        )

    def register(
        self,
        values: Mapping[str, Array | Table],
        options: Mapping[str, Options] | None = None,
        *,
        optimizer: str = "",
        out: Mapping[str, Array] | None = None,
        timeout: float | None = None,
    ) -> dict[str, Array]:
        """Register parameters and return their current values on the servers.

        All workers must make the same `register` calls in the same order. The order of names within a call does not
        matter. The lowest live rank provides the initial values; a worker that joins later gets the current ones.

        Args:
            values: An initial array or a `ps.Table` for each name. Arrays may be float16, bfloat16, float32 or float64.
                Integer arrays are stored but not trained.
            options: Per-parameter options by name. The run's `parameters` rules take precedence.
            optimizer: The server optimizer spec, if the run does not set one. It must be the same in every call.
            out: Arrays to fill, as in `pull`. Pass `values` to update them in place; they are not modified otherwise.
            timeout: Seconds to wait.

        Raises:
            ConfigError: A parameter is invalid or differs between workers.
            DeadlineError: A peer did not respond in time.
        """
        self._check_open("register")
        arrays, tables = dict[str, Array](), dict[str, Table]()
        for name, array in checked_mapping("register", values).items():
            if not isinstance(name, str):
                raise ConfigError(f"register: expected names as str, got {name!r}")
            if isinstance(array, Table):
                tables[name] = checked_table(name, array)
            else:
                arrays[name] = np.asarray(array)
        if not (arrays or tables):
            raise ConfigError("register: expected at least one parameter, got none")
        for name in options or {}:
            if name not in values:
                raise ConfigError(f"register: options: expected names among {', '.join(values)}, got {name!r}")
        seconds, worker = self._timeout(timeout), self._worker
        requested, defaults = options or {}, Options()
        config = worker.config
        if optimizer and options and worker.session.cadence.carries == "delta":
            config = config.with_optimizer(optimizer)  # under local steps, it determines which codecs are stable
        resolved = {name: config.options_of(name, requested.get(name, defaults)) for name in values}
        if tables:
            check_tables(worker.config.with_optimizer(optimizer) if optimizer else worker.config, resolved, tables)
        if all_tables := [*tables, *worker.keyspace.tables]:
            check_names([*values, *worker.keyspace.index_of], all_tables)
        worker.poll()
        worker.settle("register", seconds)
        registration = {name: tables[name] if name in tables else arrays[name] for name in values}
        worker.register(registration, resolved, optimizer, seconds)
        outputs = worker.arrays.allocate_outputs(arrays, checked_out(worker.keyspace, out, list(arrays)))
        if worker.registrar.is_sole_writer:  # the servers hold exactly what this worker sent, so skip the pull
            for name, array in arrays.items():
                np.copyto(outputs[name], array)
        else:
            worker.pull(list(arrays), outputs, seconds)
        self._restore_residuals()
        worker.step_timer.begin(worker.driver.now())
        return outputs

    def pull(
        self,
        names: list[str] | None = None,
        *,
        out: Mapping[str, Array] | None = None,
        rows: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> dict[str, Array]:
        """Return the current parameter values, waiting as long as the consistency model requires.

        Each slice is read at a single version.

        Args:
            names: The parameters to pull. Defaults to all except tables.
            out: Contiguous arrays of the registered shape and dtype to fill. Other results are newly allocated.
            rows: Ids of any shape, by table name. The result has one row per id, and thus one more axis.
            timeout: Seconds to wait.

        Raises:
            ConfigError: A name is unknown, or an output array does not match.
            DeadlineError: The wait timed out. The message names the worker, server, slice and clock.
        """
        array_names, outputs, lookups = self._prepare_pull("pull", names, out, rows)
        self._worker.loop_checker.on_pull()
        self._worker.pull(array_names, outputs, self._timeout(timeout), lookups)
        return outputs

    def pull_later(
        self,
        names: list[str] | None = None,
        *,
        out: Mapping[str, Array] | None = None,
        rows: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> PullFuture:
        """Start a pull without blocking. Takes the same arguments as `pull`.

        The arrays in `out` may change until the future is done. The next push or pull waits for it.

        Returns:
            A future. Call its `wait` method with the names that you need first.
        """
        array_names, outputs, lookups = self._prepare_pull("pull_later", names, out, rows)
        self._worker.loop_checker.on_pull()
        self._pending = self._worker.pull_later(array_names, outputs, self._timeout(timeout), lookups)
        return self._pending

    def _prepare_pull(
        self,
        call: str,
        names: list[str] | None,
        out: Mapping[str, Array] | None,
        rows: Mapping[str, Any] | None,
    ) -> tuple[list[str], dict[str, Array], dict[str, Lookup]]:
        """Validate the arguments of a pull and return the array names, output arrays and table lookups."""
        self._check_registered(call)
        self._finish_pull()
        keyspace = self._worker.keyspace
        lookups = checked_rows(keyspace, call, rows)
        array_names = checked_names(keyspace, call, names, lookups)
        outputs = self._worker.arrays.allocate_outputs(array_names, checked_out(keyspace, out, array_names))
        remember_lookups(self._lookups, lookups)
        return array_names, outputs, lookups

    def _finish_pull(self) -> None:
        """Wait for the pull in progress, if any."""
        if self._pending is not None:
            self._pending.result()
            self._pending = None

    def push(
        self, grads: Gradients, weight: float = 1.0, *, copy: bool = True, timeout: float | None = None
    ) -> PushFuture:
        """Send this clock's gradients (or deltas, with the `add` optimizer) without waiting for the commit.

        A push that contains NaN or Inf is dropped entirely, logged and counted, and its result is `Refused`. Small
        parameters that are pushed separately are sent together, at the latest by `tick`.

        Args:
            grads: Gradients by name, for any subset of the parameters. Each is an array of the registered shape,
                `ps.Rows(ids, grads)` for a table, or `ps.Factors(u, v)` for a matrix product. Factors are multiplied
                out first if the dense gradient is faster to send.
            weight: The number of examples that the gradients were computed on.
            copy: If False, send the arrays without copying. Do not modify them until the future is done.
            timeout: Seconds to wait if too many earlier pushes are unacknowledged.

        Returns:
            A future for the result of the push.

        Raises:
            ConfigError: A gradient does not match its parameter.
        """
        self._check_registered("push")
        self._finish_pull()
        self._finish_state()
        self._worker.step_timer.end_compute()
        weight, arrays = checked_weight(weight), checked_grads(self._worker, grads, self._lookups)
        if cause := self._screen(arrays):
            return PushFuture(self._worker, self._worker.pusher, self.clock, local=Refused(cause))
        clock, accumulates = self.clock, self._worker.session.cadence.accumulates
        sent, buffered = self._worker.pusher.push(arrays, weight, copy, self._timeout(timeout))
        return PushFuture(
            self._worker, self._worker.pusher, clock, sent, buffered, Accumulated() if accumulates else None
        )

    def _screen(self, arrays: Mapping[str, CheckedGradient]) -> str:
        """Record an update as accepted or dropped. Return why it must be dropped, or an empty string."""
        if self._is_padding:
            return "the batch is padding"
        if names := report_nonfinite(self._worker, arrays):
            self._divergence.drop(arrays, cause := f"NaN or Inf in {names}")
            return cause
        if arrays:
            self._divergence.accept(arrays)
        return ""

    def skip_step(self, reason: str, *, warn: bool = True) -> None:
        """Count this clock toward `max_skipped_steps`, because the script itself found NaN or Inf. Then call `tick`.

        Args:
            reason: Shown in the warning and in the error, such as "the loss is NaN".
            warn: Log a rate-limited warning. Turn it off for routine skips, such as a loss scaler's.
        """
        self._check_registered("skip_step")
        with self.lock:
            self._divergence.skip(reason, warn)

    def step_to(self, values: Mapping[str, Array], weight: float = 1.0, *, timeout: float | None = None) -> bool:
        """Record the values after a step of the script's own optimizer, under `local`, `async_local` or `easgd`.

        The resulting pseudo-gradient is sent at the end of the round.

        Args:
            values: New arrays of the registered shapes, for all parameters that a push would include.
            weight: The number of examples in the step.

        Returns:
            False if the step was skipped because a value is NaN or Inf. `pull` then returns the last finite values.

        Raises:
            ConfigError: The consistency model has no local steps.
        """
        self._check_registered("step_to")
        if self._worker.session.cadence.carries != "delta":
            raise ConfigError(
                f"step_to: Consistency {self.config.consistency} has no local steps. Call push instead, or use local, "
                "async_local or easgd."
            )
        self._finish_pull()
        self._finish_state()
        self._worker.step_timer.end_compute()
        weight, arrays = checked_weight(weight), checked_grads(self._worker, values)
        if self._screen(arrays):
            return False
        self._worker.pusher.step_to(
            {n: a for n, a in arrays.items() if not isinstance(a, Factors | MergedRows)}, weight
        )
        return True

    def tick(self, *, timeout: float | None = None) -> None:
        """Finish this worker's current clock (`Clock()` in Petuum).

        It blocks only while too many pushes are unacknowledged, or when server values are due: at the end of an `easgd`
        round, and under `local` with overlap.

        Raises:
            DivergenceError: This worker has skipped `max_skipped_steps` steps in a row.
        """
        self._check_registered("tick")
        self._finish_pull()
        self._finish_state()
        self._worker.step_timer.end_compute()
        self._divergence.end_clock()
        self._worker.tick(self._timeout(timeout))
        self._end_of_clock()

    def push_pull(
        self,
        grads: Gradients,
        weight: float = 1.0,
        *,
        names: list[str] | None = None,
        out: Mapping[str, Array] | None = None,
        rows: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> dict[str, Array]:
        """Push gradients, finish the clock and return the new values, all in one round trip.

        `grads` and `weight` are as in `push`. `names`, `out` and `rows` are as in `pull`.
        """
        return self._await_push_pull(self.clock, self._push_pull(grads, weight, names, out, rows, timeout))

    def _exchange_finite(self, arrays: Mapping[str, Array]) -> None:
        """Push arrays that are known to be finite, finish the clock, and overwrite them with the new values."""
        with self.lock:
            self._divergence.accept(arrays)
            self._await_push_pull(self.clock, self._push_pull(arrays, 1.0, list(arrays), arrays, None, None, True))

    def _await_push_pull(self, clock: int, pull: PullFuture) -> dict[str, Array]:
        self._sharing.pushing_clock = clock
        try:
            return pull.now()
        finally:
            self._sharing.pushing_clock = None

    def push_pull_later(
        self,
        grads: Gradients,
        weight: float = 1.0,
        *,
        names: list[str] | None = None,
        out: Mapping[str, Array] | None = None,
        rows: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> PullFuture:
        """Start a `push_pull` and return a future for the values once the gradients are sent. See `pull_later`."""
        self._pending = self._push_pull(grads, weight, names, out, rows, timeout)
        return self._pending

    def _push_pull(
        self,
        grads: Gradients,
        weight: float,
        names: list[str] | None,
        out: Mapping[str, Array] | None,
        rows: Mapping[str, Any] | None,
        timeout: float | None,
        is_finite: bool = False,
    ) -> PullFuture:
        previous_lookups = self._lookups.copy()  # the gradients refer to this clock's rows, not the next pull's
        array_names, outputs, lookups = self._prepare_pull("push_pull", names, out, rows)
        self._finish_state()
        worker, seconds, weight = self._worker, self._timeout(timeout), checked_weight(weight)
        worker.step_timer.end_compute()
        arrays = checked_grads(worker, grads, previous_lookups)
        is_dropped = not is_finite and bool(self._screen(arrays))
        self._divergence.end_clock()
        if is_dropped:
            worker.tick(seconds)
            pull = worker.pull_later(array_names, outputs, seconds, lookups)
        else:
            pull = worker.push_pull_later(arrays, weight, array_names, outputs, seconds, lookups)
        self._end_of_clock()
        return pull

    def _end_of_clock(self) -> None:
        now = self._worker.driver.now()
        self._worker.step_timer.begin(now)
        self._worker.reports.report(now)
        self._capture_state()

    def measure_link(self, *, timeout: float | None = None) -> None:
        """Measure the bandwidth to server 0, which decides between factored and dense gradients.

        Without a measurement, 1 Gbit/s is assumed.

        Raises:
            DeadlineError: The server did not respond in time.
        """
        self._check_registered("measure_link")
        self._finish_pull()
        ensure_bandwidth(self._worker, self._worker.schemes, self._timeout(timeout))
