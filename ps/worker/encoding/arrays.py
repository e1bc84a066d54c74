"""The arrays of one worker: frames that are not settled, the replica, what is accumulated, the residuals."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import numpy as np

from ps import kernels
from ps.buffers import Buffer, Empty, Pool, own_memory
from ps.compression.codecs import RAW, SAME, Codecs, Frame, checked
from ps.consistency import Cadence
from ps.errors import FrameError
from ps.keyspace import Keyspace, numpy_dtype
from ps.optim.base import Optimizer, Step
from ps.types import Array, Float, Int64
from ps.worker.encoding.accumulator import Sum
from ps.worker.encoding.encoder import Encoder, Packed


class Collected(NamedTuple):
    """What has come together of one slice in a round."""

    frame: Buffer
    weight_M: Float  # of a clock, on average, by member of the slice; 0: it was not pushed


class Arrays:
    """Everything by slice id; the Session says when."""

    def __init__(
        self,
        keyspace: Keyspace,
        cadence: Cadence,
        keeps_replica: bool,
        codecs: Codecs = Codecs(),
        seed: int = 0,
        empty: Empty = own_memory,
    ) -> None:
        self.keyspace, self.cadence, self.keeps_replica, self.codecs = keyspace, cadence, keeps_replica, codecs
        self.pool = Pool(empty)
        self.encoder = Encoder(keyspace, codecs, self.pool, seed)
        self.frames: dict[int, dict[int, Packed]] = {}  # by push, then slice
        self.view: dict[int, Array] = {}  # what this worker has of slices whose pulls are compressed, or made here
        self.replica: dict[int, Array] = {}
        self.own_state: dict[int, list[Array]] = {}  # of the rule that steps the replica, or the view
        self.shares: dict[int, float] = {}  # of the run's rate, at which servers step a slice's first member
        self.pulled: dict[int, Array] = {}  # the replica as it was pulled, where deltas travel
        self.summed: dict[int, Sum] = {}  # accumulated pushes of the round

    # ---- pushing ----------------------------------------------------------------------------------------------------

    def gather(self, slice_id: int, grads: Mapping[str, Array], copy: bool, places: Int64 | None = None) -> Buffer:
        """One slice's gradient in the master dtype, from the arrays of its parameters; no copy only where possible.

        places: of a bundle these members alone, one after the other.
        """
        item, parameters = self.keyspace.slices[slice_id], self.keyspace.parameters
        if places is not None:
            names = [parameters[item.pieces[place].parameter].name for place in places.tolist()]
            values = np.concatenate([grads[name] for name in names], axis=None, dtype=item.dtype, casting="unsafe")
            return Buffer(self.pool, values, lent=True)  # of all lengths: nothing for a pool
        if len(item.pieces) > 1:  # whole parameters, flattened
            buffer = self.pool.take(item.dtype, item.size)
            arrays = [grads[parameters[piece.parameter].name] for piece in item.pieces]
            np.concatenate(arrays, axis=None, out=buffer.array, casting="unsafe")
            return buffer
        piece = item.pieces[0]
        grad = grads[parameters[piece.parameter].name]
        part = grad.reshape(-1) if grad.size == item.size else grad.reshape(-1)[piece.start : piece.stop]
        lends = not (copy or self.cadence.accumulates)
        if lends and grad.dtype == numpy_dtype(item.dtype) and grad.flags.c_contiguous:  # not of a swapped byte order
            return Buffer(self.pool, part, lent=True)
        buffer = self.pool.take(item.dtype, item.size)
        buffer.array[:] = part
        return buffer

    def clip(self, grads: Iterable[Buffer], norm_max: float) -> None:
        """Scales the whole gradient down to this 2-norm (Pascanu et al., ICML 2013)."""
        grads = list(grads)
        norm = math.sqrt(sum(kernels.sum_of_squares(buffer.array) for buffer in grads))
        if norm > norm_max:
            for buffer in grads:
                kernels.scale_into(buffer.array, norm_max / norm, buffer.array)

    def sum_of(self, slice_id: int) -> Sum:
        """What is accumulated of this slice."""
        if slice_id not in self.summed:
            self.summed[slice_id] = Sum(self.keyspace.slices[slice_id])
        return self.summed[slice_id]

    def accumulate(
        self, slice_id: int, grad_N: Float, weight: float, clock: int, places: Int64 | None, part: Int64 | None
    ) -> None:
        """Takes note of a push that travels later: adds weight * gradient, where gradients travel.

        places, part: of a bundle the members that the gradient is for, and their elements; None: all.
        """
        total = self.sum_of(slice_id)
        total.count(clock, weight, places)
        if self.cadence.carries == "gradient":  # else the replica has it already
            scaled = self.pool.take(grad_N.dtype, grad_N.size)
            kernels.scale_into(grad_N, weight, scaled.array)
            total.add(scaled.array, part)
            scaled.release()

    def collect(self, slice_ids: Iterable[int]) -> dict[int, Collected]:
        """What travels of the pushes since the last time: the accumulated gradient, the replica's delta, or a share
        of its distance from the values."""
        collected = {}
        for slice_id in slice_ids:
            total = self.summed.pop(slice_id)
            item = self.keyspace.slices[slice_id]
            weight_M = total.weight_M
            if self.cadence.elastic is not None:
                weight_M = np.sign(weight_M)  # a move is added as it is
            collected[slice_id] = Collected(self.pool.take(item.dtype, item.size), weight_M)
            frame_N = collected[slice_id].frame.array
            if total.total_N is not None:
                total.mean(frame_N)
            elif self.cadence.elastic is None:
                np.subtract(self.pulled[slice_id], self.replica[slice_id], out=frame_N)
            else:
                np.subtract(self.replica[slice_id], self.pulled[slice_id], out=frame_N)
                kernels.scale_into(frame_N, self.cadence.elastic, frame_N)
        return collected

    # ---- the replica ------------------------------------------------------------------------------------------------

    def step(self, slice_id: int, grad_N: Float, rule: Optimizer, lr: float, part: Int64 | None = None) -> None:
        """Steps the replica, or these elements of it, as servers with this rule would if all workers had this gradient.

        The state of their optimizer is not known here: the replica has one of its own.
        """
        replica = self.replica.get(slice_id)
        if replica is None:
            return
        options, share = self.keyspace.slices[slice_id].options, self.shares.get(slice_id, 1.0)
        decay = rule.weight_decay if options.weight_decay is None else options.weight_decay
        if self.cadence.local_lr is not None:  # a rate that is the worker's, not the run's
            decay, share = 0.0, 1.0
        state, step = self.own_state.get(slice_id), Step(lr * options.lr_scale * share, decay)
        if state is None:
            state = self.own_state[slice_id] = [np.zeros_like(replica) for _ in rule.state]
        if part is None:
            rule.update(replica, grad_N, state, replica, step)
            return
        stepped, *moved = [one[part] for one in (replica, *state)]
        rule.update(stepped, grad_N, moved, stepped, step)
        for one, new in zip((replica, *state), (stepped, *moved), strict=True):
            one[part] = new

    def store(self, slice_id: int, values_N: Array) -> None:
        """Fresh values of a slice."""
        replica_N = self.replica.get(slice_id)
        if replica_N is None:
            self.replica[slice_id] = np.array(values_N)
        elif self.cadence.mix and self.keyspace.slices[slice_id].trainable:  # values + mix * (replica - values)
            np.subtract(replica_N, values_N, out=replica_N)
            kernels.scale_into(replica_N, self.cadence.mix, replica_N)
            np.add(replica_N, values_N, out=replica_N)
        elif self.cadence.elastic is None:
            np.copyto(replica_N, values_N)
        if self.cadence.carries == "delta":
            if slice_id not in self.pulled:
                self.pulled[slice_id] = np.empty(values_N.size, values_N.dtype)
            np.copyto(self.pulled[slice_id], values_N)

    # ---- compressed pulls -------------------------------------------------------------------------------------------

    def look(self, slice_id: int, codec: int, data: Array) -> Array:
        """This worker's view of a slice after one more answer. Raises: FrameError for a frame that cannot be one."""
        item = self.keyspace.slices[slice_id]
        view_N = self.view.get(slice_id)
        if codec == RAW:
            values_N, *state = data.view(item.dtype).reshape(-1, item.size)
            if view_N is None:
                view_N = self.view[slice_id] = np.empty(item.size, item.dtype)
            np.copyto(view_N, values_N)
            if state:
                self.own_state[slice_id] = [np.array(one) for one in state]
        elif view_N is None:
            raise FrameError(f"{self.keyspace.describe(slice_id)}: expected values, got a frame; nothing is here yet")
        elif codec != SAME:
            checked(self.codecs.of_pull(item), Frame(codec, data), item).decode_add(data, view_N, 1.0)
        return view_N

    # ---- values to the caller ---------------------------------------------------------------------------------------

    def outputs(self, names: Iterable[str], out: Mapping[str, Array] | None) -> dict[str, Array]:
        """The arrays that a pull fills: the caller's, or fresh ones of the registered shape and dtype."""
        made = {}
        for name in names:
            parameter = self.keyspace.parameters[self.keyspace.index_of[name]]
            given = None if out is None else out.get(name)
            made[name] = np.empty(parameter.shape, numpy_dtype(parameter.dtype)) if given is None else given
        return made

    def deliver(self, slice_id: int, values_N: Array, outputs: Mapping[str, Array]) -> None:
        """Copies one slice into the arrays of its parameters, as far as they are wanted."""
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
