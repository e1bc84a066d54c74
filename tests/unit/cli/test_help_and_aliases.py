"""Tests for the layout of `--help` and for options that have two spellings."""

from __future__ import annotations

import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from ps.cli.help_sections import OTHER_SECTION
from ps.cli.main import COMMANDS
from tests.unit.cli.test_cli import psctl

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def run_cluster(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr("ps.cli.run.run_cluster", mock := Mock(return_value=0))
    return mock


@pytest.fixture
def config(tmp_path: Path) -> Path:
    return tmp_path / "run.toml"


@pytest.mark.parametrize("flags", [["--dashboard", "--pipeline-stages", "2"], ["--page", "--parts", "2"]])
def test_both_flag_spellings_set_the_stored_keys(capsys: Capture, run_cluster: Mock, flags: list[str]) -> None:
    assert psctl(capsys, "run", *flags, "train.py")[0] == 0
    (options,) = run_cluster.call_args.args
    assert (options.page, options.config) == (True, {"parts": "2"})


@pytest.mark.parametrize("source", ["dashboard = true\npipeline_stages = 2", "page = true\nparts = 2"])
def test_both_file_spellings_set_the_stored_keys(capsys: Capture, run_cluster: Mock, config: Path, source: str) -> None:
    config.write_text(source)
    assert psctl(capsys, "run", "--config", str(config), "train.py")[0] == 0
    (options,) = run_cluster.call_args.args
    assert (options.page, options.config) == (True, {"parts": 2})
    assert psctl(capsys, "run", "--config", str(config), "--parts", "4", "train.py")[0] == 0
    assert run_cluster.call_args.args[0].config == {"parts": "4"}


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("pipeline_stages = 0", ":1: pipeline_stages: expected greater than or equal to 1"),
        ("parts = 0", ":1: parts: expected greater than or equal to 1"),
        ("pipeline-stages = 2", ":1: pipeline-stages: expected pipeline_stages, or "),
        ("parts = 2\npipeline_stages = 2", ":2: pipeline_stages: This option is already set"),
        ("dashboard = true", ":1: dashboard: expected "),  # only `psctl run` opens a browser
    ],
)
def test_file_error_names_the_key_as_written(capsys: Capture, config: Path, source: str, message: str) -> None:
    config.write_text(source)
    code, _, err = psctl(capsys, "controller", "--config", str(config))
    assert code == 2 and err.startswith(f"psctl controller: {config}{message}")


def test_flag_error_names_the_primary_spelling(capsys: Capture) -> None:
    for value in ("0", "-1", "x"):
        code, _, err = psctl(capsys, "controller", "--pipeline-stages", value)
        assert code == 2 and err.startswith("psctl controller: --pipeline-stages: expected")
        assert "workers" not in err


@pytest.mark.parametrize("command", COMMANDS)
def test_help_lists_primary_spelling_before_alias(capsys: Capture, command: str) -> None:
    out = psctl(capsys, command, "--help")[1]
    assert out.count("--page") == out.count("--dashboard, --page") == (command in ("run", "torchrun", "status"))
    assert (
        out.count("--parts") == out.count("--pipeline-stages, --parts") == (command in ("run", "controller", "profile"))
    )


@pytest.mark.parametrize("command", ["run", "controller", "submit"])
def test_every_flag_has_a_help_section(capsys: Capture, command: str) -> None:
    grouped, other = psctl(capsys, command, "--help")[1].split(f"\n{OTHER_SECTION}:\n")
    assert "\nConnection:\n" in grouped and "\nMonitoring:\n" in grouped
    assert set(re.findall(r"^  (-\S+)", other, re.MULTILINE)) <= {"--config", "-m", "--help"}


def test_command_summaries_are_not_truncated_at_80_columns(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    summaries = psctl(capsys, "--help")[1].partition("\nCommands:\n")[2]
    assert re.findall(r"^  (\w+)  +[A-Z]", summaries, re.MULTILINE) == list(COMMANDS)
    assert "..." not in summaries and max(map(len, summaries.splitlines())) <= 80
