"""The arrays of one shard: values, optimizer state, kept versions; immutable while anybody holds them.

A commit writes in place only if nobody holds the slice, else into a pool buffer; the old one returns to the pool when
its last holder (reply, kept version, page, checkpoint) lets go. Buffers stay mapped: fresh pages cost ten times a copy.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from ps.buffers import Buffer, Empty, Pool, own_memory
from ps.compression import bundles
from ps.compression.codecs import RAW, SAME, SOME, Codecs, Frame
from ps.compression.overrides import rules_of, write
from ps.keyspace import Slice
from ps.messages.codec_ids import NOTES, RULE, WRITTEN
from ps.optim.base import Optimizer, Step
from ps.server.core.log_records import Commit
from ps.server.storage.factor_steps import Telling, all_have
from ps.server.storage.param_groups import Stepped, Stepping
from ps.server.storage.pull_deltas import NOTHING, Reply, View
from ps.tables.bucket import Bucket
from ps.types import Array, Float, Int64


class Values:
    """Values and optimizer state by local slice index. One thread commits; any thread may release."""

    def __init__(
        self,
        optimizer: Optimizer,
        gathers: bool,
        keep_versions: bool,
        clip_value: float | None = None,
        codecs: Codecs = Codecs(),
        empty: Empty = own_memory,
        seed: int = 0,
    ) -> None:
        """seed: of the first values of tables."""
        self.optimizer, self.gathers, self.keep_versions = optimizer, gathers, keep_versions
        self.clip_value = clip_value  # of each element of what the optimizer takes
        self.codecs = codecs
        self.pool = Pool(empty)
        self.slices: list[Slice] = []
        self.current: list[Buffer] = []
        self.is_raw_S: list[bool] = []  # by slice: pulls are never compressed
        self.view: list[View | None] = []  # what all workers read, where models gather and pulls are compressed
        self.state: list[list[Float]] = []
        self.kept: list[dict[int, Buffer]] = []  # per slice: version -> values
        self.telling = Telling()
        self.tables: dict[int, Bucket] = {}  # slices that are buckets of one
        self._seed = seed
        self.base: dict[tuple[int, int], Buffer] = {}  # (worker, slice) -> what it was last sent
        self.stepping: dict[int, Stepping] = {}  # of slices that are not stepped as the run says for all members alike

    def add(self, slices: Sequence[Slice]) -> None:
        """New slices, zero until `store`."""
        for item in slices:
            if item.table is not None:
                self.tables[len(self.slices)] = Bucket(item, len(self.optimizer.state), self._seed)
            buffer = self.pool.take(item.dtype, item.size)
            buffer.array.fill(0)
            names = self.optimizer.state if item.trainable else ()
            self.slices.append(item)
            self.current.append(buffer)
            codec = self.codecs.of_pull(item)
            self.is_raw_S.append(codec is None)
            shared = None if codec is None or not self.gathers else codec
            self.view.append(None if shared is None else View(shared, item, self.pool, self.pool.copy(buffer.array)))
            self.state.append([np.zeros(item.size, item.dtype) for _ in names])
            self.kept.append({})

    def store(self, index: int, initial_N: Array) -> None:
        """Initial values of a slice, of a table a frame of rows; nobody holds it yet."""
        if (bucket := self.tables.get(index)) is not None:
            bucket.start(initial_N.view(np.uint8))
            return
        np.copyto(self.current[index].array, initial_N)
        if (view := self.view[index]) is not None:
            view.jump(self.pool.copy(initial_N))

    def initial(self, index: int) -> Array:
        """What `store` was given; before the first commit."""
        bucket = self.tables.get(index)
        return self.current[index].array if bucket is None else bucket.rows()

    def at(self, index: int, version: int, current_version: int) -> Buffer:
        """What workers read of a slice at `version`, the current or a kept one."""
        return self._shown(index) if version == current_version else self.kept[index][version]

    def _shown(self, index: int) -> Buffer:
        view = self.view[index]
        return self.current[index] if view is None else view.values

    def reply(self, index: int, version: int, current_version: int, mark: int, min_clock: int) -> Reply:
        """What a worker is sent of a slice at `version`. mark: of the view that it holds; a view's is version + 1."""
        if version == current_version and index in self.telling.made:
            return self.telling.reply(index, self.current[index], version, mark, min_clock)
        view = self.view[index]
        marked = 0 if view is None else version + 1
        if view is not None and mark == marked:
            return SAME, NOTHING, None, marked, version, min_clock
        if view is not None and mark == version == current_version:
            return *view.last_frame(), marked, version, min_clock
        kept = self.at(index, version, current_version)
        return RAW, kept.array, kept, marked, version, min_clock

    def reply_to_reader(self, index: int, version: int, mark: int, min_clock: int) -> Reply:
        """The current values as they are, where it does not have them. mark: the version that it has, plus 1."""
        if mark == version + 1:
            return SAME, NOTHING, None, mark, version, min_clock
        kept = self.current[index]
        return RAW, kept.array, kept, 0, version, min_clock

    def commit(self, commit: Commit, frames: Sequence[Frame]) -> list[Array]:
        """Applies one commit of these frames (in the order of its contributions).

        Returns what `step` took, for followers: valid until the next commit; nothing for an empty round. Where workers
        have told something beside gradients, followers need the frames themselves.
        """
        adds = self.optimizer.TAKES == "sum"
        if self.tables and (bucket := self.tables.get(commit.slice)) is not None:
            self._commit_rows(bucket, commit, frames, adds)
            return []
        is_itself = len(frames) == 1 and (commit.contributions[0].weight == 1 or not (self.gathers or adds))
        if is_itself and frames[0].codec == RAW:  # no sum or mean of it is anything else
            self.step(commit, frames[0].data)
            return [frames[0].data]
        notes: list[Frame] = []
        if not NOTES.isdisjoint([frame.codec for frame in frames]):
            noted = [pair for pair in zip(commit.contributions, frames, strict=True) if pair[1].codec in NOTES]
            notes = [frame for _, frame in sorted(noted, key=lambda one: -one[0].worker)]  # the lowest rank comes last
            frames = [frame for frame in frames if frame.codec not in NOTES]
        if not frames:
            self.step(commit, notes=notes)
            return []
        return self._commit_mean(commit, frames, notes, adds)

    def _commit_mean(self, commit: Commit, frames: Sequence[Frame], notes: Sequence[Frame], adds: bool) -> list[Array]:
        """As `commit`, of gradients that are to be combined, and what was told beside them."""
        weights, adds = self._weights(commit, adds)
        item, before = self.slices[commit.slice], self.telling.made.get(commit.slice)
        combined = self.pool.take(item.dtype, item.size)
        places = self._combine(item, frames, weights, adds, combined.array)
        taken = [combined.array] if places is None else [combined.array, places]
        self.step(commit, *taken, notes=notes)
        combined.release()
        if all_have(frames) and all(note.codec == RULE for note in notes) and self._can_be_told(commit.slice):
            self.telling.note(commit, frames, _total(weights, adds, item.dtype), self._stepped(commit), before)
        return taken

    def _can_be_told(self, index: int) -> bool:
        """A worker that has its factors can make the same step."""
        return self.view[index] is None and not self.optimizer.needs_base

    def _stepped(self, commit: Commit) -> Stepped:
        """How the slice, which has a single member, has been stepped by this commit, the last one."""
        index, step = commit.slice, self._scalars(commit)
        if index in self.stepping:
            return self.stepping[index].of_one(self.optimizer, self.state[index], step)
        return Stepped("", (0, *self.optimizer.state), step, self.state[index])

    def _commit_rows(self, bucket: Bucket, commit: Commit, frames: Sequence[Frame], adds: bool) -> None:
        """As `commit`, of rows of a table."""
        if self.keep_versions:
            bucket.undo.begin(commit.version - 1)
        bucket.reach(max([commit.clock, *[push.clock for push in commit.contributions]]))
        if not frames:
            return
        weights, adds = self._weights(commit, adds)
        total = _total(weights, adds, self.slices[commit.slice].dtype)
        key_U, grad = bucket.mean([frame.data for frame in frames], weights, total)
        if self.clip_value is not None:
            grad = np.clip(grad, -self.clip_value, self.clip_value)  # it may lie in the worker's memory
        rate = commit.lr * self.slices[commit.slice].options.lr_scale
        bucket.step(self.optimizer, key_U, grad, Step(rate, 0.0, commit.number, commit.staleness))

    def _weights(self, commit: Commit, adds: bool) -> tuple[list[float], bool]:
        """Of its gradients, and whether their sum is taken as it is."""
        weights = [push.weight for push in commit.contributions if push.weight]
        if not self.gathers and (not adds or weights[0] == 1.0):
            return [1.0], True  # whatever its weight was
        return weights, adds

    def _combine(
        self, item: Slice, frames: Sequence[Frame], weights: Sequence[float], adds: bool, out_N: Float
    ) -> Int64 | None:
        """(sum in rank order of weight * g) / sum of weights; the sum alone where the optimizer `adds`.

        Returns the members of a bundle that came at all; None: all of the slice.
        """
        if not any(frame.codec == SOME for frame in frames):
            self.codecs.mean(item, frames, weights, _total(weights, adds, item.dtype), out_N)
            return None
        weight_CM = np.zeros((len(frames), len(item.pieces)), item.dtype)
        rows = zip(frames, weights, weight_CM, strict=True)
        grads = [self._spread(item, frame, weight, weight_M) for frame, weight, weight_M in rows]
        if not self.gathers and self.optimizer.TAKES == "mean":
            weight_CM = (weight_CM > 0).astype(item.dtype)
        return bundles.mean(item, weight_CM, grads, adds, out_N)

    def _spread(self, item: Slice, frame: Frame, weight: float, weight_M: Float) -> Float:
        """The gradient of one frame, as long as the slice. Fills in the weight of each member of the bundle."""
        weight_M[:] = weight
        if frame.codec == RAW:
            return frame.data
        grad_N = np.zeros(item.size, item.dtype)
        if frame.codec != SOME:
            self.codecs.decode_add(item, frame, grad_N, 1.0)
            return grad_N
        places, values, weights = bundles.decode(item, frame.data)
        weight_M[:], weight_M[places] = 0, weights
        grad_N[bundles.elements(item, places)] = values
        return grad_N

    def step(
        self, commit: Commit, grad_N: Float | None = None, places: Int64 | None = None, *, notes: Sequence[Frame] = ()
    ) -> None:
        """Applies one commit. No gradient: an empty round, the values stay and only the version moves on.

        places: the members of a bundle that the gradient is for, None: all. The others stay as they are. notes: what
        workers have told beside gradients; it holds for this commit already.
        """
        index, is_written = commit.slice, bool(notes) and any(note.codec == WRITTEN for note in notes)
        self.telling.made.pop(index, None)
        if self.keep_versions:
            self.kept[index][commit.version - 1] = self._shown(index).hold()
        for note in notes:
            if note.codec == RULE:
                stepping = self._stepping(index, commit.number - (grad_N is not None))
                for where, rule in rules_of(self.slices[index], note.data):
                    stepping.follow(where, rule, self.optimizer, self.state[index])
        if is_written:
            self._write(index, [note.data.view(self.slices[index].dtype) for note in notes if note.codec == WRITTEN])
        if grad_N is not None:
            self._update(commit, grad_N, places)
        if (view := self.view[index]) is not None:
            if commit.clock > view.codec.warmup and not is_written:
                view.move(self.current[index].array)
            else:
                view.jump(self.pool.copy(self.current[index].array))

    def _stepping(self, index: int, steps: int) -> Stepping:
        """steps: made of the slice before."""
        if index not in self.stepping:
            self.stepping[index] = Stepping(self.slices[index], steps)
        return self.stepping[index]

    def _write(self, index: int, written: Sequence[Float]) -> None:
        """What scripts have written takes the place of the values."""
        if self.current[index].holders > 1:
            copied = self.pool.copy(self.current[index].array)
            self.current[index].release()
            self.current[index] = copied
        for one in written:
            write(one, self.current[index].array)

    def _scalars(self, commit: Commit, base_N: Float | None = None) -> Step:
        """Of the step that it makes."""
        options = self.slices[commit.slice].options
        decay = self.optimizer.weight_decay if options.weight_decay is None else options.weight_decay
        return Step(commit.lr * options.lr_scale, decay, commit.number, commit.staleness, base_N)

    def _update(self, commit: Commit, grad_N: Float, places: Int64 | None) -> None:
        index = commit.slice
        old = self.current[index]
        in_place = old.holders == 1
        new = old if in_place else self.pool.take(old.array.dtype, old.array.size)
        base = self.base.get((commit.contributions[0].worker, index)) if self.base else None
        step = self._scalars(commit, None if base is None else base.array)
        clipped = None if self.clip_value is None else self._clipped(grad_N, self.clip_value)
        taken_N = grad_N if clipped is None else clipped.array
        if places is None and index not in self.stepping:
            self.optimizer.update(old.array, taken_N, self.state[index], new.array, step)
        else:
            arrays = (old.array, taken_N, new.array)
            self._stepping(index, commit.number - 1).update(self.optimizer, self.state[index], *arrays, places, step)
        if clipped is not None:
            clipped.release()
        self.current[index] = new
        if not in_place:
            old.release()

    def _clipped(self, grad_N: Float, most: float) -> Buffer:
        """The gradient clipped by value."""
        buffer = self.pool.take(grad_N.dtype, grad_N.size)
        np.clip(grad_N, -most, most, out=buffer.array)
        return buffer

    def remember(self, worker: int, index: int) -> None:
        """The worker is sent the current values: its next push is measured against them."""
        if (before := self.base.get((worker, index))) is not None:
            before.release()
        self.base[worker, index] = self.current[index].hold()

    def forget(self, version_S: Sequence[int]) -> None:
        """Kept versions below these are needed no longer."""
        for kept, version in zip(self.kept, version_S, strict=True):
            for old in [v for v in kept if v < version]:
                kept.pop(old).release()
        for index, bucket in self.tables.items():
            bucket.undo.forget(version_S[index])

    def contents(self) -> list[bytes]:
        """Values and state of all slices, as bytes; equal on primary and follower."""
        return list(self.parts())

    def parts(self) -> Iterator[bytes]:
        """As `contents`, one slice at a time."""
        for index, (buffer, state) in enumerate(zip(self.current, self.state, strict=True)):
            if index in self.tables:
                yield self.tables[index].contents()
                continue
            more = self.stepping[index].contents() if index in self.stepping else ()
            yield b"".join((*(one.tobytes() for one in (buffer.array, self._shown(index).array, *state)), *more))


def checksum(parts: Iterable[bytes], before: int = 0) -> int:
    """crc32 of all that `Values.parts` gives, behind parts whose crc32 is `before`."""
    for part in parts:
        before = zlib.crc32(part, before)
    return before


def _total(weights: Sequence[float], adds: bool, dtype: str) -> float:
    """By which a weighted sum is divided."""
    return 1.0 if adds else math.fsum(np.array(weights, dtype))  # exact: np.sum adds in a tree of its own
