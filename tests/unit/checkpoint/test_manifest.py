"""The file that makes a checkpoint one: whatever happened to it, it is never taken for another."""

from __future__ import annotations

import json
import re

import pytest

from ps.checkpoint.manifest import Manifest, SlicePlace, parsed
from ps.checkpoint.process_files import Part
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
    slices=(SlicePlace(part="00000012/a", pieces=(Piece(0, 0, 6, 0), Piece(1, 0, 1, 6))),),
    parts=(Part("00000012/a", 1 << 40, 0xFFFFFFFF),),
    workers={3: "00000012/w"},
    job={"epochs": [1, 2], "leases": {"a": None}},
)


def test_a_manifest_comes_back_and_any_parser_reads_it() -> None:
    found = parsed(MANIFEST.text(), "x")
    assert found.model_dump(exclude={"config"}) == MANIFEST.model_dump(exclude={"config"})
    assert RunConfig(**found.config) == CONFIG  # a lease of infinite length among it
    plain = json.loads(MANIFEST.text(), parse_constant=pytest.fail)
    assert plain["clocks"] == {"0": 500, "3": 502} and plain["written"].endswith("+00:00")
    assert plain["slices"] == [{"part": "00000012/a", "pieces": [[0, 0, 6, 0], [1, 0, 1, 6]]}]


def test_no_changed_or_missing_byte_passes() -> None:
    whole = MANIFEST.text()
    for at in range(len(whole)):
        changed = bytearray(whole)
        changed[at] ^= 1 << at % 8
        for raw in (bytes(changed), whole[:at]):
            if raw.rstrip() != whole.rstrip():
                with pytest.raises(ConfigError, match=r"^a/manifest.json: expected the manifest of a checkpoint"):
                    parsed(raw, "a/manifest.json")


@pytest.mark.parametrize(
    ("raw", "expected"),
    [
        (b"", "expected the manifest of a checkpoint, got 0 bytes that are no whole JSON; take another checkpoint"),
        (b"\xff\xfe{}", "got 4 bytes that are no whole JSON"),
        (b"[]", "expected the manifest of a checkpoint of ps, got another program's file"),
        (b'{"short_name": "Web app", "icons": []}', "got another program's file"),
        (b'{"version":3,"writer":"ps 3.1"}', "in format 2, got format 3 of ps 3.1; use that release or a newer"),
    ],
)
def test_another_file_is_told_in_one_line(raw: bytes, expected: str) -> None:
    with pytest.raises(ConfigError, match=f"^x: .*{re.escape(expected)}"):
        parsed(raw, "x")


def test_a_later_release_may_add_what_this_one_passes_over() -> None:
    class Later(Manifest, frozen=True):
        colour: str = "blue"

    assert parsed(Later(**dict(MANIFEST)).text(), "x").clock == 500
