"""Every built-in codec passes `check_codec`, and deliberately broken codecs fail it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count
from typing import ClassVar

import numpy as np
import pytest

import ps
from ps.buffer_pool import Pool
from ps.compression import COMPRESSORS, Memory, compressor
from ps.compression.base import Codec
from ps.compression.fp16 import Fp16
from ps.testing import check_codec
from ps.types import Float32, UInt8

SPECS = [name for name in COMPRESSORS if name != "none"]
NON_CONSERVING = {"dgc", "threshold"}  # dgc adds momentum; threshold clips its residual


@pytest.mark.parametrize(
    "spec", [*SPECS, "onebit:group=33,threshold=mean", "topk:ratio=0.1,values=fp16", "sign:group=7"]
)
def test_builtin_codec_conforms(spec: str) -> None:
    codec = compressor(spec)
    assert isinstance(codec, Codec)
    check_codec(codec, conserves=spec not in NON_CONSERVING)


@pytest.mark.parametrize("spec", ["dgc:momentum=0,stage=0", "threshold:clip_every=0", "qsgd:error_feedback=true"])
def test_codec_conserves_gradient_without_momentum_or_clipping(spec: str) -> None:
    codec = compressor(spec)
    assert isinstance(codec, Codec)
    check_codec(codec)


@dataclass(frozen=True)
class DropsResidual(Fp16):
    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        length = super().encode(grad_N, memory, frame)
        if memory.residual_N is not None:
            memory.residual_N.fill(0)
        return length


@dataclass(frozen=True)
class AcceptsAnyFrame(Fp16):
    def check(self, frame: UInt8, rows: int, columns: int) -> None:
        pass


@dataclass(frozen=True)
class IgnoresWeight(Fp16):
    def decode_add(self, frame: UInt8, out_N: Float32, weight: float) -> None:
        super().decode_add(frame, out_N, 1.0)


@dataclass(frozen=True)
class IgnoresRefund(Fp16):
    def refund(self, frame: UInt8, memory: Memory) -> None:
        pass


@dataclass(frozen=True)
class UnweightedMean(Fp16):
    def mean(self, frames: Sequence[UInt8], weights: Sequence[float], total: float, out_N: Float32) -> None:
        super().mean(frames, [1.0] * len(frames), total, out_N)


@dataclass(frozen=True)
class LeavesViewUnchanged(Fp16):
    def move(self, w_N: Float32, view_N: Float32, memory: Memory, frame: UInt8, pool: Pool) -> int | None:
        return super().move(w_N, view_N.copy(), memory, frame, pool)


@dataclass(frozen=True)
class AcceptsNaN(Fp16):
    def move(self, w_N: Float32, view_N: Float32, memory: Memory, frame: UInt8, pool: Pool) -> int | None:
        return super().move(np.nan_to_num(w_N), view_N, memory, frame, pool)


@dataclass(frozen=True)
class Raw(Fp16):
    """A codec that uses the id reserved for raw slices."""

    ID: ClassVar[int] = 0


@dataclass(frozen=True)
class Factored(Fp16):
    """A codec that uses the id reserved for factored gradients."""

    ID: ClassVar[int] = 11


@dataclass(frozen=True)
class Unchanged(Fp16):
    """A codec that uses the id reserved for unchanged slices."""

    ID: ClassVar[int] = 255


@dataclass(frozen=True)
class Large(Fp16):
    """A codec whose id does not fit in a byte."""

    ID: ClassVar[int] = 256


@dataclass(frozen=True)
class Custom(Fp16):
    """A valid codec with an unreserved id."""

    ID: ClassVar[int] = 12


SCALES = (1 / n for n in count(2))


@dataclass(frozen=True)
class Nondeterministic(Fp16):
    def encode(self, grad_N: Float32, memory: Memory, frame: UInt8) -> int:
        return super().encode(grad_N * np.float32(next(SCALES)), memory, frame)


@pytest.mark.parametrize(
    ("broken", "text"),
    [
        (DropsResidual(), "differs from the input"),
        (AcceptsAnyFrame(), "check accepts"),
        (IgnoresWeight(), "decode_add is not"),
        (IgnoresRefund(), "differs from the input"),
        (Nondeterministic(), "not deterministic"),
        (UnweightedMean(), "mean is not"),
        (LeavesViewUnchanged(), "move is not"),
        (AcceptsNaN(), "move must return None for NaN"),
        (Raw(), r"ID: expected a number .* none of 0 \(the raw slice\), .*, got 0"),
    ],
)
def test_check_rejects_broken_codec(broken: Codec, text: str) -> None:
    with pytest.raises(AssertionError, match=text):
        check_codec(broken)


@pytest.mark.parametrize("name", ["Raw", "Factored", "Unchanged", "Large"])
def test_invalid_codec_id_is_rejected_before_the_run(name: str) -> None:
    """Otherwise the server would reject its frames during the run, leaving the worker waiting for push results."""
    with pytest.raises(ps.ConfigError, match=f"compression: {name}: ID: expected a number from 1 to 254"):
        ps.LocalCluster(compression=f"{__name__}:{name}")
    with pytest.raises(AssertionError, match="ID: expected"):
        check_codec(globals()[name]())


def test_custom_codec_with_free_id_trains() -> None:
    def train(client: ps.Client) -> float:
        client.register({"w": np.zeros(2000, np.float32)})
        return float(client.push_pull({"w": np.ones(2000, np.float32)})["w"][7])

    with ps.LocalCluster(compression=f"{__name__}:Custom", optimizer="sgd:lr=1", seed=1) as cluster:
        assert cluster.run(train) == [-1.0]
