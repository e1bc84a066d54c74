"""Refreshing the models of framework wrappers with the servers' exact values, at barriers and when training ends."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from typing import Protocol

from ps.client.push_pull_tick import TrainingMixin
from ps.errors import DeadlineError
from ps.types import Array
from ps.worker.io.deadlines import IdleTimeout
from ps.worker.runtime import Worker

log = logging.getLogger("ps")


class Replica(Protocol):
    """A framework wrapper's copy of the parameters."""

    def refreshable(self, is_final: bool) -> list[str]:
        """Return the names of the parameters that may be overwritten. `is_final` means that training has ended."""

    def refresh(self, values: Mapping[str, Array]) -> None:
        """Load new values for some of those parameters."""


class RefreshMixin(TrainingMixin):
    """Client methods that load the servers' values into this worker's PyTorch or JAX models (its replicas)."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker)
        self._replicas: list[Replica] = []
        self._refreshed_at: dict[str, int] = {}  # name -> clock of the last refresh

    def _refresh(self, timeout_s: float) -> None:
        """Make this clock's pulls fresh and uncompressed, and load them into the models.

        Unsent local steps are kept.
        """
        worker, session = self._worker, self._worker.session
        if not worker.has_ticked and not (worker.datasets and self._last_setup_point is not None):
            # A resumed script repeats its start-up barriers, which must not change the values that it continues from.
            session.invalidate_cache(worker.arrays.accumulators, session.exact_slices)
            return
        lagging = set() if session.keeps_own_replica else self._lagging_slices() - worker.arrays.accumulators.keys()
        targets = self._find_targets(lagging, is_final=False)
        session.invalidate_cache(worker.arrays.accumulators, worker.arrays.slices_with_compressed_pulls)
        for replica, names in targets:
            values = worker.arrays.allocate_outputs(names, None)
            worker.pull(names, values, timeout_s)
            replica.refresh(values)
            self._refreshed_at |= dict.fromkeys(names, self.clock)

    def _end_training(self, timeout_s: float) -> bool:
        """Send this worker's unsent updates. Return whether that ended a round of local steps early."""
        self._finish_pull()
        self._divergence.end_training()
        self._finish_state(is_final=True)
        is_mid_round = bool(self._worker.arrays.accumulators)
        self._worker.finish(timeout_s)
        return is_mid_round

    def _refresh_final(self, was_mid_round: bool, timeout_s: float) -> None:
        """Load the servers' values into the replicas after `_end_training`.

        The last round may depend on a worker that is waiting for this one to exit, so the wait is always bounded, and a
        timeout leaves the replicas unchanged.
        """
        worker = self._worker
        if worker.is_leaving or not (worker.session.clock and self._replicas):
            return
        has_local_steps = was_mid_round or worker.session.keeps_own_replica
        lagging = set(range(len(worker.keyspace.slices))) if has_local_steps else self._lagging_slices()
        for replica, candidates in self._find_targets(lagging, is_final=True):
            if not (names := [name for name in candidates if self._refreshed_at.get(name) != self.clock]):
                continue
            try:
                values = worker.pull_final(
                    names, timeout_s if timeout_s < math.inf else IdleTimeout(self.config.timeout_s)
                )
            except DeadlineError as error:
                log.warning("worker %d: The model may differ from the servers' final one. %s", self.rank, error)
                return
            replica.refresh(values)
            self._refreshed_at |= dict.fromkeys(names, self.clock)

    def _lagging_slices(self) -> set[int]:
        """Return the slices for which the last step's pull may not have delivered what the servers hold."""
        if self._worker.session.is_lockstep:
            return set(self._worker.arrays.slices_with_compressed_pulls)
        return set(range(len(self._worker.keyspace.slices)))

    def _find_targets(self, slices: set[int], is_final: bool) -> list[tuple[Replica, list[str]]]:
        """Return the replicas that have refreshable parameters in these slices, each with their names."""
        if not (slices and self._replicas):
            return []
        self._finish_pull()
        slices_of = self._worker.keyspace.slices_of
        return [
            (replica, names)
            for replica in self._replicas
            if (names := [name for name in replica.refreshable(is_final) if not slices.isdisjoint(slices_of[name])])
        ]
