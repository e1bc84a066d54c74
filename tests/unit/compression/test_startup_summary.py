"""The compression summary that is logged at registration."""

from __future__ import annotations

import numpy as np

from ps.compression.slice_codecs import Codecs
from ps.compression.startup_summary import describe_compression
from ps.keyspace import Keyspace, Options, Parameter, Slice


def slices(size: int, **options: bool) -> list[Slice]:
    keyspace = Keyspace()
    keyspace.extend([Parameter.from_array("w", np.zeros(size, np.float32), Options(**options))])
    return keyspace.slices


def test_unused_codec_is_reported() -> None:
    text = describe_compression(slices(1000), Codecs("onebit"), workers=2, shared=True)
    assert text.startswith("onebit encodes none of these parameters") and "min_elements" in text


def test_summary_is_empty_without_codec_or_trainable_parameters() -> None:
    assert describe_compression(slices(1000), Codecs(), workers=2, shared=True) == ""
    assert describe_compression(slices(1000, frozen=True), Codecs("onebit"), workers=2, shared=True) == ""


def test_summary_reports_push_codec_and_size() -> None:
    assert "pushes onebit, at most" in describe_compression(slices(4096), Codecs("onebit"), workers=2, shared=True)
