"""Server-side views for compressed pulls: copy-on-write updates, and the fallback to dense values."""

from __future__ import annotations

import numpy as np
import pytest

from ps.buffer_pool import Pool
from ps.compression import Codec, compressor
from ps.compression.base import Memory
from ps.compression.slice_codecs import RAW, Codecs, Frame
from ps.keyspace import Options, Slice
from ps.server.storage.pull_deltas import PullView
from ps.types import Float32

N = 2000
ITEM = Slice((), N, "float32", Options(), True, N, N)
SPECS = ["onebit", "onebit:rotate=false", "onebit:group=33,threshold=mean", "int8", "topk:ratio=0.01"]


def normal(seed: int) -> Float32:
    return np.random.default_rng(seed).standard_normal(N).astype(np.float32)


def make_codec(spec: str) -> Codec:
    codec = compressor(spec)
    assert isinstance(codec, Codec)
    return codec


def make_view(spec: str) -> PullView:
    pool = Pool()
    return PullView(make_codec(spec), ITEM, pool, pool.copy(normal(1)))


@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("held", [False, True])
def test_view_advances_by_its_frame_without_changing_held_buffer(spec: str, held: bool) -> None:
    view = make_view(spec)
    before = view.values
    if held:
        before.hold()
    view.advance(normal(2))
    codec, frame, _ = view.last_frame()
    expected = normal(1)
    view.codec.decode_add(frame, expected, 1.0)
    assert codec == view.codec.ID and view.values.array.tobytes() == expected.tobytes()
    assert (view.values is before) is not held
    if held:
        assert before.array.tobytes() == normal(1).tobytes() and before.holders == 1


@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("held", [False, True])
@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_nonfinite_values_are_sent_dense(spec: str, held: bool, bad: float) -> None:
    view, w_N = make_view(spec), normal(2)
    w_N[N // 2] = bad
    before = view.values
    if held:
        before.hold()
    view.advance(w_N)
    codec, frame, _ = view.last_frame()
    assert codec == RAW and frame.tobytes() == w_N.tobytes()
    if held:
        assert before.array.tobytes() == normal(1).tobytes()
    view.advance(normal(3))
    assert view.last_frame()[0] == RAW, "a non-finite view must be replaced, not advanced"
    view.advance(normal(4))
    assert view.last_frame()[0] == view.codec.ID


def test_frame_without_size_saving_is_sent_dense() -> None:
    view = make_view("onebit:group=1")
    view.advance(normal(2))
    codec, frame, _ = view.last_frame()
    assert codec == RAW and frame.tobytes() == normal(2).tobytes()


@pytest.mark.parametrize("kinds", ["ee", "re", "er", "rr", "e"])
@pytest.mark.parametrize("total", [1.0, 5.0])
def test_raw_and_encoded_frames_are_summed_in_order(kinds: str, total: float) -> None:
    codecs, codec, weights = Codecs("onebit"), make_codec("onebit"), [2.0, 3.0][: len(kinds)]
    frames, expected = [], np.full(N, -0.0 if kinds == "rr" else 0.0, np.float32)
    for seed, kind in enumerate(kinds):
        data = normal(seed)
        if kind == "e":
            encoded = np.zeros(codec.bytes_max(1, N), np.uint8)
            codec.encode(data, Memory(1, N, None), encoded)
            frames.append(Frame(codec.ID, encoded))
            codec.decode_add(encoded, expected, weights[seed])
        else:
            frames.append(Frame(RAW, data))
            expected += np.float32(weights[seed]) * data
    out = np.full(N, np.nan, np.float32)
    codecs.mean(ITEM, frames, weights, total, out)
    assert out.tobytes() == (expected / np.float32(total)).tobytes()
