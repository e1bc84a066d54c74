"""A shard's arrays: parameter values, optimizer state and retained versions, with copy-on-write updates.

A commit updates a slice in place only if there is no other reference to it. Otherwise it writes to a pool buffer, and
the old buffer returns to the pool when its last holder (reply, retained version, recording or checkpoint) releases it.
Pool buffers stay mapped, because faulting in fresh pages costs ten times as much as a copy.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from ps.buffer_pool import Allocator, Buffer, Pool, allocate_private
from ps.compression import partial_slice_push
from ps.compression.parameter_override_frames import apply_written, decode_overrides
from ps.compression.slice_codecs import PARTIAL_BUNDLE, RAW, UNCHANGED, Codecs, Frame
from ps.keyspace import Slice
from ps.messages.codec_ids import OPTIMIZER_OVERRIDE, OVERRIDE_IDS, WRITTEN_VALUES
from ps.optim.base import Optimizer, Step
from ps.server.core.log_records import Commit
from ps.server.storage.factor_commit_frames import StepDescriptors, were_broadcast
from ps.server.storage.pull_deltas import EMPTY_PAYLOAD, PullView, SliceReply
from ps.server.storage.slice_param_groups import AppliedStep, SliceParamGroups
from ps.tables.bucket import TableBucket
from ps.types import Array, Float, Int64


class ParameterStore:
    """Parameter values and optimizer state by local slice index. One thread commits; any thread may release buffers."""

    def __init__(
        self,
        optimizer: Optimizer,
        synchronous: bool,
        keep_versions: bool,
        clip_value: float | None = None,
        codecs: Codecs = Codecs(),
        empty: Allocator = allocate_private,
        seed: int = 0,
    ) -> None:
        """Create an empty store. `seed` seeds the row initializers of embedding tables."""
        self.optimizer, self.synchronous, self.keep_versions = optimizer, synchronous, keep_versions
        self.clip_value = clip_value  # element-wise bound on the gradient passed to the optimizer
        self.codecs = codecs
        self.pool = Pool(empty)
        self.slices: list[Slice] = []
        self.current: list[Buffer] = []
        self.is_raw_S: list[bool] = []  # whether the slice's pulls are always uncompressed
        self.view: list[PullView | None] = []  # the shared view, for synchronous models with compressed pulls
        self.state: list[list[Float]] = []
        self.retained: list[dict[int, Buffer]] = []  # per slice: version -> values
        self.step_descriptors = StepDescriptors()
        self.tables: dict[int, TableBucket] = {}  # slices that are embedding table buckets
        self._seed = seed
        self.base: dict[tuple[int, int], Buffer] = {}  # (worker, slice) -> values last sent to the worker
        # slices whose members have overrides or separate step counts
        self.param_groups: dict[int, SliceParamGroups] = {}

    def add(self, slices: Sequence[Slice]) -> None:
        """Allocate new slices, filled with zeros until `store` initializes them."""
        for item in slices:
            if item.table is not None:
                self.tables[len(self.slices)] = TableBucket(item, len(self.optimizer.state), self._seed)
            buffer = self.pool.take(item.dtype, item.size)
            buffer.array.fill(0)
            names = self.optimizer.state if item.trainable else ()
            self.slices.append(item)
            self.current.append(buffer)
            codec = self.codecs.pull_codec(item)
            self.is_raw_S.append(codec is None)
            shared = None if codec is None or not self.synchronous else codec
            self.view.append(
                None if shared is None else PullView(shared, item, self.pool, self.pool.copy(buffer.array))
            )
            self.state.append([np.zeros(item.size, item.dtype) for _ in names])
            self.retained.append({})

    def set_optimizer(self, optimizer: Optimizer) -> None:
        """Replace the optimizer. The slices keep their state arrays if it has the same ones, and else start at zero."""
        if optimizer.state != self.optimizer.state:
            assert not self.tables  # rows are allocated together with their state
            self.state = [
                [np.zeros(item.size, item.dtype) for _ in optimizer.state if item.trainable] for item in self.slices
            ]
        self.optimizer = optimizer

    def store(self, index: int, initial_N: Array) -> None:
        """Set a slice's initial values (for a table, a frame of rows). The slice must have no other references."""
        if (bucket := self.tables.get(index)) is not None:
            bucket.load_initial_rows(initial_N.view(np.uint8))
            return
        np.copyto(self.current[index].array, initial_N)
        if (view := self.view[index]) is not None:
            view.reset(self.pool.copy(initial_N))

    def initial(self, index: int) -> Array:
        """Return the initial values that were passed to `store`. Valid only before the slice's first commit."""
        bucket = self.tables.get(index)
        return self.current[index].array if bucket is None else bucket.to_frame()

    def at(self, index: int, version: int, current_version: int) -> Buffer:
        """Return the values that workers see for a slice at `version`, which is either current or retained."""
        return self._visible(index) if version == current_version else self.retained[index][version]

    def _visible(self, index: int) -> Buffer:
        view = self.view[index]
        return self.current[index] if view is None else view.values

    def reply(self, index: int, version: int, current_version: int, view_version: int, min_clock: int) -> SliceReply:
        """Build a worker's pull reply for a slice at `version`.

        `view_version` identifies the view that the worker holds; the view of slice version v has view version v + 1.
        """
        if version == current_version and index in self.step_descriptors.last_commits:
            return self.step_descriptors.reply(index, self.current[index], version, view_version, min_clock)
        view = self.view[index]
        new_view_version = 0 if view is None else version + 1
        if view is not None and view_version == new_view_version:
            return UNCHANGED, EMPTY_PAYLOAD, None, new_view_version, version, min_clock
        if view is not None and view_version == version == current_version:
            return *view.last_frame(), new_view_version, version, min_clock
        buffer = self.at(index, version, current_version)
        return RAW, buffer.array, buffer, new_view_version, version, min_clock

    def reply_to_reader(self, index: int, version: int, view_version: int, min_clock: int) -> SliceReply:
        """Build a read-only client's reply: the uncompressed current values, unless it already has them.

        `view_version` is the slice version that the client holds, plus 1.
        """
        if view_version == version + 1:
            return UNCHANGED, EMPTY_PAYLOAD, None, view_version, version, min_clock
        buffer = self.current[index]
        return RAW, buffer.array, buffer, 0, version, min_clock

    def commit(self, commit: Commit, frames: Sequence[Frame]) -> list[Array]:
        """Combine a commit's frames, given in contribution order, and apply the update.

        Returns:
            The arrays passed to `step`, for replication. They are valid until the next commit, and absent for an empty
                round. If the commit contains overrides, followers need the original frames instead.
        """
        takes_sum = self.optimizer.TAKES == "sum"
        if self.tables and (bucket := self.tables.get(commit.slice)) is not None:
            self._commit_rows(bucket, commit, frames, takes_sum)
            return []
        is_passthrough = len(frames) == 1 and (
            commit.contributions[0].weight == 1 or not (self.synchronous or takes_sum)
        )
        if is_passthrough and frames[0].codec == RAW:  # the combined gradient equals the single frame
            self.step(commit, frames[0].data)
            return [frames[0].data]
        overrides: list[Frame] = []
        if not OVERRIDE_IDS.isdisjoint([frame.codec for frame in frames]):
            override_pushes = [
                pair for pair in zip(commit.contributions, frames, strict=True) if pair[1].codec in OVERRIDE_IDS
            ]
            # overrides apply in order, so the lowest rank comes last and wins
            overrides = [frame for _, frame in sorted(override_pushes, key=lambda pair: -pair[0].worker)]
            frames = [frame for frame in frames if frame.codec not in OVERRIDE_IDS]
        if not frames:
            self.step(commit, overrides=overrides)
            return []
        return self._commit_mean(commit, frames, overrides, takes_sum)

    def _commit_mean(
        self, commit: Commit, frames: Sequence[Frame], overrides: Sequence[Frame], takes_sum: bool
    ) -> list[Array]:
        """Combine gradient frames, apply them together with the overrides and return the arrays passed to `step`."""
        weights, takes_sum = self._weights(commit, takes_sum)
        item, previous = self.slices[commit.slice], self.step_descriptors.last_commits.get(commit.slice)
        combined = self.pool.take(item.dtype, item.size)
        members = self._combine(item, frames, weights, takes_sum, combined.array)
        step_args = [combined.array] if members is None else [combined.array, members]
        self.step(commit, *step_args, overrides=overrides)
        combined.release()
        if (
            were_broadcast(frames)
            and all(override.codec == OPTIMIZER_OVERRIDE for override in overrides)
            and self._is_reproducible(commit.slice)
        ):
            self.step_descriptors.record(
                commit, frames, _divisor(weights, takes_sum, item.dtype), self._describe_step(commit), previous
            )
        return step_args

    def _is_reproducible(self, index: int) -> bool:
        """Return whether a worker that has the factored gradients can reproduce the slice's update."""
        return self.view[index] is None and not self.optimizer.needs_base

    def _describe_step(self, commit: Commit) -> AppliedStep:
        """Describe how the most recent commit updated a slice that holds a single parameter."""
        index, step = commit.slice, self._hyperparameters(commit)
        if index in self.param_groups:
            return self.param_groups[index].last_step(self.optimizer, self.state[index], step)
        return AppliedStep("", (0, *self.optimizer.state), step, self.state[index])

    def _commit_rows(self, bucket: TableBucket, commit: Commit, frames: Sequence[Frame], takes_sum: bool) -> None:
        """Apply a commit to the rows of a table bucket."""
        if self.keep_versions:
            bucket.undo.begin(commit.version - 1)
        bucket.begin_commit(max([commit.clock, *[push.clock for push in commit.contributions]]))
        if not frames:
            return
        weights, takes_sum = self._weights(commit, takes_sum)
        total = _divisor(weights, takes_sum, self.slices[commit.slice].dtype)
        key_U, grad = bucket.mean_gradient([frame.data for frame in frames], weights, total)
        if self.clip_value is not None:
            # not in place: this may be the worker's shared memory
            grad = np.clip(grad, -self.clip_value, self.clip_value)
        lr = commit.lr * self.slices[commit.slice].options.lr_scale
        bucket.step(self.optimizer, key_U, grad, Step(lr, 0.0, commit.number, commit.staleness))

    def _weights(self, commit: Commit, takes_sum: bool) -> tuple[list[float], bool]:
        """Return the weights of a commit's gradients, and whether to use their sum without normalizing it."""
        weights = [push.weight for push in commit.contributions if push.weight]
        if not self.synchronous and (not takes_sum or weights[0] == 1.0):
            return [1.0], True  # the weight of a single asynchronous push cancels out
        return weights, takes_sum

    def _combine(
        self, item: Slice, frames: Sequence[Frame], weights: Sequence[float], takes_sum: bool, out_N: Float
    ) -> Int64 | None:
        """Write the weighted mean of the gradients, or their weighted sum, to `out_N`, adding in rank order.

        Returns:
            The members of a bundled slice that received a gradient, or None for the whole slice.
        """
        if not any(frame.codec == PARTIAL_BUNDLE for frame in frames):
            self.codecs.mean(item, frames, weights, _divisor(weights, takes_sum, item.dtype), out_N)
            return None
        weight_CM = np.zeros((len(frames), len(item.pieces)), item.dtype)
        rows = zip(frames, weights, weight_CM, strict=True)
        grads = [self._densify(item, frame, weight, weight_M) for frame, weight, weight_M in rows]
        if not self.synchronous and self.optimizer.TAKES == "mean":
            weight_CM = (weight_CM > 0).astype(item.dtype)
        return partial_slice_push.mean(item, weight_CM, grads, takes_sum, out_N)

    def _densify(self, item: Slice, frame: Frame, weight: float, weight_M: Float) -> Float:
        """Decode a frame into a full-length gradient, and write each parameter's push weight to `weight_M`."""
        weight_M[:] = weight
        if frame.codec == RAW:
            return frame.data
        grad_N = np.zeros(item.size, item.dtype)
        if frame.codec != PARTIAL_BUNDLE:
            self.codecs.decode_add(item, frame, grad_N, 1.0)
            return grad_N
        members, values, weights = partial_slice_push.decode(item, frame.data)
        weight_M[:], weight_M[members] = 0, weights
        grad_N[partial_slice_push.element_indices(item, members)] = values
        return grad_N

    def step(
        self,
        commit: Commit,
        grad_N: Float | None = None,
        members: Int64 | None = None,
        *,
        overrides: Sequence[Frame] = (),
    ) -> None:
        """Apply a commit whose gradient is already combined.

        Args:
            commit: The commit to apply.
            grad_N: The gradient, or None for an empty round, which only advances the version.
            members: The bundle members to update, or None for all.
            overrides: Optimizer overrides and written values. They take effect before this update.
        """
        index, is_written = (
            commit.slice,
            bool(overrides) and any(override.codec == WRITTEN_VALUES for override in overrides),
        )
        self.step_descriptors.last_commits.pop(index, None)
        if self.keep_versions:
            self.retained[index][commit.version - 1] = self._visible(index).hold()
        for override in overrides:
            if override.codec == OPTIMIZER_OVERRIDE:
                groups = self._param_groups(index, commit.number - (grad_N is not None))
                for targets, setting in decode_overrides(self.slices[index], override.data):
                    groups.set_override(targets, setting, self.optimizer, self.state[index])
        if is_written:
            self._write(
                index,
                [
                    override.data.view(self.slices[index].dtype)
                    for override in overrides
                    if override.codec == WRITTEN_VALUES
                ],
            )
        if grad_N is not None:
            self._update(commit, grad_N, members)
        if (view := self.view[index]) is not None:
            if commit.clock > view.codec.warmup and not is_written:
                view.advance(self.current[index].array)
            else:
                view.reset(self.pool.copy(self.current[index].array))

    def _param_groups(self, index: int, steps: int) -> SliceParamGroups:
        """Return a slice's parameter groups, creating them with `steps` completed steps if necessary."""
        if index not in self.param_groups:
            self.param_groups[index] = SliceParamGroups(self.slices[index], steps)
        return self.param_groups[index]

    def _write(self, index: int, written: Sequence[Float]) -> None:
        """Overwrite a slice's elements with the values that training scripts wrote directly."""
        if self.current[index].holders > 1:
            copied = self.pool.copy(self.current[index].array)
            self.current[index].release()
            self.current[index] = copied
        for written_N in written:
            apply_written(written_N, self.current[index].array)

    def _hyperparameters(self, commit: Commit, base_N: Float | None = None) -> Step:
        """Return the optimizer hyperparameters for a commit."""
        options = self.slices[commit.slice].options
        decay = self.optimizer.weight_decay if options.weight_decay is None else options.weight_decay
        return Step(commit.lr * options.lr_scale, decay, commit.number, commit.staleness, base_N)

    def _update(self, commit: Commit, grad_N: Float, members: Int64 | None) -> None:
        index = commit.slice
        old = self.current[index]
        in_place = old.holders == 1
        new = old if in_place else self.pool.take(old.array.dtype, old.array.size)
        base = self.base.get((commit.contributions[0].worker, index)) if self.base else None
        step = self._hyperparameters(commit, None if base is None else base.array)
        clipped = None if self.clip_value is None else self._clipped(grad_N, self.clip_value)
        input_N = grad_N if clipped is None else clipped.array
        if members is None and index not in self.param_groups:
            self.optimizer.update(old.array, input_N, self.state[index], new.array, step)
        else:
            arrays = (old.array, input_N, new.array)
            self._param_groups(index, commit.number - 1).update(
                self.optimizer, self.state[index], *arrays, members, step
            )
        if clipped is not None:
            clipped.release()
        self.current[index] = new
        if not in_place:
            old.release()

    def _clipped(self, grad_N: Float, limit: float) -> Buffer:
        """Return a pool buffer with the gradient clipped to [-limit, limit]."""
        buffer = self.pool.take(grad_N.dtype, grad_N.size)
        np.clip(grad_N, -limit, limit, out=buffer.array)
        return buffer

    def retain_base(self, worker: int, index: int) -> None:
        """Retain the current values as the base for delay compensation of the worker's next push."""
        if (previous := self.base.get((worker, index))) is not None:
            previous.release()
        self.base[worker, index] = self.current[index].hold()

    def prune_versions(self, version_S: Sequence[int]) -> None:
        """Free each slice's versions older than its entry in `version_S`."""
        for retained, version in zip(self.retained, version_S, strict=True):
            for old in [v for v in retained if v < version]:
                retained.pop(old).release()
        for index, bucket in self.tables.items():
            bucket.undo.discard_before(version_S[index])

    def contents(self) -> list[bytes]:
        """Serialize every slice's values and optimizer state. The bytes are identical on primary and follower."""
        return list(self.iter_contents())

    def iter_contents(self) -> Iterator[bytes]:
        """Yield each slice's serialized values and optimizer state."""
        for index, (buffer, state) in enumerate(zip(self.current, self.state, strict=True)):
            if index in self.tables:
                yield self.tables[index].canonical_bytes()
                continue
            group_state = self.param_groups[index].contents() if index in self.param_groups else ()
            yield b"".join(
                (*(array.tobytes() for array in (buffer.array, self._visible(index).array, *state)), *group_state)
            )


def checksum(contents: Iterable[bytes], crc: int = 0) -> int:
    """Return the CRC-32 of the byte strings, continuing from the running checksum `crc`."""
    for data in contents:
        crc = zlib.crc32(data, crc)
    return crc


def _divisor(weights: Sequence[float], takes_sum: bool, dtype: str) -> float:
    """Return the divisor of a weighted sum: the total weight, or 1 if the optimizer takes the plain sum."""
    # fsum is exact, whereas np.sum depends on its summation order
    return 1.0 if takes_sum else math.fsum(np.array(weights, dtype))
