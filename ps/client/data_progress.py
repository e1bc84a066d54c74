"""The client's part in data progress: opening datasets, naming them, and reporting positions."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable
from typing import Any

from ps.checkpoint.worker_state_keys import DATA_CURSORS
from ps.client.push_pull_tick import TrainingMixin
from ps.client.state_entry import StateEntry, StepPoint
from ps.errors import ConfigError
from ps.worker.ops.dataset_cursor import DatasetSpec, DatasetStream
from ps.worker.runtime import Worker

log = logging.getLogger("ps")


class DatasetsMixin(TrainingMixin):
    """Client methods for `ps.data` and the samplers."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker)
        self.idle_clock: Callable[[float], None] = self._idle_clock  # takes a timeout; framework wrappers override it
        self._default_names: dict[tuple[str, Any], str] = {}
        self._skips_barriers = False  # the script is passing through epochs that the other workers have finished
        self._epoch: int | None = None  # of a sampler's latest iteration, if the script uses one
        self._job_epoch = 0  # of the last batch that this rank had trained when that iteration began
        self._is_epoch_empty = False

    def _dataset_name(self, kind: str, identity: Any) -> str:
        """Return the name of an unnamed dataset: `kind` for the script's first, then `kind2` and so on."""
        number = sum(other == kind for other, _ in self._default_names) + 1
        return self._default_names.setdefault((kind, identity), f"{kind}{number}" if number > 1 else kind)

    def _open_dataset(self, name: str, spec: DatasetSpec, derived_cursor: int = 0) -> DatasetStream | None:
        """Get this worker's batches of a dataset, or return None if the job stops first."""
        self._check_open("data")
        datasets = self._worker.datasets
        with self.lock:
            if DATA_CURSORS not in self._states:
                self._register_entry(DATA_CURSORS, StateEntry(datasets.positions, lambda _: None, is_internal=True))
            if self._restorer is not None:
                self._restorer.uses_data = True
            if derived_cursor and self.is_chief:
                log.warning(
                    "Dataset %r: The checkpoint records no data position, so it is derived from the clock. If the "
                    "number of workers or the batch size has changed, this epoch repeats or skips examples.", name
                )  # fmt: skip
            data, is_first_attempt = datasets[name], True
            while data.assignment is None or is_first_attempt:  # a rejoin makes it start over
                is_first_attempt = False
                self._finish_round_after_rejoin()
                if not data.open(spec, derived_cursor):
                    return None
                datasets.accept_updates()
                while data.assignment and self.clock < data.assignment.begin_clock and not self.should_stop:
                    self._run_idle_clock(math.inf)
            # A worker that joined at clock 0 has no restorer, but needs a peer's state if it has idled since.
            if self._in_setup and self._restorer is None and self._worker.joins_late and self.clock:
                self._start_restoring(self._resumed, self._states).uses_data = True
            return data

    def _finish_round_after_rejoin(self) -> None:
        """Idle until the model is refreshed, and up to an exchange, for which peers keep their exact state."""
        session = self._worker.session
        if session.discards_until and session.outdated:
            self._run_idle_clock(math.inf)
        while session.discards_until and session.clock % session.cadence.stretch:
            self._run_idle_clock(math.inf)

    def _first_epoch(self, name: str) -> int:
        """Return the earliest epoch of a dataset that this process may have to pass through."""
        self._check_open("start_epoch")
        with self.lock:
            return self._worker.datasets[name].query_epoch() if self._worker.start_clock else 0

    def _begin_epoch(self, epoch: int, job_epoch: int, has_barriers: bool, follows_peek: bool, is_empty: bool) -> None:
        """Handle a sampler's new iteration. `follows_peek` means that the script abandoned the previous one."""
        with self.lock:
            self._epoch, self._job_epoch, self._worker.barriers_to_skip = epoch, job_epoch, 0
            self._skips_barriers, self._is_epoch_empty = self._in_setup and not has_barriers, is_empty
            if self._restorer is not None and follows_peek:
                self._restorer.rewind()
            if self._in_setup:
                self._last_setup_point = None

    def _check_resumed(self) -> None:
        """Raise ConfigError if the script ends before it has reached the epoch in which the job continues."""
        if self._in_setup and self._epoch is not None and self._epoch < self._job_epoch and not self.should_stop:
            raise ConfigError(
                f"The script ended in epoch {self._epoch}, but the job had reached epoch {self._job_epoch}. Code such "
                "as early stopping has acted on a finished epoch, which is empty. Loop over "
                "range(sampler.start_epoch, epochs) to skip those epochs."
            )

    def _explain_failure(self) -> None:
        """Point out that a script has failed in an epoch that had no batches."""
        if self._in_setup and self._is_epoch_empty:
            log.warning(
                "worker %d: The script failed in epoch %s, which had no batches because the job had already trained "
                "them. Make the code after the batches, such as a mean of their losses, accept an empty epoch.",
                self.rank, self._epoch,
            )  # fmt: skip

    def _reach_from_loop(self, point: StepPoint) -> None:
        """Restore or capture state when a loop asks for a batch, unless a prefetching thread is asking."""
        if self._training_thread in (None, threading.get_ident()):
            with self.lock:
                self._reach(point)

    def _run_idle_clock(self, timeout_s: float) -> None:
        """Finish a clock in which this worker has no batch."""
        with self.lock, self._idling():
            self.idle_clock(timeout_s)

    def _idle_clock(self, timeout_s: float) -> None:
        """Finish a clock without pushing. A minimal pull keeps this worker in step with the others."""
        self._check_registered("leases")
        smallest = min(self._worker.keyspace.parameters, key=lambda p: (p.buckets, p.size))  # prefer an array
        names, rows = ([], {smallest.name: [0]}) if smallest.buckets else ([smallest.name], {})
        self.pull(names, rows=rows, timeout=timeout_s)
        self.tick(timeout=timeout_s)

    def _report_datasets(self) -> None:
        for dataset in self._worker.datasets.values():
            dataset.report(is_settled=True)
