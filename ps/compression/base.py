"""The codec interface: encode a slice's gradient into a frame of bytes, and add decoded frames to a sum.

A codec is a frozen dataclass of options. Its per-slice state lives in a `Memory`, which the worker owns. Arrays with
the suffix `_N` are flat, with one entry per element of the slice.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field

from ps import kernels
from ps.buffer_pool import Pool
from ps.messages.codec_ids import RESERVED_IDS
from ps.types import Array, Float32, UInt8


@dataclass
class Memory:
    """A codec's state for one slice on one worker. It is saved in the worker's checkpoint.

    Attributes:
        rows: Rows of the slice, viewed as a matrix.
        columns: Columns of that matrix.
        residual_N: Accumulated compression error in gradient units, or None without error feedback.
        seed: Random seed. Stochastic codecs may depend only on `seed` and `encoded`, so that replays are bitwise
            identical.
        encoded: Number of frames encoded so far.
        lr: Learning rate at the last update of the residual, or 0 if there was none.
        arrays: Additional codec-specific state, by name.
    """

    rows: int
    columns: int
    residual_N: Float32 | None
    seed: int = 0
    encoded: int = 0
    lr: float = 0.0
    arrays: dict[str, Array] = field(default_factory=dict)

    @property
    def size(self) -> int:
        """The number of elements in the slice."""
        return self.rows * self.columns


@dataclass(frozen=True)
class Codec(ABC):
    """Base class of lossy codecs for float32 slices.

    A subclass sets `ID` and implements `bytes_max`, `encode`, `check` and `decode_add`. With error feedback, each
    frame's compression error is added to the next gradient (Seide et al., 2014).
    """

    warmup: Annotated[int, Field(ge=0)] = 0  # initial clocks that are sent uncompressed
    min_elements: Annotated[int, Field(ge=0)] = 1024  # slices that contain a smaller parameter are not compressed
    error_feedback: bool = True  # add each frame's compression error to the next gradient

    ID: ClassVar[int]  # identifies the codec on the wire; custom codecs use 12 to 251
    REFUSES: ClassVar[dict[str, str]] = {}  # incompatible server optimizer -> reason
    CARRIES: ClassVar[tuple[str, ...]] = ("gradient", "delta")  # supported kinds of push; see `Cadence.carries`
    PULLS: ClassVar[str | None] = None  # the reason why the codec cannot compress pulls, or None if it can

    def memory(self, rows: int, columns: int, seed: int = 0) -> Memory:
        """Create the initial codec state for a slice of the given shape."""
        residual_N = np.zeros(rows * columns, np.float32) if self.error_feedback else None
        return Memory(rows, columns, residual_N, seed)

    @abstractmethod
    def bytes_max(self, rows: int, columns: int) -> int:
        """Return the maximum frame size in bytes for a slice of the given shape."""

    @abstractmethod
    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        """Encode the gradient plus the residual, and store the compression error as the new residual.

        Args:
            grad_N: The gradient: flat, contiguous, finite and read-only.
            memory: The slice's codec state, updated in place.
            frame: Output buffer of `bytes_max` bytes.

        Returns:
            The number of bytes written to `frame`.
        """

    @abstractmethod
    def check(self, frame: UInt8, rows: int, columns: int) -> None:
        """Validate a received frame for a slice of the given shape, so that `decode_add` can trust it.

        Raises:
            FrameError: A length, count or index is invalid, or the frame would decode to NaN or Inf.
        """

    @abstractmethod
    def decode_add(self, frame: UInt8, out_N: Float32, weight: float) -> None:
        """Decode a frame and accumulate it: out += float32(weight) * decoded.

        The frame must have passed `check`. Each product and each sum must round exactly once.
        """

    def mean(self, frames: Sequence[UInt8], weights: Sequence[float], total: float, out_N: Float32) -> None:
        """Decode frames into their weighted mean: out = sum(float32(weight) * decoded) / float32(total).

        The sum starts from zeros and runs in the given order. An override must give bitwise identical results.
        """
        out_N.fill(0.0)
        for frame, weight in zip(frames, weights, strict=True):
            self.decode_add(frame, out_N, weight)
        if total != 1.0:
            kernels.divide(out_N, total, out_N)

    def move(self, w_N: Float32, view_N: Float32, memory: Memory, frame: UInt8, pool: Pool) -> int | None:
        """Compress a pull: encode the server's values minus the worker's, and add the decoded result to the latter.

        Args:
            w_N: The server's current values.
            view_N: The values that the worker has reconstructed from earlier pulls, updated in place.
            memory: The view's codec state, which has no residual.
            frame: Output buffer of `bytes_max` bytes.
            pool: Source of scratch buffers.

        Returns:
            The frame's length, or None if w - view contains NaN or Inf, in which case the view is invalid.
        """
        delta = pool.take("float32", w_N.size)
        with np.errstate(all="ignore"):
            np.subtract(w_N, view_N, out=delta.array)
        length = self.encode(delta.array, memory, frame) if kernels.all_finite(delta.array) else None
        delta.release()
        if length is not None:
            self.decode_add(frame[:length], view_N, 1.0)
        return length

    def decode(self, frame: UInt8, out_N: Float32) -> None:
        """Decode a validated frame, overwriting `out_N`."""
        self.mean([frame], [1.0], 1.0, out_N)

    def refund(self, frame: UInt8, memory: Memory) -> None:
        """Add a frame that the server rejected back to the residual, if error feedback is on."""
        if memory.residual_N is not None:
            self.decode_add(frame, memory.residual_N, 1.0)


def codec_id_error(codec: Codec) -> str | None:
    """Return an error message if the codec's `ID` is missing, reserved or not a byte, and otherwise None."""
    codec_id = getattr(codec, "ID", None)
    if isinstance(codec_id, int) and 0 <= codec_id <= 255 and codec_id not in RESERVED_IDS:
        return None
    reserved = ", ".join(f"{reserved_id} ({meaning})" for reserved_id, meaning in RESERVED_IDS.items())
    return f"ID: expected a number from 1 to 254 that is none of {reserved}, got {codec_id}"
