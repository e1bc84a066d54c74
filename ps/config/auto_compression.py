"""`--compression auto`: use 1-bit compression in both directions if it saves time on the measured link."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from ps.compression.base import Codec
from ps.compression.slice_codecs import Codecs
from ps.compression.traffic_cost_model import encoded_s, transfer_s
from ps.config import RunConfig
from ps.config.codec_selection import AUTO
from ps.kernels.dispatch import ACTIVE_BACKEND, NUMPY_BACKEND
from ps.keyspace import Keyspace, Options, Parameter
from ps.units import format_bytes

__all__ = ["AUTO", "Decision", "select_codec", "with_selected_codec"]

CANDIDATE = "onebit"
SPEEDUP_MIN = 1.25  # compression must reach both this speedup and the saving per clock below
SAVED_MIN_S = 0.5e-3


class Decision(NamedTuple):
    """The selected codec (`spec`, possibly `none`) and a human-readable explanation (`why`)."""

    spec: str
    why: str


def select_codec(parameters: Iterable[Parameter], link_bytes_per_s: float) -> Decision:
    """Select the codec for one registration, given the link bandwidth in each direction."""
    keyspace, codecs = Keyspace(), Codecs(CANDIDATE, CANDIDATE)
    keyspace.extend(list(parameters))
    dense = encoded = 0
    for item in keyspace.slices:
        codec = codecs.push_codec(item)
        if codec is not None:
            dense += item.nbytes
            encoded += codec.bytes_max(item.rows, item.columns)
    native = ACTIVE_BACKEND != NUMPY_BACKEND
    raw_s, compressed_s = 2 * transfer_s(dense, link_bytes_per_s), encoded_s(dense, encoded, link_bytes_per_s, native)
    is_faster = raw_s > SPEEDUP_MIN * compressed_s and raw_s - compressed_s > SAVED_MIN_S
    link = f"at {link_bytes_per_s / 1e6:,.0f} MB/s"
    times = f"{1e3 * raw_s:.1f} ms per clock uncompressed, {1e3 * compressed_s:.1f} ms with {CANDIDATE}"
    kernels = "native kernels" if native else "slow NumPy codecs, because the native kernels are not in use"
    if not dense:
        return Decision("none", f"all parameters have fewer than {Codec.min_elements} elements")
    return Decision(
        CANDIDATE if is_faster else "none", f"{format_bytes(dense)} each way {link} take {times} ({kernels})"
    )


def with_selected_codec(config: RunConfig, options: Options, spec: str) -> Options:
    """Apply the selected codec to a parameter's options, in each direction that has no explicit codec."""
    codecs = config.model_copy(update={"compression": spec}).codecs()
    push = codecs.push if options.push_compression is None else options.push_compression
    pull = codecs.pull if options.pull_compression is None else options.pull_compression
    return replace(options, push_compression=push, pull_compression=pull)
