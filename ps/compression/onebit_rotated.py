"""The default frame format of `onebit`: the signs of randomly rotated blocks.

Plain sign quantization delivers large elements late, and momentum amplifies the delay. After a random rotation all
coefficients are nearly Gaussian, so a frame delivers the same fraction of every element (DRIVE: Vargaftik et al.,
NeurIPS 2021). Three measures keep the noise out of Adam's second moment: gradient columns are normalized before the
rotation, a push uses the least-squares scale, and it feeds back only a sixteenth of the residual.

Frame: the common header (flags `ROTATED` and `SCALED`, option = row width), a u32 seed, and the body that
`ps.kernels.hadamard` describes. With the flag `MASKED`, one bit per element follows (least significant first), and an
element whose bit is clear decodes to zero.
"""

from __future__ import annotations

import struct
import zlib
from functools import cache

import numpy as np

from ps import kernels
from ps.compression.base import Codec, Memory
from ps.compression.frame import HEADER, VERSION, check_prefix, expect, refuse
from ps.compression.gradient_mask import MaskDetector
from ps.kernels.hadamard import BLOCK
from ps.types import Float32, UInt8

ROTATED, SCALED, MASKED = 2, 4, 8
_FLAGS_OFFSET = 2
# Shorter matrices would spend too many bits on column scales, and narrower ones on padding. They are encoded like
# vectors, in rows of `VECTOR_WIDTH` elements.
ROWS_MIN, COLUMNS_MIN, VECTOR_WIDTH = 8, 16, 1024
_PREFIX = struct.Struct(HEADER.format + "I")


@cache
def frame_bytes(rows: int, columns: int, has_residual: bool) -> int:
    """Return the exact length in bytes of a frame for a slice of this shape."""
    return _PREFIX.size + kernels.hadamard_bytes(rows * columns, *_layout(rows, columns, has_residual))


def encode(codec: Codec, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
    """Write a gradient's rotated signs to `frame`, update the residual and return the frame's length in bytes."""
    body, width, scaled, seed = _start_frame(codec, memory, frame)
    kernels.hadamard_encode(grad_N, memory.residual_N, width, scaled, seed, body)
    return _PREFIX.size + body.size


def mask_bytes(elements: int) -> int:
    """Return the number of bytes that a mask adds to a frame."""
    return -(-elements // 8)


def mask_detector(memory: Memory) -> MaskDetector:
    """Create the detector of the gradients that need `encode_masked`."""
    width, scaled = _layout(memory.rows, memory.columns, memory.residual_N is not None)
    width = width if width == memory.columns else min(BLOCK, memory.size)
    return MaskDetector(memory.size // width, width, keeps_columns=scaled)


def encode_masked(codec: Codec, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
    """Like `encode`, but zeros decode to zero and keep their residual. `frame` needs `mask_bytes` more space."""
    nonzero_N, residual_N = grad_N != 0, memory.residual_N
    if residual_N is not None:
        held_N = residual_N * ~nonzero_N
        residual_N *= nonzero_N
    length = encode(codec, grad_N, memory, frame)
    if residual_N is not None:
        residual_N *= nonzero_N
        residual_N += held_N
    bits = np.packbits(nonzero_N, bitorder="little")
    frame[_FLAGS_OFFSET] |= MASKED
    frame[length : length + bits.size] = bits
    return length + bits.size


def is_masked(frame: UInt8) -> bool:
    """Return whether a validated frame comes from `encode_masked`."""
    return bool(frame.data[_FLAGS_OFFSET] & MASKED)


def decode_add(frame: UInt8, out_N: Float32, weight: float) -> None:
    """Decode a validated frame and accumulate it."""
    if not is_masked(frame):
        kernels.hadamard_decode_add(*unpack(frame), out_N, weight)
        return
    length, decoded_N = frame.size - mask_bytes(out_N.size), np.zeros_like(out_N)
    kernels.hadamard_decode_add(*unpack(frame[:length]), decoded_N, weight)
    decoded_N *= np.unpackbits(frame[length:], count=out_N.size, bitorder="little")
    out_N += decoded_N


def move(codec: Codec, w_N: Float32, view_N: Float32, memory: Memory, frame: UInt8) -> int | None:
    """Encode the server's values minus the worker's (`view_N`), and add the decoded difference to `view_N`.

    Returns the frame's length in bytes, or None if the difference is not finite.
    """
    body, width, _, seed = _start_frame(codec, memory, frame)
    return _PREFIX.size + body.size if kernels.hadamard_move(w_N, view_N, width, seed, body) else None


def check(codec: Codec, frame: UInt8, rows: int, columns: int) -> None:
    """Raise FrameError unless the frame's header, length and block scales are valid for a slice of this shape."""
    flags, option = check_prefix(codec, frame, rows * columns)
    width, scaled = _layout(rows, columns, bool(flags & SCALED))
    length = frame_bytes(rows, columns, scaled)
    expect(codec, "flags", ROTATED | SCALED * scaled, flags & ~MASKED)
    expect(codec, "option", width, option)
    expect(codec, "length", length + (mask_bytes(rows * columns) if flags & MASKED else 0), frame.size)
    if not kernels.hadamard_valid(frame[_PREFIX.size : length], rows * columns, width, scaled):
        refuse(codec, "block scale", "finite and in range", "a negative, oversized or non-finite one")


def unpack(frame: UInt8) -> tuple[UInt8, int, bool, int]:
    """Return a validated frame's body, its row width, whether it has column scales, and its rotation seed."""
    _, _, flags, width, _, seed = _PREFIX.unpack_from(frame.data)
    return frame[_PREFIX.size :], width, bool(flags & SCALED), seed


def _layout(rows: int, columns: int, has_residual: bool) -> tuple[int, bool]:
    """Return the row width and whether columns are scaled.

    Pulls have no residual and use no column scales. Only without column scales is every frame certain to move the
    worker's values closer to the server's.
    """
    # Pushes pay for the padding of narrow rows, because Adam would amplify noise that leaks into unused embedding rows.
    columns_min = 2 if has_residual else COLUMNS_MIN
    return (columns, has_residual) if rows >= ROWS_MIN and columns >= columns_min else (VECTOR_WIDTH, False)


def _start_frame(codec: Codec, memory: Memory, frame: UInt8) -> tuple[UInt8, int, bool, int]:
    """Write the header with a fresh seed, and return the same tuple as `unpack`."""
    rows, columns, has_residual = memory.rows, memory.columns, memory.residual_N is not None
    width, scaled = _layout(rows, columns, has_residual)
    seed = zlib.crc32(b"%d %d" % (memory.seed, memory.encoded))
    memory.encoded += 1
    _PREFIX.pack_into(frame.data, 0, codec.ID, VERSION, ROTATED | SCALED * scaled, width, rows * columns, seed)
    return frame[_PREFIX.size : frame_bytes(rows, columns, has_residual)], width, scaled, seed
