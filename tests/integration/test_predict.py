"""Command-line tests of `psctl profile`, `psctl simulate` and `psctl recommend`."""

from __future__ import annotations

import csv
import json
import subprocess
import sys
from pathlib import Path

import pytest

from ps.cli.main import main
from ps.experiments.results_loader import read_results
from ps.predict.profile import read_profile
from ps.predict.recommend import loopback_mbit
from tests.integration.test_sweep import FILE, SCRIPT

CHECKOUT = Path(__file__).resolve().parents[2]
DEADLINE_S = 200.0


def psctl(*argv: str) -> int:
    with pytest.raises(SystemExit) as raised:
        main(list(argv))
    return int(raised.value.code or 0)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "e.toml").write_text(FILE.replace("seeds = [1, 2]", 'seeds = [1]\nworld = "processes"'))
    return tmp_path / "e.toml"


def test_simulate_overrides_world_with_virtual(file: Path) -> None:
    out = file.parent / "out"
    assert psctl("simulate", str(file), "-o", str(out), "--jobs", "1") == 0
    results = read_results(out)
    assert results.experiment.world == "virtual"
    assert (len(results.runs), results.missing, results.foreign) == (2, 0, 0), "reports must find every run"
    assert {run.points.axis for run in results.runs if run.points is not None} == {"virtual"}


def test_profile_then_predict_digits_example(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Profile with real processes, then simulate the timing of 100 workers that wait for a straggler under bsp."""
    profile_path, out = file.parent / "profile.json", file.parent / "out.csv"
    script = str(CHECKOUT / "examples" / "digits.py")
    argv = [
        "profile",
        "-o",
        str(profile_path),
        "--optimizer",
        "sgd:lr=1",
        script,
        "--epochs",
        "100000",
        "--step-ms",
        "20",
    ]
    command = [sys.executable, "-m", "ps.cli.main", *argv]
    result = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, timeout=DEADLINE_S)
    assert result.returncode == 0, result.stderr
    profile = read_profile(profile_path)
    shapes = {param.name: param.shape for param in profile.parameters}
    assert shapes == {"hidden/w": [64, 128], "hidden/b": [128], "output/w": [128, 10], "output/b": [10]}
    assert profile.nbytes == 4 * (64 * 128 + 128 + 128 * 10 + 10)
    assert profile.push_share == pytest.approx(1.0, rel=0.02)
    assert profile.check is not None
    assert profile.check.measured_s > 0
    file.write_text(file.read_text().replace("workers = 2", "workers = 100"))
    assert psctl("simulate", str(file), "--profile", str(profile_path), "--clocks", "3", "-o", str(out)) == 0
    assert "s per clock" in capsys.readouterr().out
    with out.open() as rows:
        clock_s = {row["arm"]: float(row["clock_s"]) for row in csv.DictReader(rows)}
    assert clock_s["bsp"] >= 2.0, "the straggler computes for 4 x 0.5 s"


def test_loopback_probe_measures_finite_bandwidth() -> None:
    assert 0 < loopback_mbit() < float("inf")


def test_profile_rejects_script_with_too_few_steps(file: Path) -> None:
    command = [sys.executable, "-m", "ps.cli.main", "profile", "train.py", "3"]
    result = subprocess.run(command, cwd=file.parent, capture_output=True, text=True, timeout=DEADLINE_S)
    assert result.returncode == 2
    assert result.stderr == "psctl profile: train.py: Too few steps to profile. Run at least 8 steps.\n"


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (("simulate", "e.toml"), "workers: expected at most 64 to simulate training, got 100"),
        (
            ("simulate", "e.toml", "--profile", "none.json"),
            "Cannot read the profile: No such file",
        ),
        (("simulate", "e.toml", "--profile", "e.toml"), "The profile is not valid JSON"),
        (("simulate", "e.toml", "--profile", "old.json"), "version: expected 3, got 0. Regenerate it"),
        (("simulate", "none.toml"), "none.toml: Cannot read the TOML file"),
        (("profile", "none.py"), "SCRIPT: expected a Python file, got 'none.py', which does not exist"),
        (("profile", "--compression", "onebti", "train.py"), "onebti"),
        (("profile", "--workers", "2", "train.py"), "No such option: --workers"),
        (("recommend", "train.py"), "Missing option"),
        (("recommend", "--hosts", "1", "train.py"), "--hosts"),
        (("recommend", "--hosts", "2", "--rate-mbit", "0", "train.py"), "--rate-mbit: expected a finite number > 0"),
        (("recommend", "--hosts", "2", "--servers", "3", "train.py"), "--servers: expected colocated, or 1 to 2"),
        (("recommend", "--hosts", "2", "none.py"), "SCRIPT: expected a Python file"),
    ],
)
def test_invalid_input_gives_one_line_error(
    file: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, argv: tuple[str, ...], message: str
) -> None:
    monkeypatch.chdir(file.parent)
    file.write_text(file.read_text().replace("workers = 2", "workers = 100"))
    (file.parent / "old.json").write_text(json.dumps({"version": 0}))
    assert psctl(*argv) == 2
    stderr = capsys.readouterr().err
    assert message in stderr
    assert stderr.count("\n") == 1, stderr
