"""Loading a shard's state from a checkpoint, which may have been written by other servers and under another model."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

import numpy as np

from ps.checkpoint.manifest import Manifest
from ps.checkpoint.process_files import CheckpointFileReader
from ps.checkpoint.store import CheckpointStore
from ps.config import RunConfig
from ps.consistency import Consistency, Gather, consistency
from ps.consistency.change_on_resume import have_same_rounds, have_same_updates, is_lockstep
from ps.errors import ConfigError
from ps.optim import optimizer
from ps.server.core.log_records import LrChanged
from ps.server.core.resume_state import ResumeState
from ps.types import Array, Int64


class CheckpointReader:
    """A reader for the server files of one checkpoint.

    Args:
        config: The options of the resumed run, if they may differ from the checkpoint's.

    Raises:
        ConfigError: The checkpoint cannot be converted to its consistency model.
    """

    def __init__(
        self, store: CheckpointStore, manifest: Manifest, workers: int, config: RunConfig | None = None
    ) -> None:
        manifest = manifest.for_workers(workers)
        self._reader_of: dict[int, CheckpointFileReader] = {}
        self._metadata: dict[int, str] = {}
        self._final_clocks: dict[int, int] | None = None  # under quorum: by rank of the finished workers
        self.resume_state = ResumeState(resume_clocks(manifest, workers), len(manifest.job["batches"]))
        self._saved_clocks: dict[int, list[int]] = {}  # by slice, for the workers of the saved run
        for name in sorted({location.part for location in manifest.slices}):
            self._read(CheckpointFileReader(store, name), workers)
        if "ending" in manifest.job:
            self._readmit_workers(manifest, config is not None and config.keep_versions)
        for rank in set(range(workers)) - manifest.clocks.keys():
            self.resume_state.clock_W[rank] = max(self.resume_state.clock_W[rank], self._recorded_clock(rank))
        self._keeps_optimizer = True
        if config is not None:
            self._adapt(manifest, config)

    def _readmit_workers(self, manifest: Manifest, keeps_versions: bool) -> None:
        """Set the clocks of a checkpoint that was written after its workers had gone, perhaps in the middle of a step.

        Workers that repeat the same step skip the slices that have it, as after a restart. If they may get other
        batches instead, or would pull a version that is gone, the slices start anew at the workers' clocks.
        """
        state, model = self.resume_state, consistency(manifest.config["consistency"])
        ranks, datasets = range(len(state.clock_W)), manifest.job["data"].values()
        keeps_batches = not is_lockstep(model) and set(ranks) == manifest.clocks.keys()
        repeats_step = not manifest.ended_round_early and all(
            keeps_batches and "shares" in data and not data["is_stale"] for data in datasets
        )
        self._final_clocks = None if self._final_clocks is None else {}
        state.ahead = [push for push in state.ahead if repeats_step and push[1] in manifest.clocks]
        if is_lockstep(model) and (keeps_versions or not repeats_step):
            _renumber_rounds(state, state.clock_W, model)
            return
        for slice_id, saved_W in self._saved_clocks.items():
            if isinstance(model.commit(1), Gather):
                state.slice_clocks[slice_id] = [max(saved_W)] * len(ranks)
            else:
                state.slice_clocks[slice_id] = [
                    saved_W[rank]
                    if repeats_step and rank in manifest.clocks and rank < len(saved_W)
                    else state.clock_W[rank]
                    for rank in ranks
                ]

    def _adapt(self, manifest: Manifest, config: RunConfig) -> None:
        """Convert the saved bookkeeping to the consistency model and learning rate of the resumed run."""
        state, old, new = self.resume_state, consistency(manifest.config["consistency"]), config.model()
        if not have_same_rounds(old, new):
            _convert_rounds(state, manifest, old, new)
        if not have_same_updates(old, new):
            self._keeps_optimizer, state.lr_changes = False, []
            state.version_and_steps = {i: (version, 0) for i, (version, _) in state.version_and_steps.items()}
        elif not manifest.optimizer:  # a script's own optimizer changes only when it registers
            ratio = config.rule().lr / optimizer(manifest.config.get("optimizer") or old.OPTIMIZER).lr
            state.lr_changes = [LrChanged(change.lr * ratio, change.at_clock) for change in state.lr_changes]

    def _recorded_clock(self, rank: int) -> int:
        """Return the clock that the servers recorded for a worker that is new, or had already finished."""
        if self._final_clocks is not None:
            return self._final_clocks.get(rank, 0)
        return min((clock_W[rank] for clock_W in self.resume_state.slice_clocks.values()), default=0)

    def _read(self, reader: CheckpointFileReader, workers: int) -> None:
        state = self.resume_state
        clock_EW, (live_W, done_W) = reader.read_array("clocks"), reader.read_array("workers")
        for (slice_id, version, steps), clock_W in zip(reader.read_array("slices").tolist(), clock_EW, strict=True):
            self._reader_of[slice_id], self._saved_clocks[slice_id] = reader, clock_W.tolist()
            state.version_and_steps[slice_id] = version, steps
            state.slice_clocks[slice_id] = _resize_clocks(clock_W, live_W > 0, done_W > 0, workers).tolist()
        if "ticks" in reader.names:
            self._final_clocks = {w: clock for w, clock in enumerate(reader.read_array("ticks").tolist()) if done_W[w]}
        state.ahead += [(s, w, clock) for s, w, clock in reader.read_array("ahead").tolist() if w < workers]
        state.lr_changes = state.lr_changes or [
            LrChanged(lr, clock) for lr, clock in json.loads(reader.metadata["rates"])
        ]
        self._metadata |= {
            int(slice_id): metadata for slice_id, metadata in json.loads(reader.metadata["notes"]).items()
        }

    def read_slices(self, slice_ids: Sequence[int]) -> list[tuple[Mapping[str, Array], str]]:
        """Return each slice's arrays and JSON metadata, in the format of `ps.server.storage.slice_state`."""
        arrays: dict[str, dict[str, Array]] = {str(slice_id): {} for slice_id in slice_ids}
        skipped = () if self._keeps_optimizer else ("state/", "own/")
        for reader in dict.fromkeys(self._reader_of[slice_id] for slice_id in slice_ids):
            parts = {name: name.partition("/")[::2] for name in reader.names}
            names = [name for name, (owner, key) in parts.items() if owner in arrays and not key.startswith(skipped)]
            for name, array in reader.read_arrays(names).items():
                owner, key = parts[name]
                arrays[owner][key] = array
        return [(arrays[str(slice_id)], self._slice_metadata(slice_id)) for slice_id in slice_ids]

    def _slice_metadata(self, slice_id: int) -> str:
        metadata = self._metadata.get(slice_id, "")
        if self._keeps_optimizer:
            return metadata
        return json.dumps({key: value for key, value in json.loads(metadata or "{}").items() if key != "stepping"})


def _convert_rounds(state: ResumeState, manifest: Manifest, old: Consistency, new: Consistency) -> None:
    """Renumber the slices' versions and clocks, so that the first round of the new model starts at the saved clocks."""
    was_synchronous, decision = isinstance(old.commit(1), Gather), new.commit(1)
    if not isinstance(decision, Gather):  # versions only count commits
        if was_synchronous:
            state.slice_clocks = {slice_id: state.clock_W.copy() for slice_id in state.slice_clocks}
        return
    if not was_synchronous and _is_beyond_workers(state, manifest):
        raise ConfigError(
            f"consistency: The servers of checkpoint {manifest.number} are ahead of its workers, which only an "
            f"asynchronous model can reconcile. Resume with {manifest.config['consistency']} first, and switch after "
            "its next checkpoint."
        )
    common_W = [manifest.clock] * len(state.clock_W)
    if is_lockstep(new) and not is_lockstep(old):
        state.clock_W = common_W
    _renumber_rounds(state, state.clock_W if is_lockstep(new) else common_W, new)


def _renumber_rounds(state: ResumeState, clock_W: list[int], model: Consistency) -> None:
    """Put every slice at the slowest worker's version. Workers in a later round add nothing to the open one."""
    decision = model.commit(1)
    assert isinstance(decision, Gather)
    state.ahead, ids = [], list(state.version_and_steps)
    for slice_id, shift in zip(ids, model.cadence.shift_E(np.array(ids, np.int64)).tolist(), strict=True):
        state.version_and_steps[slice_id] = (
            (min(clock_W) + shift) // decision.clocks,
            state.version_and_steps[slice_id][1],
        )
        state.slice_clocks[slice_id] = clock_W.copy()


def _is_beyond_workers(state: ResumeState, manifest: Manifest) -> bool:
    """Return whether slices contain pushes that their workers will repeat, as in checkpoints of earlier releases."""
    clocks = {rank: clock for rank, clock in manifest.clocks.items() if rank < len(state.clock_W)}
    return any(worker in clocks for _, worker, _ in state.ahead) or any(
        clock_W[rank] > clock for clock_W in state.slice_clocks.values() for rank, clock in clocks.items()
    )


def resume_clocks(manifest: Manifest, workers: int) -> list[int]:
    """Return the clock at which each worker resumes: its saved clock, or the lowest saved clock if it is new."""
    min_clock = min(manifest.clocks.values(), default=manifest.clock)
    return [manifest.clocks.get(rank, min_clock) for rank in range(workers)]


def _resize_clocks(clock_W: Int64, live_W: Array, done_W: Array, workers: int) -> Int64:
    """Adapt a slice's saved clocks to this run's worker count. Lost and new workers get the slowest worker's clock."""
    known_W = live_W | done_W
    min_clock = int(clock_W[live_W if live_W.any() else known_W].min(initial=2**62)) if known_W.any() else 0
    row = np.full(workers, min_clock, np.int64)
    common = min(workers, len(clock_W))
    np.copyto(row[:common], clock_W[:common], where=known_W[:common])
    return row
