"""Replaying a recording through the server's own ledger and optimizer code, with bitwise identical results.

With changed options, the replay is open-loop: it applies the recorded gradients in the recorded order under another
optimizer, schedule or codec. It cannot account for workers computing different gradients on the changed parameters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, fields, replace

import numpy as np

from ps.buffer_pool import Buffer
from ps.compression.parameter_override_frames import OptimizerOverride, decode_overrides, encode_overrides
from ps.compression.slice_codecs import RAW, Codecs, Frame
from ps.config import RunConfig
from ps.config.codec_selection import AUTO
from ps.config.pipeline import count_pipelines
from ps.consistency import Cadence, Gather
from ps.errors import ConfigError, FrameError
from ps.keyspace import Keyspace, Slice
from ps.messages.codec_ids import OPTIMIZER_OVERRIDE
from ps.optim import optimizer
from ps.optim.base import Optimizer
from ps.optim.wrapper import Wrapper
from ps.record.reader import Recording
from ps.server.build import build_follower
from ps.server.core.log_records import (
    Commit,
    LrChanged,
    OptimizerAdopted,
    Record,
    SlicesAdded,
    SlicesInitialized,
    WorkerJoined,
)
from ps.server.replay_log.format import ParametersRegistered, RecordingEnd
from ps.server.storage.values import checksum
from ps.types import Array
from ps.worker.encoding.array_store import WorkerArrays
from ps.worker.encoding.encoder import EncodedFrame, Encoder, encoder_seed, outlier_limit


@dataclass(frozen=True)
class ReplayOptions:
    """Options that a replay changes. None keeps the recorded run's setting."""

    optimizer: str | None = None
    lr: float | None = None
    schedule: str | None = None
    compression: str | None = None

    def __bool__(self) -> bool:
        return any(getattr(self, option.name) is not None for option in fields(self))

    @property
    def affects_lr(self) -> bool:
        """Whether the changes invalidate the recorded learning rates."""
        return any(change is not None for change in (self.optimizer, self.lr, self.schedule))

    def apply_to_config(self, config: RunConfig) -> RunConfig:
        """Return `config` with these changes. Raises ConfigError, naming the flag, if the result is invalid."""
        options = config.model_dump()
        for name in ("optimizer", "schedule"):
            options[name] = getattr(self, name) or options[name]
        if self.compression is not None:
            if AUTO in (config.compression, self.compression):
                raise ConfigError(
                    f"--compression: Cannot replace {config.compression or 'none'} with {self.compression} "
                    "in a replay, because auto picks each parameter's codec from a live bandwidth measurement."
                )
            options |= {"compression": self.compression, "push_compression": None, "pull_compression": None}
        if self.lr is not None and not 0 < self.lr < float("inf"):
            raise ConfigError(f"--lr: expected a number > 0, got {self.lr}")
        try:
            return RunConfig.check(options, allow_divergent=True)
        except ConfigError as error:  # the recorded config was valid, so a changed flag is at fault
            raise ConfigError(f"--{error}") from None

    def apply_to_optimizer(self, rule: Optimizer) -> Optimizer:
        """Return the optimizer with the requested learning rate, set on the innermost wrapped optimizer."""
        if self.lr is None:
            return rule
        if isinstance(rule, Wrapper):
            return replace(rule, inner=self.apply_to_optimizer(rule.inner))
        if rule.TAKES == "sum":
            raise ConfigError(f"--lr: The {type(rule).__name__} optimizer has no learning rate. Remove --lr.")
        return replace(rule, lr=self.lr)


@dataclass
class ReplayResult:
    """The result of replaying one recording.

    `recorded` is the server's final checksum, or None if the recording is truncated. `replayed` is the replay's
    checksum.
    """

    shard: int
    records: int = 0
    commits: int = 0
    seconds: float = 0.0
    recorded: int | None = None
    replayed: int = 0
    staleness: Counter[int] = field(default_factory=Counter)  # staleness in commits -> number of non-empty commits

    @property
    def is_equal(self) -> bool:
        return self.recorded == self.replayed


class Replay:
    """The replay of one server's recording."""

    def __init__(self, recording: Recording, changes: ReplayOptions = ReplayOptions()) -> None:
        """Prepare the replay. Raises ConfigError if the changes are incompatible with the recorded run."""
        self.recording, self.changes = recording, changes
        self.recorded_config, self.config = recording.header.config, changes.apply_to_config(recording.header.config)
        self.follower = build_follower(self.config)
        self.ledger, self.values = self.follower.ledger, self.follower.values
        self.keyspace = Keyspace()
        self._recorded_codecs: Codecs = self.recorded_config.codecs()
        self._encoders: dict[int, Encoder] = {}  # by worker; used only when re-encoding with another codec
        self._set_optimizer(self.recorded_config.rule())

    def run(self, progress: Callable[[int], object] = lambda _: None) -> ReplayResult:
        """Replay the whole recording, calling `progress` with the number of bytes read after each entry.

        Raises:
            FrameError: The recording is corrupt.
            ConfigError: The requested changes need data that was not recorded.
        """
        outcome = ReplayResult(self.recording.header.shard)
        for entry, seconds, frames in self.recording.entries(progress):
            outcome.seconds = seconds
            if isinstance(entry, RecordingEnd):
                outcome.recorded = entry.checksum
                break
            outcome.records += 1
            if isinstance(entry, Commit) and entry.contributions:
                outcome.commits += 1
                outcome.staleness[entry.staleness] += 1
            self._apply(entry, frames)
        outcome.replayed = checksum(self.values.iter_contents())
        return outcome

    def write_to(self, arrays: WorkerArrays, outputs: dict[str, Array]) -> None:
        """Copy this server's slices into the matching regions of the parameter arrays in `outputs`."""
        for slice_id, buffer in zip(self.ledger.ids_S, self.values.current, strict=True):
            arrays.deliver(slice_id, buffer.array, outputs)

    # ---- records ----------------------------------------------------------------------------------------------------

    def _set_optimizer(self, rule: Optimizer) -> None:
        """Note the optimizer that the recorded run used, and install it or its requested replacement."""
        self._recorded_optimizer = rule
        chosen = rule if self.changes.optimizer is None else self.config.rule()
        self.values.optimizer = self.changes.apply_to_optimizer(chosen)

    def _check_optimizer(self) -> None:
        """Raise ConfigError if the optimizer needs delay compensation data that was not recorded."""
        if self.values.optimizer.needs_base and not self._recorded_optimizer.needs_base:
            raise ConfigError(
                f"--optimizer: {self.changes.optimizer} needs the values that each worker pulled, which this "
                "recording lacks. Choose an optimizer without delay compensation."
            )

    def _apply(self, entry: Record | ParametersRegistered, frames: list[Frame]) -> None:
        new: list[Slice] = []
        payload: list[Array] = []
        match entry:
            case ParametersRegistered(specs):
                self.keyspace.extend([spec.to_parameter() for spec in specs])
                return
            case SlicesAdded(ids):
                new = [self.keyspace.slices[i] for i in ids]
                self._check_optimizer()
                self._check_codecs(ids)
            case OptimizerAdopted(spec):
                self._set_optimizer(optimizer(spec))
                self.ledger.apply(entry)
                return
            case LrChanged() if self.changes.affects_lr:  # scale the script's learning rates along with the optimizer's
                entry = replace(entry, lr=entry.lr * self.values.optimizer.lr / self._recorded_optimizer.lr)
            case WorkerJoined(worker):
                self._encoders.pop(worker, None)  # a restarted worker has lost its error feedback residual
            case SlicesInitialized(indices):
                items = [self.values.slices[i] for i in indices]
                payload = [frame.data.view(item.dtype) for frame, item in zip(frames, items, strict=True)]
            case Commit():
                self._commit(entry, frames)
                return
        self.follower.feed(entry, payload, new)

    def _commit(self, commit: Commit, frames: list[Frame]) -> None:
        item = self.values.slices[commit.slice]
        if len(frames) != len(commit.contributions):
            raise FrameError(f"{self.recording.path}: expected {len(commit.contributions)} frames, got {len(frames)}")
        for position, frame in enumerate(frames):
            if frame.codec != RAW:
                self._recorded_codecs.check_push(item, frame)
            else:
                frames[position] = Frame(RAW, frame.data.view(item.dtype))
        if self.changes.affects_lr:
            commit = replace(commit, lr=self._recompute_lr(commit))
            frames = [
                self._rescale_overrides(item, frame) if frame.codec == OPTIMIZER_OVERRIDE else frame for frame in frames
            ]
        encoded = self._reencode(commit, frames)
        self.follower.feed(
            commit, (), frames=[entry.frame if isinstance(entry, EncodedFrame) else entry for entry in encoded]
        )
        for entry in encoded:
            if isinstance(entry, EncodedFrame):
                entry.buffer.release()

    # ---- changed learning rates and codecs ----

    def _rescale_overrides(self, item: Slice, frame: Frame) -> Frame:
        """Rescale the learning rates in an override frame. A replacement optimizer applies to all its parameters."""
        scale, rule_M = (
            self.values.optimizer.lr / self._recorded_optimizer.lr,
            list[OptimizerOverride | None]([None] * len(item.pieces)),
        )
        for members, rule in decode_overrides(item, frame.data):
            for position in members.tolist():
                rule_M[position] = OptimizerOverride(self.changes.optimizer or rule.spec, rule.lr * scale, rule.owner)
        return Frame(OPTIMIZER_OVERRIDE, encode_overrides(rule_M))

    def _recompute_lr(self, commit: Commit) -> float:
        """Recompute a commit's learning rate as `AsyncCommitter` or `SyncCommitter` would under the new options."""
        decision = self.config.model().commit(count_pipelines(self.ledger.effective_workers, self.config.parts))
        if isinstance(decision, Gather):
            shift = int(self.config.model().cadence.shift_E(np.array([self.ledger.ids_S[commit.slice]]))[0])
            clock, rate = max(commit.base * decision.clocks - shift, 0), 1.0
        else:
            clock, rate = self.ledger.min_clock(commit.slice), decision.rate
        return rate * self.ledger.lr(clock, self.values.optimizer.lr * self.config.rates().factor(clock))

    def _check_codecs(self, ids: list[int]) -> None:
        """Raise ConfigError if a different codec is requested for gradients that were recorded compressed."""
        for slice_id in ids:
            item = self.keyspace.slices[slice_id]
            recorded = self._recorded_codecs.push_codec(item)
            if recorded is not None and recorded != self.values.codecs.push_codec(item):
                raise ConfigError(
                    f"--compression: Cannot re-encode gradients recorded with {self._recorded_codecs.push} as "
                    f"{self.values.codecs.push}. Record the run with --compression none to compare codecs."
                )

    def _reencode(self, commit: Commit, frames: Iterable[Frame]) -> list[Frame | EncodedFrame]:
        """Return the frames that the workers would have sent with the requested codec."""
        item, slice_id = self.values.slices[commit.slice], self.ledger.ids_S[commit.slice]
        if self._recorded_codecs.push_codec(item) == self.values.codecs.push_codec(item):
            return list(frames)
        encoded: list[Frame | EncodedFrame] = []
        for push, frame in zip(commit.contributions, frames, strict=True):
            if frame.codec != RAW:  # factored gradients are exact and never compressed
                encoded.append(frame)
                continue
            gradient = Buffer(self.values.pool, frame.data, lent=True)
            encoded.append(self._encoder(push.worker).pack(slice_id, gradient, push.clock, commit.lr))
        return encoded

    def _encoder(self, worker: int) -> Encoder:
        if worker not in self._encoders:
            seed = encoder_seed(self.config.seed, worker)
            self._encoders[worker] = Encoder(self.keyspace, self.values.codecs, self.values.pool, seed)
            self._encoders[worker].limit = outlier_limit(self.config, self.config.workers)
        self._encoders[worker].has_stateful_optimizer = bool(self.values.optimizer.state)
        return self._encoders[worker]


def final_values(replays: list[Replay]) -> dict[str, Array]:
    """Assemble the replayed parameters in their registered dtypes. Raises ConfigError if any is uninitialized."""
    keyspace = max((replay.keyspace for replay in replays), key=lambda keyspace: len(keyspace.parameters))
    arrays = WorkerArrays(keyspace, Cadence(), has_cache=False)
    initialized = sum(len(replay.ledger.ids_S) for replay in replays if not replay.ledger.uninitialized)
    if initialized < len(keyspace.slices) or not initialized:
        raise ConfigError("--save: A recording ends before all parameters were initialized, so there is no model.")
    outputs = arrays.allocate_outputs(keyspace.index_of, None)
    for replay in replays:
        replay.write_to(arrays, outputs)
    return outputs


def combined_checksum(replays: list[Replay]) -> int:
    """Return the checksum over all replayed servers, which is comparable to `LocalCluster.checksum`."""
    crc = 0
    for replay in replays:
        crc = checksum(replay.values.iter_contents(), crc)
    return crc
