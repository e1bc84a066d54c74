"""Tests for the `psctl checkpoints` command."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from ps.checkpoint.numbered_checkpoints import CheckpointSeries, shard_file
from ps.checkpoint.store import CheckpointStore
from tests.unit.checkpoint.helpers import sample_parameters, write_checkpoint
from tests.unit.cli.test_cli import psctl


@pytest.fixture
def directory(tmp_path: Path) -> str:
    """Create three finished checkpoints, of which the second is corrupt, and one unfinished checkpoint."""
    store = CheckpointStore(str(tmp_path / "runs/a"))
    series = CheckpointSeries(store)
    manifests = [write_checkpoint(series, sample_parameters(clock), clock=clock) for clock in (1000, 2000, 3000)]
    data = bytearray(store.get(manifests[1].parts[0].name))
    data[-1] ^= 1
    store.put(manifests[1].parts[0].name, [bytes(data)])
    store.put(shard_file(series.reserve_number(), 0), [b"half of it"])
    return store.url


def test_listing_shows_all_checkpoints(capsys: pytest.CaptureFixture[str], directory: str) -> None:
    code, out, _ = psctl(capsys, "checkpoints", directory)
    head, *rows = out.splitlines()
    assert code == 0 and head.split()[0] == "number" and [row.split()[0] for row in rows] == ["1", "2", "3", "4"]
    assert rows[2].split()[3:] == ["3,000", "6.0", "MB", "6", "1,500,025", "ok"]
    assert rows[3].endswith("incomplete (in progress or interrupted)")


def test_check_detects_corrupt_byte(capsys: pytest.CaptureFixture[str], directory: str) -> None:
    code, out, _ = psctl(capsys, "checkpoints", directory, "--check")
    assert code == 1 and " DAMAGED: 00000002/shard-0.safetensors: expected the checksum " in out.splitlines()[2]
    code, out, _ = psctl(capsys, "checkpoints", directory, "--check", "--json")
    entries = json.loads(out)["checkpoints"]
    assert code == 1 and [bool(entry["damage"]) for entry in entries] == [False, True, False, False]
    assert [entry["clock"] for entry in entries] == [1000, 2000, 3000, None] and entries[3]["unfinished"]


def test_parameters_are_exported(capsys: pytest.CaptureFixture[str], directory: str, tmp_path: Path) -> None:
    target = tmp_path / "model.safetensors"
    for clock, flags in ((3000, ()), (1000, ("--number", "1"))):
        code, out, _ = psctl(capsys, "checkpoints", directory, "--export", str(target), *flags)
        assert (
            code == 0 and out == f"{target}: Exported the parameters of checkpoint {clock // 1000} (clock {clock}).\n"
        )
        assert load_file(target)["steps"].tolist() == sample_parameters(clock)["steps"].tolist()
    code, _, err = psctl(capsys, "checkpoints", directory, "--export", str(target), "--number", "2")
    assert code == 2 and "00000002/shard-0.safetensors: expected the checksum" in err


def test_errors_are_one_line(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert psctl(capsys, "checkpoints", str(tmp_path)) == (1, f"No checkpoints in {tmp_path}\n", "")
    for args, expected in (
        ((f"{tmp_path}/typo",), "The checkpoint directory does not exist"),
        ((str(tmp_path), "--number", "1"), "--number: This option requires --export FILE."),
        ((str(tmp_path), "--export", f"{tmp_path}/no/x"), "--export: expected a file in a folder that exists"),
        ((str(tmp_path), "--export", f"{tmp_path}/x"), "No intact checkpoint found."),
    ):
        code, out, err = psctl(capsys, "checkpoints", *args)
        assert (code, out, err.count("\n")) == (2, "", 1) and expected in err
    assert list(tmp_path.iterdir()) == []


def test_export_warns_about_the_suffix_of_another_format(capsys, directory, tmp_path):
    for name, warns in (("x.pt", True), ("x.safetensors", False), ("model-v1.2", False)):
        code, _, err = psctl(capsys, "checkpoints", directory, "--export", str(tmp_path / name))
        assert code == 0 and ("is a safetensors file, although its name ends in .pt" in err) == warns == bool(err)


def test_abandoned_checkpoints_are_marked_and_not_exported(capsys, directory, tmp_path):
    CheckpointSeries(CheckpointStore(directory)).reserve_number(parent=1)
    rows = psctl(capsys, "checkpoints", directory)[1].splitlines()[1:4]
    assert [row.endswith("ok, abandoned") for row in rows] == [False, True, True]
    _, out, err = psctl(capsys, "checkpoints", directory, "--export", str(tmp_path / "x"))
    assert "checkpoint 1 " in out and "Use --number 3" in err
