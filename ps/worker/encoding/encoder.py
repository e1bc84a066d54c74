"""Gradient encoding with error feedback: add the residual, compress, and keep the new residual.

Error feedback follows Seide et al. (Interspeech 2014) and Karimireddy et al. (ICML 2019). Residuals are stored per
slice in gradient units and are part of the worker's checkpoint. A rejected frame is added back to its residual.

Factored gradients are exact, so they neither produce nor carry a residual. If one is rejected, the next push of its
slice is dense and uncompressed and includes it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ps import kernels
from ps.buffer_pool import Buffer, Pool
from ps.compression import factors, onebit_rotated, partial_slice_push
from ps.compression.accuracy_loss import fills_zeros
from ps.compression.base import Codec, Memory
from ps.compression.factors import Factors
from ps.compression.gradient_mask import MaskDetector
from ps.compression.onebit import uses_rotation
from ps.compression.slice_codecs import FACTORS, PARTIAL_BUNDLE, RAW, Codecs, Frame
from ps.config import RunConfig
from ps.errors import ConfigError, FrameError
from ps.keyspace import Keyspace
from ps.types import Array, Float, Float32
from ps.worker.encoding.shared_slice_pushes import PartialGradient

log = logging.getLogger("ps")

MASKED_PUSHES_TO_WARN = 16  # in a row


def encoder_seed(seed: int | None, rank: int) -> int:
    """Derive the seed for a worker's stochastic codecs from the run's seed and the worker's rank."""
    return ((seed or 0) << 20) + rank


def outlier_limit(config: RunConfig, workers: int) -> float | None:
    """Return the bound for the elements of one worker's gradient if the servers clip the mean of all."""
    return None if config.clip_value is None else config.clip_value * max(workers, config.workers_max or 0)


class EncodedFrame:
    """An encoded frame and the buffer that backs it."""

    __slots__ = ("buffer", "codec", "data", "shared")

    def __init__(
        self, codec: int, buffer: Buffer, length: int | None = None, shared: Array | None = None, begin: int = 0
    ) -> None:
        """Wrap `length` bytes of `buffer` starting at byte `begin`, or the entire buffer if `length` is None."""
        self.codec, self.buffer, self.shared = codec, buffer, shared
        self.data = buffer.array if length is None else buffer.array[begin : begin + length]

    @property
    def frame(self) -> Frame:
        return Frame(self.codec, self.data, self.shared)


def index_shared_buffers(frames: Sequence[EncodedFrame]) -> tuple[list[int], list[Array]]:
    """Return each frame's 1-based shared-buffer index (0 for none) and the distinct shared buffers."""
    shared = {id(frame.shared): frame.shared for frame in frames if frame.shared is not None}
    index_by_id = {key: index for index, key in enumerate(shared, 1)}
    return [index_by_id.get(id(frame.shared), 0) for frame in frames], list(shared.values())


class Encoder:
    """A worker's gradient encoder, which holds the codec and error-feedback state of each slice."""

    def __init__(self, keyspace: Keyspace, codecs: Codecs, pool: Pool, seed: int = 0) -> None:
        self.keyspace, self.codecs, self.pool, self.seed = keyspace, codecs, pool, seed
        self.memory: dict[int, Memory] = {}  # by slice; an uncompressed slice has an entry only while it has a residual
        self.has_stateful_optimizer = False  # whether the run's optimizer has state, such as momentum
        self.stateful_overrides: dict[int, bool] = {}  # the same, for slices with an optimizer override
        self.limit: float | None = None  # element-wise bound before rotated encoding, if the servers clip values
        self.warns_of_masks = False  # warn once if a codec fills in the zeros of a masked gradient
        self._masks: dict[int, MaskDetector] = {}
        self._masked_pushes: dict[int, int] = {}  # by slice: how many of the latest pushes in a row looked masked
        self._codec: dict[int, Codec | None] = {}
        self._needs_dense: set[int] = set()  # slices whose factored push was rejected

    def encodes(self, slice_id: int, clock: int) -> bool:
        """Return whether a push of this slice at `clock` is compressed, so that its gradient needs no copy."""
        codec = self.codec(slice_id)
        return codec is not None and clock >= codec.warmup and slice_id not in self._needs_dense

    def pack(self, slice_id: int, grad: Buffer | PartialGradient, clock: int, lr: float) -> EncodedFrame:
        """Encode a gradient or delta pushed at `clock` with learning rate `lr`, taking ownership of `grad`."""
        if isinstance(grad, PartialGradient):
            return self._pack_partial(slice_id, grad, lr)
        codec = self.codec(slice_id)
        memory = self.memory.get(slice_id) if codec is None else self._memory(slice_id)
        if memory is None:  # no codec and no residual
            return EncodedFrame(RAW, grad)
        self._rescale(slice_id, memory, lr)
        if codec is None or not self.encodes(slice_id, clock):
            self._needs_dense.discard(slice_id)
            return EncodedFrame(RAW, self._with_residual(slice_id, grad))
        rows, columns = self._shape(slice_id)
        frame, length = self._encode(slice_id, codec, grad.array)
        try:
            codec.check(frame.array[:length], rows, columns)
        except FrameError as error:  # gradient plus residual overflowed, although each was finite
            log.warning(
                "Reset the error-feedback residual of %s because it overflowed: %s",
                self.keyspace.describe(slice_id),
                error,
            )
            self.memory[slice_id] = codec.memory(rows, columns, self._seed(slice_id))
            frame.release()
            return EncodedFrame(RAW, self.pool.copy(grad.array) if grad.lent else grad)
        if length < grad.array.nbytes:
            grad.release()
            return EncodedFrame(codec.ID, frame, length)
        raw = self.pool.take("float32", grad.array.size)
        codec.decode(frame.array[:length], raw.array)
        frame.release()
        grad.release()
        return EncodedFrame(RAW, self._with_residual(slice_id, raw))

    def _encode(self, slice_id: int, codec: Codec, grad_N: Float32) -> tuple[Buffer, int]:
        """Return a buffer that starts with the gradient's frame, and the frame's length."""
        memory = self.memory[slice_id]
        nbytes = codec.bytes_max(memory.rows, memory.columns)
        if uses_rotation(codec):
            if self.limit is not None:  # an outlier would stay in the residual of its whole block
                grad_N = np.clip(grad_N, -self.limit, self.limit)
            if self._mask(slice_id).observe(grad_N):
                frame = self.pool.take("uint8", nbytes + onebit_rotated.mask_bytes(memory.size))
                return frame, onebit_rotated.encode_masked(codec, grad_N, memory, frame.array)
        elif self.warns_of_masks and fills_zeros(codec):
            self._watch_for_mask(slice_id, grad_N)
        frame = self.pool.take("uint8", nbytes)
        return frame, codec.encode(grad_N, memory, frame.array)

    def _watch_for_mask(self, slice_id: int, grad_N: Float32) -> None:
        is_masked = self._mask(slice_id).observe(grad_N)
        self._masked_pushes[slice_id] = self._masked_pushes.get(slice_id, 0) + 1 if is_masked else 0
        if self._masked_pushes[slice_id] == MASKED_PUSHES_TO_WARN:
            self.warns_of_masks = False
            log.warning(
                "The gradient of %s is sparse or masked, but its codec also moves elements whose gradient is zero. If "
                "they must stay fixed, as pruned weights do, use onebit with its default options, or int8.",
                self.keyspace.describe(slice_id),
            )

    def on_pruned(self, slice_id: int, is_zeroed_N: Array) -> None:
        """Drop the residual of weights that the script has set to zero, and expect it to mask their gradient."""
        if (residual_N := self.residual(slice_id)) is not None:
            residual_N[is_zeroed_N] = 0
        if slice_id in self._masks:
            self._masks[slice_id].forget()

    def _pack_partial(self, slice_id: int, grad: PartialGradient, lr: float) -> EncodedFrame:
        """Encode gradients for some of a slice's parameters uncompressed, adding and clearing only their residuals."""
        values_K, memory = grad.values.array, self.memory.get(slice_id)
        if memory is not None and memory.residual_N is not None:
            self._rescale(slice_id, memory, lr)
            values_K = values_K + memory.residual_N[grad.indices]
            memory.residual_N[grad.indices] = 0
        data = partial_slice_push.encode(self.keyspace.slices[slice_id], grad.members, values_K, grad.weights)
        grad.values.release()
        return EncodedFrame(PARTIAL_BUNDLE, Buffer(self.pool, data, lent=True))

    def pack_factors(self, slice_id: int, grad: Factors, shared: Array, broadcast_tag: int = 0) -> EncodedFrame:
        """Encode the rows of a factored gradient that belong to one slice.

        `shared` is the V factor in wire format, and `broadcast_tag` is defined in `ps.compression.factors`.
        """
        piece, columns = self.keyspace.slices[slice_id].pieces[0], grad.v.shape[1]
        data = factors.encode(grad, piece.start // columns, piece.stop // columns, broadcast_tag)
        # sizes vary, so it is not pooled
        return EncodedFrame(FACTORS, Buffer(self.pool, data, lent=True), shared=shared)

    def refund(self, slice_id: int, packed: EncodedFrame, lr: float) -> None:
        """Add a rejected frame back to the slice's residual, so that the next push includes it."""
        item = self.keyspace.slices[slice_id]
        if item.table is not None or not self.codecs.has_error_feedback(item):
            return
        memory = self._memory(slice_id)
        self._rescale(slice_id, memory, lr)
        codec = self.codec(slice_id)
        if packed.codec == FACTORS:
            assert memory.residual_N is not None
            self.codecs.decode_add(item, packed.frame, memory.residual_N, 1.0)
            self._needs_dense.add(slice_id)
        elif packed.codec == PARTIAL_BUNDLE:
            assert memory.residual_N is not None
            members, values, _ = partial_slice_push.decode(item, packed.frame.data)
            memory.residual_N[partial_slice_push.element_indices(item, members)] += values
        elif packed.codec == RAW or codec is None:
            assert memory.residual_N is not None
            memory.residual_N += packed.frame.data
        else:
            codec.refund(packed.frame.data, memory)

    def residual(self, slice_id: int) -> Float | None:
        """Return the slice's error-feedback residual, or None if it has none."""
        memory = self.memory.get(slice_id)
        return None if memory is None else memory.residual_N

    def codec(self, slice_id: int) -> Codec | None:
        """Return the slice's push codec, or None if it is sent uncompressed."""
        if slice_id not in self._codec:
            self._codec[slice_id] = self.codecs.push_codec(self.keyspace.slices[slice_id])
        return self._codec[slice_id]

    # ---- state ------------------------------------------------------------------------------------------------------

    def state(self) -> dict[str, dict[str, Any]]:
        """Return a copy of the codec state for a checkpoint, keyed by slice name."""
        return {
            self.keyspace.describe(slice_id): {**_export(memory), "owed": slice_id in self._needs_dense}
            | self._rotation_state(slice_id)
            for slice_id, memory in self.memory.items()
        }

    def _rotation_state(self, slice_id: int) -> dict[str, Any]:
        if not uses_rotation(self.codec(slice_id)):
            return {}
        return {"rotated": True, "zeros": self._mask(slice_id).history_RC.copy()}

    def can_load_state(self, state: Mapping[str, Any]) -> bool:
        """Return whether `state` is non-empty and all slices in it are registered."""
        return bool(state) and state.keys() <= {self.keyspace.describe(i) for i in range(len(self.keyspace.slices))}

    def load_state(self, state: dict[str, dict[str, Any]]) -> None:
        """Restore the output of `state`. Slices that are absent from it or use a different codec start fresh.

        Raises:
            ConfigError: A saved slice is not registered or has a different size.
        """
        ids = {self.keyspace.describe(slice_id): slice_id for slice_id in range(len(self.keyspace.slices))}
        if unknown := sorted(state.keys() - ids.keys()):
            known = ", ".join(ids) or "none yet"
            raise ConfigError(
                f"The saved codec state refers to unknown slice {unknown[0]}. Registered slices: {known}."
            )
        self.memory.clear()
        self._needs_dense.clear()
        self._masks.clear()
        for name, saved in state.items():
            slice_id = ids[name]
            if self.codec(slice_id) is not None or self.codecs.has_error_feedback(self.keyspace.slices[slice_id]):
                self.memory[slice_id] = _restore(name, self._memory(slice_id), saved)
                if saved["owed"]:
                    self._needs_dense.add(slice_id)
                if uses_rotation(self.codec(slice_id)) and not saved.get("rotated"):
                    # Other codecs can hold back a large residual. Delivering it within a few steps spikes the loss.
                    del self.memory[slice_id]
                elif "zeros" in saved and saved["zeros"].shape == self._mask(slice_id).history_RC.shape:
                    np.copyto(self._mask(slice_id).history_RC, saved["zeros"])

    # ---- internals--------------------------------------------------------------------------------------------------

    def _memory(self, slice_id: int) -> Memory:
        """Return the slice's codec state, creating it if needed. An uncompressed slice has only a residual."""
        if slice_id not in self.memory:
            codec, item = self.codec(slice_id), self.keyspace.slices[slice_id]
            if codec is None:
                self.memory[slice_id] = Memory(*self._shape(slice_id), np.zeros(item.size, item.dtype))
            else:
                self.memory[slice_id] = codec.memory(*self._shape(slice_id), self._seed(slice_id))
        return self.memory[slice_id]

    def _mask(self, slice_id: int) -> MaskDetector:
        if slice_id not in self._masks:
            self._masks[slice_id] = onebit_rotated.mask_detector(self._memory(slice_id))
        return self._masks[slice_id]

    def _shape(self, slice_id: int) -> tuple[int, int]:
        item = self.keyspace.slices[slice_id]
        return item.rows, item.columns

    def _seed(self, slice_id: int) -> int:
        return (self.seed * 0x9E3779B1 + slice_id) & 0x7FFFFFFFFFFFFFFF

    def _with_residual(self, slice_id: int, grad: Buffer) -> Buffer:
        """Return the gradient plus the slice's residual, and clear the residual."""
        memory = self.memory.get(slice_id)
        if memory is None or memory.residual_N is None:
            return grad
        corrected = self.pool.take(grad.array.dtype, grad.array.size) if grad.lent else grad
        kernels.add(grad.array, memory.residual_N, corrected.array)
        memory.residual_N.fill(0)
        if self.codec(slice_id) is None:
            del self.memory[slice_id]
        return corrected

    def _rescale(self, slice_id: int, memory: Memory, lr: float) -> None:
        """Scale the residual by old lr / new lr, so that it still represents the same parameter update.

        It is never scaled up for a stateful optimizer, whose moments would retain the inflated gradient and apply it at
        later, possibly much higher, learning rates.
        """
        if not lr:  # the residual keeps the scale of the last nonzero learning rate
            return
        if memory.residual_N is not None and memory.lr and lr != memory.lr:
            is_stateful = self.stateful_overrides.get(slice_id, self.has_stateful_optimizer)
            if lr > memory.lr or not is_stateful:
                kernels.scale_into(memory.residual_N, memory.lr / lr, memory.residual_N)
        memory.lr = lr


def _export(memory: Memory) -> dict[str, Any]:
    arrays = dict(memory.arrays) if memory.residual_N is None else {**memory.arrays, "residual": memory.residual_N}
    copies = {name: array.copy() for name, array in arrays.items()}
    return {"seed": memory.seed, "encoded": memory.encoded, "lr": memory.lr, "arrays": copies}


def _restore(name: str, memory: Memory, saved: dict[str, Any]) -> Memory:
    """Load saved codec state unless another codec wrote it. Raise ConfigError if the slice size differs."""
    seed, encoded, lr, residual = saved["seed"], saved["encoded"], saved["lr"], saved["arrays"].get("residual")
    if residual is not None and residual.shape != (memory.size,):
        raise ConfigError(f"{name}.residual: expected shape {(memory.size,)}, got {residual.shape}")
    arrays = {**memory.arrays, **({} if memory.residual_N is None else {"residual": memory.residual_N})}
    if all(name in saved["arrays"] and saved["arrays"][name].shape == array.shape for name, array in arrays.items()):
        for name, array in arrays.items():
            np.copyto(array, saved["arrays"][name])
        memory.seed, memory.encoded, memory.lr = seed, encoded, lr
    return memory
