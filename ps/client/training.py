"""The calls of a training loop: register, pull, push, tick."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from ps.client.checkpoint_state import StateCalls
from ps.client.table_rules import check_names, check_tables
from ps.client.validation import (
    Gradients,
    checked_grads,
    checked_mapping,
    checked_names,
    checked_out,
    checked_rows,
    checked_table,
    checked_weight,
    nonfinite,
)
from ps.compression.factors import Factors
from ps.errors import ConfigError
from ps.keyspace import Options
from ps.tables.rows import Lookup, Merged, Table, remember_lookups
from ps.types import Array
from ps.worker.ops.bandwidth_probe import measure
from ps.worker.ops.pull import PullFuture
from ps.worker.ops.push_future import Accumulated, PushFuture, Refused
from ps.worker.runtime import Worker


class TrainingCalls(StateCalls):
    """Values and gradients, clock by clock."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker)
        self._pending: PullFuture | None = None  # a pull that was begun
        self._looked: dict[str, Lookup] = {}  # the last rows of each table

    def register(
        self,
        values: Mapping[str, Array | Table],
        options: Mapping[str, Options] | None = None,
        *,
        optimizer: str = "",
        out: Mapping[str, Array] | None = None,
        timeout: float | None = None,
    ) -> dict[str, Array]:
        """Registers a batch of parameters; returns what the servers hold of them, as a pull would.

        All workers register the same batches, one after the other; the names of a batch may come in any order.
        values: name -> initial array (float16, bfloat16, float32, float64; integers are stored only), or `ps.Table`.
        Those of the lowest live rank hold; a joiner gets the servers'. options: per name; what the run says of a name
        (RunConfig.parameters) goes before them. optimizer: what the servers are to do with gradients, where the
        run leaves that to its script; the same at every call. out: as of `pull`; they may be `values` themselves, which
        stay as they are otherwise. Raises: ConfigError naming the parameter; DeadlineError.
        """
        self._open("register")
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
        given, plain = options or {}, Options()
        chosen = {name: worker.config.options_of(name, given.get(name, plain)) for name in values}
        if tables:
            check_tables(worker.config.with_optimizer(optimizer) if optimizer else worker.config, chosen, tables)
        if all_tables := [*tables, *worker.keyspace.tables]:
            check_names([*values, *worker.keyspace.index_of], all_tables)
        worker.poll()
        worker.settle("register", seconds)
        batch = {name: tables[name] if name in tables else arrays[name] for name in values}
        worker.registration.register(batch, chosen, optimizer, seconds)
        outputs = worker.arrays.outputs(arrays, checked_out(worker.keyspace, out, list(arrays)))
        if worker.registration.is_alone:  # what it has sent is what servers hold: no need to have it sent back
            for name, array in arrays.items():
                np.copyto(outputs[name], array)
        else:
            worker.pull(list(arrays), outputs, seconds)
        self._take_back_residuals()
        worker.pace.begin(worker.port.now())
        return outputs

    def pull(
        self,
        names: list[str] | None = None,
        *,
        out: Mapping[str, Array] | None = None,
        rows: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> dict[str, Array]:
        """Values of these parameters (all but tables without names); waits as the consistency model says.

        out: contiguous arrays of the registered shape and dtype to fill; else fresh ones. rows: name of a table -> ids
        of any shape; its value has a row for each, so one axis more. Each slice is exactly one version. Raises:
        ConfigError, DeadlineError naming worker, server, slice and clock.
        """
        wanted, outputs, lookups = self._ready_to_pull("pull", names, out, rows)
        self._worker.unfinished.looked()
        self._worker.pull(wanted, outputs, self._timeout(timeout), lookups)
        return outputs

    def pull_later(
        self,
        names: list[str] | None = None,
        *,
        out: Mapping[str, Array] | None = None,
        rows: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> PullFuture:
        """Begins a pull and returns at once: `wait` for the names that are needed first.

        The arrays of `out` may be written until the future is done. The next push or pull waits for it.
        Raises: ConfigError.
        """
        wanted, outputs, lookups = self._ready_to_pull("pull_later", names, out, rows)
        self._worker.unfinished.looked()
        self._pending = self._worker.pull_later(wanted, outputs, self._timeout(timeout), lookups)
        return self._pending

    def _ready_to_pull(
        self,
        call: str,
        names: list[str] | None,
        out: Mapping[str, Array] | None,
        rows: Mapping[str, Any] | None,
    ) -> tuple[list[str], dict[str, Array], dict[str, Lookup]]:
        """The names that are wanted, the arrays for their values, and the rows of tables."""
        self._registered(call)
        self._finish_pull()
        keyspace = self._worker.keyspace
        lookups = checked_rows(keyspace, call, rows)
        wanted = checked_names(keyspace, call, names, lookups)
        outputs = self._worker.arrays.outputs(wanted, checked_out(keyspace, out, wanted))
        remember_lookups(self._looked, lookups)
        return wanted, outputs, lookups

    def _finish_pull(self) -> None:
        """A pull that was begun ends before anything else is asked for."""
        if self._pending is not None:
            self._pending.result()
            self._pending = None

    def push(
        self, grads: Gradients, weight: float = 1.0, *, copy: bool = True, timeout: float | None = None
    ) -> PushFuture:
        """Sends the gradients of this clock, or deltas under `add`, and returns at once.

        grads: name -> array of the registered shape, or `ps.Factors(u, v)` for one that is a product: then what takes
        less time travels; of a table `ps.Rows(ids, grads)`. Any of the parameters: the others stay as they are. weight:
        examples behind them. copy=False: arrays are sent as they are, and must not be written before the future is
        done. A push with NaN or Inf is dropped whole, warned about by name and counted; its future says Refused. Small
        parameters that come one by one leave together, with the clock at the latest. Raises: ConfigError naming
        parameter and shape.
        """
        self._registered("push")
        self._finish_pull()
        self._finish_state()
        self._worker.pace.computed()
        weight, arrays = checked_weight(weight), checked_grads(self._worker, grads, self._looked)
        if bad := nonfinite(self._worker, arrays):
            return PushFuture(self._worker, self._worker.pushing, self.clock, local=Refused(f"NaN or Inf in {bad}"))
        clock, accumulates = self.clock, self._worker.session.cadence.accumulates
        left, held = self._worker.pushing.push(arrays, weight, copy, self._timeout(timeout))
        return PushFuture(self._worker, self._worker.pushing, clock, left, held, Accumulated() if accumulates else None)

    def step_to(self, values: Mapping[str, Array], weight: float = 1.0, *, timeout: float | None = None) -> None:
        """Under `local`, `async_local`, `easgd`: an optimizer of the script's own has stepped to these values.

        values: name -> array of the registered shape, all that a push would name. weight: examples behind the step.
        What follows from it travels when the round ends. Raises: ConfigError under any other model.
        """
        self._registered("step_to")
        if self._worker.session.cadence.carries != "delta":
            raise ConfigError(
                f"step_to: expected consistency local, async_local or easgd, where workers step, got "
                f"{self.config.consistency}; use push"
            )
        self._finish_pull()
        self._finish_state()
        self._worker.pace.computed()
        weight, arrays = checked_weight(weight), checked_grads(self._worker, values)
        if nonfinite(self._worker, arrays):
            raise ConfigError("step_to: expected finite values, got NaN or Inf: training has diverged; lower its lr")
        self._worker.pushing.step_to({n: a for n, a in arrays.items() if not isinstance(a, Factors | Merged)}, weight)

    def tick(self, *, timeout: float | None = None) -> None:
        """Ends this worker's clock (Clock() in Petuum). Waits only while too many pushes are unsettled, where a
        round of `easgd` ends for the servers' values, and under `local` with overlap for those that are due."""
        self._registered("tick")
        self._finish_pull()
        self._finish_state()
        self._worker.pace.computed()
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
        """push, tick and pull in one call: one clock, one round trip, both directions at once.

        names, out, rows: as for `pull`.
        """
        return self._push_pull(grads, weight, names, out, rows, timeout).now()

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
        """As `push_pull`, but returns once all is sent: see `pull_later`."""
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
    ) -> PullFuture:
        looked = self._looked.copy()  # of this clock, not of the next
        wanted, outputs, lookups = self._ready_to_pull("push_pull", names, out, rows)
        self._finish_state()
        worker, seconds, weight = self._worker, self._timeout(timeout), checked_weight(weight)
        worker.pace.computed()
        arrays = checked_grads(worker, grads, looked)
        if nonfinite(worker, arrays):
            worker.tick(seconds)
            pull = worker.pull_later(wanted, outputs, seconds, lookups)
        else:
            pull = worker.push_pull_later(arrays, weight, wanted, outputs, seconds, lookups)
        self._end_of_clock()
        return pull

    def _end_of_clock(self) -> None:
        now = self._worker.port.now()
        self._worker.pace.begin(now)
        self._worker.reports.report(now)
        self._keep_state()

    def measure_link(self, *, timeout: float | None = None) -> None:
        """Measures the link to server 0: whether factors pay is judged by it, instead of by 1 Gbit/s.

        Raises: DeadlineError.
        """
        self._registered("measure_link")
        self._finish_pull()
        measure(self._worker, self._worker.schemes, self._timeout(timeout))
