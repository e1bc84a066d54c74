"""Manifest serialization, and detection of corrupt or unrelated files."""

from __future__ import annotations

import json
import re

import pytest

from ps.checkpoint.manifest import Manifest, SliceLocation, parse_manifest
from ps.checkpoint.process_files import CheckpointFile
from ps.config import RunConfig
from ps.errors import ConfigError
from ps.keyspace import Options, Parameter, Piece

CONFIG = RunConfig(consistency="ssp:staleness=2", clip_norm=0.1)
MANIFEST = Manifest(
    number=12,
    clock=500,
    clocks={0: 500, 3: 502},
    config=CONFIG.model_dump(),
    optimizer="adam:lr=0.1",
    parameters=(
        (Parameter("größe/../w 1", (2, 3), "bfloat16"),),
        (Parameter("b", (), "float64", Options(lr_scale=0.5, push_compression="topk:ratio=0.1", frozen=True)),),
    ),
    slices=(SliceLocation(part="00000012/a", pieces=(Piece(0, 0, 6, 0), Piece(1, 0, 1, 6))),),
    parts=(CheckpointFile("00000012/a", 1 << 40, 0xFFFFFFFF),),
    workers={3: "00000012/w"},
    job={"epochs": [1, 2], "leases": {"a": None}},
)


def test_manifest_round_trips_as_strict_json() -> None:
    loaded = parse_manifest(MANIFEST.serialize(), "x")
    assert loaded.model_dump(exclude={"config"}) == MANIFEST.model_dump(exclude={"config"})
    assert RunConfig(**loaded.config) == CONFIG  # includes an infinite lease duration
    plain = json.loads(MANIFEST.serialize(), parse_constant=pytest.fail)
    assert plain["clocks"] == {"0": 500, "3": 502} and plain["written"].endswith("+00:00")
    assert plain["slices"] == [{"part": "00000012/a", "pieces": [[0, 0, 6, 0], [1, 0, 1, 6]]}]


def test_any_corruption_or_truncation_is_detected() -> None:
    intact = MANIFEST.serialize()
    for offset in range(len(intact)):
        changed = bytearray(intact)
        changed[offset] ^= 1 << offset % 8
        for raw in (bytes(changed), intact[:offset]):
            if raw.rstrip() != intact.rstrip():
                with pytest.raises(ConfigError, match=r"^a/manifest.json: The manifest"):
                    parse_manifest(raw, "a/manifest.json")


@pytest.mark.parametrize(
    ("raw", "expected"),
    [
        (b"", "The manifest is not valid JSON (0 bytes). Use another checkpoint."),
        (b"\xff\xfe{}", "not valid JSON (4 bytes)"),
        (b"[]", "The manifest was not written by ps"),
        (b'{"short_name": "Web app", "icons": []}', "The manifest was not written by ps"),
        (b'{"version":3,"writer":"ps 3.1"}', "format 3, but this release reads formats up to 2. Upgrade to ps 3.1"),
    ],
)
def test_invalid_manifest_error_names_the_problem(raw: bytes, expected: str) -> None:
    with pytest.raises(ConfigError, match=f"^x: .*{re.escape(expected)}"):
        parse_manifest(raw, "x")


def test_unknown_fields_from_newer_release_are_ignored() -> None:
    class NewerManifest(Manifest, frozen=True):
        color: str = "blue"

    assert parse_manifest(NewerManifest(**dict(MANIFEST)).serialize(), "x").clock == 500
