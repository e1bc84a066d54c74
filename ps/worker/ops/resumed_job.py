"""A worker's view of the checkpoint that its job resumed from: the saved ranks, and what has changed since."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.state_encoding import read_state
from ps.checkpoint.store import CheckpointStore
from ps.consistency import consistency
from ps.consistency.change_on_resume import have_same_rounds, have_same_updates
from ps.keyspace import Options
from ps.optim import optimizer
from ps.worker.io.context import WorkerContext


class ResumedJob:
    """The checkpoint that a job resumed from, including the state files of other ranks.

    Attributes:
        starts_job: This process is one of those with which the job resumed, not a replacement or a later addition. Only
            they may restore unsent updates, which would otherwise be applied twice.
        removed: The saved ranks that the job no longer has.
    """

    def __init__(self, worker: WorkerContext) -> None:
        config = worker.config
        assert config.checkpoint_dir is not None
        self._worker, self._store = worker, CheckpointStore(config.checkpoint_dir)
        self.manifest = CheckpointSeries(self._store).open(int(config.resume)).for_workers(config.workers)
        self.model = consistency(self.manifest.config["consistency"])
        self.starts_job = worker.incarnation == 1 and worker.rank < config.workers
        self.removed = [rank for rank in sorted(self.manifest.workers) if rank >= config.workers]

    @property
    def adopted(self) -> list[int]:
        """The removed ranks whose unsent updates this worker takes over. They belong to its pipeline stage."""
        return [rank for rank in self.removed if rank % self._worker.config.workers == self._worker.rank]

    @property
    def first_clock(self) -> int:
        """The clock at which this rank's first round began if that may be between two exchanges, and else 0."""
        is_mid_round = self.manifest.ended_round_early or self.manifest.has_unsent_steps
        if have_same_rounds(self.model, self._worker.session.model) and not is_mid_round:
            return 0
        return self.manifest.clocks.get(self._worker.rank, self.manifest.clock)

    @property
    def slowest_clock(self) -> int:
        """The lowest clock at which a worker has resumed."""
        return min(self.manifest.clocks.get(rank, self.manifest.clock) for rank in range(self._worker.config.workers))

    @property
    def should_skip_barrier(self) -> bool:
        """Whether a faster worker had reached this clock when the job ended, so that it will not wait here again."""
        clocks, session = self.manifest.clocks.values(), self._worker.session
        is_apart = "ending" in self.manifest.job and session.model.waits_for_clocks and min(clocks) < max(clocks)
        return is_apart and session.clock <= max(clocks)

    @property
    def must_restore_steps(self) -> bool:
        """Whether this process must deliver the local steps in the checkpoint, because no other one has done so."""
        worker, manifest = self._worker, self.manifest
        is_restart = worker.rank < worker.config.workers and worker.session.clock == manifest.clock
        return self.starts_job or (manifest.has_unsent_steps and is_restart and worker.session.cadence.stretch > 1)

    def with_saved_layout(self, options: Mapping[str, Options]) -> dict[str, Options]:
        """Return the options with `frozen` as in the checkpoint, because it decides which parameters share a slice."""
        saved = {p.name: p.options.frozen for batch in self.manifest.parameters for p in batch if not p.buckets}
        return {name: replace(given, frozen=saved.get(name, given.frozen)) for name, given in options.items()}

    def announce(self, setting: str, old: str, new: str) -> None:
        """Print a setting of the script if it has changed. The first worker of each pipeline stage does so."""
        if old != new and self.starts_job and self._worker.rank < self._worker.config.parts:
            print(f"ps: Changed on resume: {setting}: {old or 'none'} -> {new or 'none'}", file=sys.stderr, flush=True)

    def read(self, rank: int, key: str) -> dict[str, Any]:
        """Return one entry of a rank's saved state, or an empty dict if there is none."""
        name = self.manifest.workers.get(rank)
        return {} if name is None else read_state(self._store, name, key).get(key, {})

    def merge_residuals(self, key: str, own: dict[str, Any]) -> dict[str, Any]:
        """Return this worker's saved codec state, with the error-feedback residuals of its adopted ranks added."""
        if not have_same_updates(self.model, self._worker.session.model):
            return {}
        if not (self.starts_job and self.removed):
            return own
        for rank in self.adopted:
            for name, other in self.read(rank, key).items():
                merged = own.setdefault(name, other)
                if merged is not other and "residual" in merged["arrays"] and "residual" in other["arrays"]:
                    scale = other["lr"] / merged["lr"] if other["lr"] and merged["lr"] else 1.0
                    merged["arrays"]["residual"] = merged["arrays"]["residual"] + scale * other["arrays"]["residual"]
                    merged["owed"] |= other["owed"]
        if self._worker.session.is_synchronous and optimizer(self.manifest.optimizer_spec).TAKES == "mean":
            share = self._worker.config.workers / len(self.manifest.workers)  # each residual now weighs more
            for arrays in (saved["arrays"] for saved in own.values() if "residual" in saved["arrays"]):
                arrays["residual"] = share * arrays["residual"]
        return own


def describe_names(names: list[str]) -> str:
    """Abbreviate a list of parameters for a notice."""
    return repr(names[0]) + (f" and {len(names) - 1} more" if len(names) > 1 else "")
