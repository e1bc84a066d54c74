"""`psctl checkpoints`, as it is typed."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from ps.checkpoint.series import Series, shard_file
from ps.checkpoint.store import Store
from tests.unit.checkpoint.helpers import checkpoint, some_values
from tests.unit.cli.test_cli import psctl


@pytest.fixture
def place(tmp_path: Path) -> str:
    """Three finished ones, the second with a wrong byte, and one that is not."""
    store = Store(str(tmp_path / "runs/a"))
    series = Series(store)
    made = [checkpoint(series, some_values(clock), clock=clock) for clock in (1000, 2000, 3000)]
    data = bytearray(store.get(made[1].parts[0].name))
    data[-1] ^= 1
    store.put(made[1].parts[0].name, [bytes(data)])
    store.put(shard_file(series.next(), 0), [b"half of it"])
    return store.url


def test_the_table_says_what_is_there(capsys: pytest.CaptureFixture[str], place: str) -> None:
    code, out, _ = psctl(capsys, "checkpoints", place)
    head, *rows = out.splitlines()
    assert code == 0 and head.split()[0] == "number" and [row.split()[0] for row in rows] == ["1", "2", "3", "4"]
    assert rows[2].split()[3:] == ["3,000", "6.0", "MB", "6", "1,500,025", "ok"]
    assert rows[3].endswith("incomplete (in progress or interrupted)")


def test_check_reads_every_byte(capsys: pytest.CaptureFixture[str], place: str) -> None:
    code, out, _ = psctl(capsys, "checkpoints", place, "--check")
    assert code == 1 and " DAMAGED: 00000002/shard-0.safetensors: expected the checksum " in out.splitlines()[2]
    code, out, _ = psctl(capsys, "checkpoints", place, "--check", "--json")
    found = json.loads(out)["checkpoints"]
    assert code == 1 and [bool(one["damage"]) for one in found] == [False, True, False, False]
    assert [one["clock"] for one in found] == [1000, 2000, 3000, None] and found[3]["unfinished"]


def test_parameters_are_exported(capsys: pytest.CaptureFixture[str], place: str, tmp_path: Path) -> None:
    target = tmp_path / "model.safetensors"
    for clock, more in ((3000, ()), (1000, ("--number", "1"))):
        code, out, _ = psctl(capsys, "checkpoints", place, "--export", str(target), *more)
        assert (
            code == 0 and out == f"{target}: Exported the parameters of checkpoint {clock // 1000} (clock {clock}).\n"
        )
        assert load_file(target)["steps"].tolist() == some_values(clock)["steps"].tolist()
    code, _, err = psctl(capsys, "checkpoints", place, "--export", str(target), "--number", "2")
    assert code == 2 and "00000002/shard-0.safetensors: expected the checksum" in err


def test_mistakes_are_one_line(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert psctl(capsys, "checkpoints", str(tmp_path)) == (1, f"No checkpoints in {tmp_path}\n", "")
    for words, expected in (
        ((f"{tmp_path}/slip",), "expected a folder with checkpoints, got none"),
        ((str(tmp_path), "--number", "1"), "--number: This option requires --export FILE."),
        ((str(tmp_path), "--export", f"{tmp_path}/no/x"), "--export: expected a file in a folder that exists"),
        ((str(tmp_path), "--export", f"{tmp_path}/x"), "No intact checkpoint found."),
    ):
        code, out, err = psctl(capsys, "checkpoints", *words)
        assert (code, out, err.count("\n")) == (2, "", 1) and expected in err
    assert list(tmp_path.iterdir()) == []
