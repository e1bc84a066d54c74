"""A worker's array storage: in-flight frames, cached parameters, accumulated gradients and residuals."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import numpy as np

from ps import kernels
from ps.buffer_pool import Allocator, Buffer, Pool, allocate_private
from ps.compression.slice_codecs import RAW, UNCHANGED, Codecs, Frame, validate_frame
from ps.consistency import Cadence
from ps.errors import FrameError
from ps.keyspace import Keyspace, numpy_dtype
from ps.optim.base import Optimizer, Step
from ps.types import Array, Float, Int64
from ps.worker.encoding.accumulator import GradientAccumulator
from ps.worker.encoding.encoder import EncodedFrame, Encoder


class AccumulatedUpdate(NamedTuple):
    """The update that one slice has accumulated during a round."""

    frame: Buffer
    weight_M: Float  # mean weight per clock of each member parameter, or 0 if it was not pushed


class WorkerArrays:
    """A worker's arrays, keyed by slice id, and the arithmetic on them. `Session` decides when it runs."""

    def __init__(
        self,
        keyspace: Keyspace,
        cadence: Cadence,
        has_cache: bool,
        codecs: Codecs = Codecs(),
        seed: int = 0,
        empty: Allocator = allocate_private,
    ) -> None:
        self.keyspace, self.cadence, self.has_cache, self.codecs = keyspace, cadence, has_cache, codecs
        self.pool = Pool(empty)
        self.encoder = Encoder(keyspace, codecs, self.pool, seed)
        self.frames: dict[int, dict[int, EncodedFrame]] = {}  # by push, then slice
        self.view: dict[int, Array] = {}  # values reconstructed from compressed pulls or broadcast factors
        self.cache: dict[int, Array] = {}
        self.optimizer_state: dict[int, list[Array]] = {}  # local optimizer state for the cache or the view
        self.lr_multipliers: dict[int, float] = {}  # learning rate of a slice's first member, relative to the run's
        self.pulled: dict[int, Array] = {}  # values as last pulled, the baseline for deltas
        self.accumulators: dict[int, GradientAccumulator] = {}  # accumulated pushes of the round

    # ---- pushing ----------------------------------------------------------------------------------------------------

    def gather(self, slice_id: int, grads: Mapping[str, Array], copy: bool, members: Int64 | None = None) -> Buffer:
        """Assemble one slice's flat gradient, in the master dtype, from per-parameter arrays.

        Args:
            copy: If false, the result may alias the caller's array.
            members: Concatenate only these members of a bundle.
        """
        item, parameters = self.keyspace.slices[slice_id], self.keyspace.parameters
        if members is not None:
            names = [parameters[item.pieces[place].parameter].name for place in members.tolist()]
            values = np.concatenate([grads[name] for name in names], axis=None, dtype=item.dtype, casting="unsafe")
            return Buffer(self.pool, values, lent=True)  # sizes vary, so pooling would not help
        if len(item.pieces) > 1:  # whole parameters, flattened
            buffer = self.pool.take(item.dtype, item.size)
            arrays = [grads[parameters[piece.parameter].name] for piece in item.pieces]
            np.concatenate(arrays, axis=None, out=buffer.array, casting="unsafe")
            return buffer
        piece = item.pieces[0]
        grad = grads[parameters[piece.parameter].name]
        flat = grad.reshape(-1) if grad.size == item.size else grad.reshape(-1)[piece.start : piece.stop]
        may_alias = not (copy or self.cadence.accumulates)
        # the dtype comparison also checks byte order
        if may_alias and grad.dtype == numpy_dtype(item.dtype) and grad.flags.c_contiguous:
            return Buffer(self.pool, flat, lent=True)
        buffer = self.pool.take(item.dtype, item.size)
        buffer.array[:] = flat
        return buffer

    def clip(self, grads: Iterable[Buffer], norm_max: float) -> None:
        """Clip the gradients in place to a global L2 norm of `norm_max` (Pascanu et al., ICML 2013)."""
        grads = list(grads)
        norm = math.sqrt(sum(kernels.sum_of_squares(buffer.array) for buffer in grads))
        if norm > norm_max:
            for buffer in grads:
                kernels.scale_into(buffer.array, norm_max / norm, buffer.array)

    def get_accumulator(self, slice_id: int) -> GradientAccumulator:
        """Return the slice's accumulator, creating it if needed."""
        if slice_id not in self.accumulators:
            self.accumulators[slice_id] = GradientAccumulator(self.keyspace.slices[slice_id])
        return self.accumulators[slice_id]

    def accumulate(
        self, slice_id: int, grad_N: Float, weight: float, clock: int, members: Int64 | None, indices: Int64 | None
    ) -> None:
        """Accumulate a weighted gradient to be sent at the end of the round.

        For a partial bundle, `members` and `indices` are the members and elements that it covers; otherwise both are
        None.
        """
        total = self.get_accumulator(slice_id)
        total.add_weight(clock, weight, members)
        if self.cadence.carries == "gradient":  # with deltas, the update is already in the cache
            scaled = self.pool.take(grad_N.dtype, grad_N.size)
            kernels.scale_into(grad_N, weight, scaled.array)
            total.add(scaled.array, indices)
            scaled.release()

    def collect(self, slice_ids: Iterable[int]) -> dict[int, AccumulatedUpdate]:
        """Remove and return the updates that the given slices have accumulated since they were last sent.

        Depending on the consistency model, an update is the gradient sum, the change in the cached parameters, or
        (elastic averaging) a fraction of their distance from the servers' values.
        """
        collected = {}
        for slice_id in slice_ids:
            total = self.accumulators.pop(slice_id)
            item = self.keyspace.slices[slice_id]
            weight_M = total.weight_M
            if self.cadence.elastic is not None:
                weight_M = np.sign(weight_M)  # elastic updates are not weighted
            collected[slice_id] = AccumulatedUpdate(self.pool.take(item.dtype, item.size), weight_M)
            frame_N = collected[slice_id].frame.array
            if total.total_N is not None:
                total.mean(frame_N)
            elif self.cadence.elastic is None:
                np.subtract(self.pulled[slice_id], self.cache[slice_id], out=frame_N)
            else:
                np.subtract(self.cache[slice_id], self.pulled[slice_id], out=frame_N)
                kernels.scale_into(frame_N, self.cadence.elastic, frame_N)
        return collected

    # ---- the cache --------------------------------------------------------------------------------------------------

    def step(self, slice_id: int, grad_N: Float, rule: Optimizer, lr: float, indices: Int64 | None = None) -> None:
        """Apply an optimizer step to a cached slice, or to its elements `indices`, as if all workers had this gradient.

        The cache has its own optimizer state, because the servers' state is not available here.
        """
        cached = self.cache.get(slice_id)
        if cached is None:
            return
        options, lr_multiplier = self.keyspace.slices[slice_id].options, self.lr_multipliers.get(slice_id, 1.0)
        decay = rule.weight_decay if options.weight_decay is None else options.weight_decay
        if self.cadence.local_lr is not None:  # the run's weight decay and overrides do not apply to a local rate
            decay, lr_multiplier = 0.0, 1.0
        state, step = self.optimizer_state.get(slice_id), Step(lr * options.lr_scale * lr_multiplier, decay)
        if state is None:
            state = self.optimizer_state[slice_id] = [np.zeros_like(cached) for _ in rule.state]
        if indices is None:
            rule.update(cached, grad_N, state, cached, step)
            return
        stepped, *partial_state = [array[indices] for array in (cached, *state)]
        rule.update(stepped, grad_N, partial_state, stepped, step)
        for array, new in zip((cached, *state), (stepped, *partial_state), strict=True):
            array[indices] = new

    def is_trained(self, slice_id: int) -> bool:
        """Return whether the slice is trainable, or frozen but trained by an optimizer override."""
        return self.keyspace.slices[slice_id].trainable or slice_id in self.lr_multipliers

    def store(self, slice_id: int, values_N: Array) -> None:
        """Update a slice's cache with pulled values, blending them in if the consistency model requires it."""
        cached_N = self.cache.get(slice_id)
        if cached_N is None:
            self.cache[slice_id] = np.array(values_N)
        elif self.cadence.mix and self.is_trained(slice_id):  # values + mix * (replica - values)
            np.subtract(cached_N, values_N, out=cached_N)
            kernels.scale_into(cached_N, self.cadence.mix, cached_N)
            np.add(cached_N, values_N, out=cached_N)
        elif self.cadence.elastic is None:
            np.copyto(cached_N, values_N)
        if self.cadence.carries == "delta":
            if slice_id not in self.pulled:
                self.pulled[slice_id] = np.empty(values_N.size, values_N.dtype)
            np.copyto(self.pulled[slice_id], values_N)

    # ---- compressed pulls -------------------------------------------------------------------------------------------

    @property
    def slices_with_compressed_pulls(self) -> list[int]:
        return [i for i, item in enumerate(self.keyspace.slices) if self.codecs.pull_codec(item) is not None]

    def update_view(self, slice_id: int, codec: int, data: Array) -> Array:
        """Apply a pull frame to this worker's reconstruction of the slice (its view), and return the new values.

        Raises FrameError if the frame is invalid.
        """
        item = self.keyspace.slices[slice_id]
        view_N = self.view.get(slice_id)
        if codec == RAW:
            values_N, *state = data.view(item.dtype).reshape(-1, item.size)
            if view_N is None:
                view_N = self.view[slice_id] = np.empty(item.size, item.dtype)
            np.copyto(view_N, values_N)
            if state:
                self.optimizer_state[slice_id] = [np.array(state_N) for state_N in state]
        elif view_N is None:
            raise FrameError(
                f"{self.keyspace.describe(slice_id)}: Received a compressed delta before the slice's full values."
            )
        elif codec != UNCHANGED:
            validate_frame(self.codecs.pull_codec(item), Frame(codec, data), item).decode_add(data, view_N, 1.0)
        return view_N

    # ---- values to the caller ---------------------------------------------------------------------------------------

    def allocate_outputs(self, names: Iterable[str], out: Mapping[str, Array] | None) -> dict[str, Array]:
        """Return the destination arrays of a pull, allocating those that `out` does not provide."""
        arrays = {}
        for name in names:
            parameter = self.keyspace.parameters[self.keyspace.index_of[name]]
            provided = None if out is None else out.get(name)
            arrays[name] = np.empty(parameter.shape, numpy_dtype(parameter.dtype)) if provided is None else provided
        return arrays

    def deliver(self, slice_id: int, values_N: Array, outputs: Mapping[str, Array]) -> None:
        """Copy a slice's values into the matching parameter arrays of `outputs`."""
        parameters = self.keyspace.parameters
        for index, start, stop, offset in self.keyspace.slices[slice_id].pieces:
            target = outputs.get(parameters[index].name)
            if target is None:
                continue
            flat = target.reshape(-1)  # contiguous: checked by the client
            if flat.size == values_N.size:
                flat[:] = values_N
            else:
                flat[start:stop] = values_N[offset : offset + stop - start]
