"""Compression of pushes and pulls: the codecs, one per file, and the other frame formats of the data plane.

In codec docstrings, c is the gradient plus the error-feedback residual, and n is the number of elements in the slice.
Frame layouts follow the header described in `ps.compression.frame`.
"""

from __future__ import annotations

from ps.compression.base import Codec, Memory, codec_id_error
from ps.compression.bf16 import Bf16
from ps.compression.dgc import Dgc
from ps.compression.fp16 import Fp16
from ps.compression.int8 import Int8
from ps.compression.none import Identity
from ps.compression.onebit import OneBit
from ps.compression.powersgd import PowerSgd
from ps.compression.qsgd import Qsgd
from ps.compression.sign import Sign
from ps.compression.threshold import Threshold
from ps.compression.topk import TopK
from ps.errors import ConfigError
from ps.plugins import build

COMPRESSORS: dict[str, type[Codec] | type[Identity]] = {
    "none": Identity,
    "onebit": OneBit,
    "sign": Sign,
    "qsgd": Qsgd,
    "int8": Int8,
    "fp16": Fp16,
    "bf16": Bf16,
    "topk": TopK,
    "threshold": Threshold,
    "dgc": Dgc,
    "powersgd": PowerSgd,
}

__all__ = ["COMPRESSORS", "Codec", "Identity", "Memory", "compressor"]


def compressor(spec: str) -> Codec | Identity:
    """Build a codec from a spec string.

    Args:
        spec: The codec's name and options, such as `topk:ratio=0.01`, or `none` for no compression.

    Raises:
        ConfigError: The name or an option is invalid, or the codec's `ID` is reserved or does not fit in a byte.
    """
    codec = build("compression", COMPRESSORS, spec)
    if isinstance(codec, Codec) and (problem := codec_id_error(codec)):
        raise ConfigError(f"compression: {type(codec).__name__}: {problem}")
    return codec
