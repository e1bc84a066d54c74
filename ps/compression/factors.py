"""Sufficient factors: sending a linear layer's gradient as two low-rank factors for the receiver to multiply.

For y = W x, the gradient is U^T V, where U holds the output gradients and V the inputs, one row per example. That is K
(M + N) numbers instead of M N (Chilimbi et al., OSDI 2014, section 3.3.2; Xie et al., UAI 2016). Each server computes
only its own rows of the product, in the fixed order of `kernels.factors_add`.

The frame for rows r0 to r1 of a parameter has 16 + 4 K (r1 - r0) bytes:

    u8 FACTORS | u8 version = 1 | u16 broadcast tag | u32 K | u64 slice elements | f32 U[:, r0:r1], row-major

V (4 K N bytes, row-major float32) is sent once per message, after the slice buffers, and is shared by the parameter's
frames. The broadcast tag is 0 if only servers receive the frame. Otherwise, the other workers receive it too, and the
tag identifies the sender's incarnation.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NoReturn

import numpy as np

from ps import kernels
from ps.compression.frame import HEADER, HEADER_BYTES, VERSION
from ps.errors import ConfigError, FrameError
from ps.keyspace import Parameter
from ps.messages import FACTORS
from ps.types import Array, Float, Float32, UInt8

SHARED_BYTES_MAX = 32 << 20  # maximum size of V; transports disconnect a peer that sends a buffer over 64 MiB
_FLOAT32_MAX = float(np.finfo(np.float32).max)


@dataclass(frozen=True, eq=False, slots=True)
class Factors:
    """A factored gradient u^T v for a parameter of shape (M, N), accepted by `push` and `push_pull`.

    For a mean gradient, include the factor 1 / K in `u`: `ps.Factors(delta / len(x), x)`. K = 0 represents a zero
    gradient.

    Attributes:
        u: Gradients with respect to the layer's outputs, shape (K, M), with one row per example.
        v: The layer's inputs, shape (K, N).
    """

    u: Array
    v: Array

    def __post_init__(self) -> None:
        object.__setattr__(self, "u", np.asarray(self.u))
        object.__setattr__(self, "v", np.asarray(self.v))

    @property
    def k(self) -> int:
        """The number of rows in each factor, usually the batch size."""
        return len(self.u)

    def fitted(self, parameter: Parameter) -> Factors:
        """Validate the factors against a parameter and return them converted to its master dtype.

        Raises:
            ConfigError: The parameter is not a matrix, the shapes do not match, or a factor is not real-valued.
        """
        prefix, shape = f"push of {parameter.name!r}", parameter.shape
        if len(shape) != 2:
            raise ConfigError(
                f"{prefix}: expected an array, not factors: its shape is {shape}, and only matrices can be factored"
            )
        u, v = self.u, self.v
        fits = u.ndim == v.ndim == 2 and len(u) == len(v) and (u.shape[1], v.shape[1]) == shape
        if not fits:
            raise ConfigError(
                f"{prefix}: expected factors of shapes (K, {shape[0]}) and (K, {shape[1]}), got {u.shape} and {v.shape}"
            )
        for factor in (u, v):
            if factor.dtype.kind not in "fiu" and factor.dtype.name != "bfloat16":
                raise ConfigError(f"{prefix}: expected factors of real numbers, got dtype {factor.dtype}")
        with np.errstate(over="ignore"):  # an overflow gives Inf, which is detected later
            return Factors(np.ascontiguousarray(u, parameter.master), np.ascontiguousarray(v, parameter.master))

    def product(self) -> Float:
        """Return the dense gradient u^T v. It is computed with BLAS, so its rounding depends on the machine."""
        with np.errstate(all="ignore"):
            product: Float = self.u.T @ self.v
        return product

    @property
    def is_safe(self) -> bool:
        """Whether the factors are finite and their product fits in float32, by a stricter test than the server's."""
        return product_bound(self.u, self.v) <= _FLOAT32_MAX / 2


def product_bound(u_KM: Array, v_KN: Array) -> float:
    """Return an upper bound on the magnitudes in u^T v, including rounding. Not finite if a factor is not."""
    u_K, v_K = (np.abs(factor).max(axis=1, initial=0).astype(np.float64) for factor in (u_KM, v_KN))
    with np.errstate(all="ignore"):
        return float(u_K @ v_K) * (1 + len(u_K) * 2**-22)


# ---- frames -------------------------------------------------------------------------------------------------------


def shared_buffer(factors: Factors) -> Float32:
    """Return a flat float32 copy of V, the buffer that a parameter's frames share."""
    return np.array(factors.v, np.float32).reshape(-1)


def make_broadcast_tag(incarnation: int) -> int:
    """Return the nonzero tag that marks factors as sent to all workers. It changes when the sender restarts."""
    return 1 + incarnation % 0xFFFF


def read_broadcast_tag(frame: UInt8) -> int:
    """Return a frame's broadcast tag, which is 0 if the frame was sent only to servers."""
    return int(HEADER.unpack_from(frame.data)[2])


def encode(factors: Factors, first: int, last: int, broadcast_tag: int = 0) -> UInt8:
    """Encode the frame for parameter rows `first` up to but excluding `last`."""
    k, rows, columns = factors.k, last - first, factors.v.shape[1]
    frame = np.empty(HEADER_BYTES + 4 * k * rows, np.uint8)
    frame[:HEADER_BYTES] = np.frombuffer(HEADER.pack(FACTORS, VERSION, broadcast_tag, k, rows * columns), np.uint8)
    frame[HEADER_BYTES:].view(np.float32).reshape(k, rows)[:] = factors.u[:, first:last]
    return frame


def check(frame: UInt8, v: Array | None, rows: int, columns: int) -> None:
    """Raise FrameError unless `frame` and the shared factor `v` are valid for a slice of the given shape."""
    if v is None:
        _reject("shared buffer", "one", "none")
    if frame.nbytes < HEADER_BYTES:
        _reject("length", f"at least {HEADER_BYTES}", frame.nbytes)
    codec_id, version, _, k, n = HEADER.unpack_from(frame.data)
    for field, expected, got in (
        ("codec", FACTORS, codec_id),
        ("version", VERSION, version),
        ("n", rows * columns, n),
    ):
        if expected != got:
            _reject(field, expected, got)
    if k > columns:  # a dense push would be smaller, and a huge K would make a small frame expensive to decode
        _reject("K", f"at most {columns}", k)
    for field, expected, got in (
        ("length", HEADER_BYTES + 4 * k * rows, frame.nbytes),
        ("length of V", 4 * k * columns, v.nbytes),
    ):
        if expected != got:
            _reject(field, expected, got)
    u_KM, v_KN = _unpack_factors(frame, v)
    if not (largest := product_bound(u_KM, v_KN)) <= _FLOAT32_MAX:
        _reject("U^T V", "finite", f"up to {largest:g}")


def decode_add(frame: UInt8, v: Array, out_N: Float32, weight: float) -> None:
    """Multiply out a frame that has passed `check` and accumulate it: out += float32(weight) * U^T V."""
    kernels.factors_add(*_unpack_factors(frame, v), out_N, weight)


def _unpack_factors(frame: UInt8, v: Array) -> tuple[Float32, Float32]:
    k = int(HEADER.unpack_from(frame.data)[3])
    u, flat = frame[HEADER_BYTES:].view(np.float32), v.view(np.float32)
    return u.reshape(k, u.size // max(k, 1)), flat.reshape(k, flat.size // max(k, 1))


def _reject(field: str, expected: Any, got: Any) -> NoReturn:
    raise FrameError(f"factors frame: {field}: expected {expected}, got {got}")
