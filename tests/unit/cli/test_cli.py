"""Tests for `psctl` flag parsing, help output and usage errors."""

from __future__ import annotations

from pathlib import Path

import pytest

import ps
from ps.cli import main as cli
from ps.cli import run as command
from ps.config import FLAG_OPTIONS, RunConfig
from ps.launch.options import RunOptions


def psctl(capsys: pytest.CaptureFixture[str], *argv: str) -> tuple[int, str, str]:
    """Run `psctl` in this process and return (exit code, stdout, stderr)."""
    with pytest.raises(SystemExit) as exit_info:
        cli.main(list(argv))
    captured = capsys.readouterr()
    return int(exit_info.value.code or 0), captured.out, captured.err


@pytest.fixture
def run_calls(monkeypatch: pytest.MonkeyPatch) -> list[RunOptions]:
    """Replace `run_cluster` with a stub that returns 7, and return the list of options that it receives."""
    calls: list[RunOptions] = []

    def run_cluster(options: RunOptions) -> int:
        calls.append(options)
        return 7

    monkeypatch.setattr(command, "run_cluster", run_cluster)
    return calls


def test_flags_after_script_are_passed_to_script(
    capsys: pytest.CaptureFixture[str], run_calls: list[RunOptions]
) -> None:
    psctl_flags = [
        "--servers",
        "2",
        "--consistency=ssp:staleness=3",
        "--save",
        "m.st",
        "--max-restarts",
        "3",
        "--quiet",
    ]
    assert psctl(capsys, "run", *psctl_flags, "train.py", "--servers", "9", "--", "-x")[0] == 7
    assert run_calls == [
        RunOptions(
            script="train.py",
            args=("--servers", "9", "--", "-x"),
            config={"servers": "2", "consistency": "ssp:staleness=3"},
            save="m.st",
            max_restarts=3,
            quiet=True,
        )
    ]


def test_psctl_flag_after_script_warns(
    capsys: pytest.CaptureFixture[str], run_calls: list[RunOptions], tmp_path: Path
) -> None:
    """There is no warning for a flag that the script mentions or that follows `--`."""
    script = tmp_path / "train.py"
    script.write_text('parser.add_argument("--seed")')
    script_args = ["--seed", "1", "--workers=2", "--epochs", "3", "--", "--servers", "2"]
    _, _, err = psctl(capsys, "run", str(script), *script_args)
    assert err.startswith(f"psctl run: Passing --workers to {script}. ") and err.count("\n") == 1
    assert run_calls[0].args == tuple(script_args)


def test_every_run_option_has_a_flag(capsys: pytest.CaptureFixture[str], run_calls: list[RunOptions]) -> None:
    assert set(command.CONFIG_HELP) == set(FLAG_OPTIONS)
    config = {name: f"<{name}>" for name in FLAG_OPTIONS}
    flags = [part for name, text in config.items() for part in (f"--{name.replace('_', '-')}", text)]
    assert psctl(capsys, "run", *flags, "train.py")[0] == 7
    assert run_calls[0].config == config and run_calls[0] == RunOptions(script="train.py", config=config)


@pytest.mark.parametrize(
    ("argv", "text"),
    [
        (["run", "--bogus", "3", "train.py"], "psctl run: No such option: --bogus; see psctl run --help"),
        (["run"], "psctl run: Missing argument 'SCRIPT'; see psctl run --help"),
        (["run", "--servers"], "psctl run: Option '--servers' requires an argument; see psctl run --help"),
        (["run", "no_such.py"], "psctl run: SCRIPT: expected a Python file, got 'no_such.py', which does not exist"),
        (["run", "/"], "psctl run: SCRIPT: expected a Python file, got the folder '/'"),
        (["run", "--optimizer", "sdg", __file__], "psctl run: --optimizer: expected one of adagrad, "),
        (["run", "--seed", "x", __file__], "psctl run: --seed: expected a valid integer"),
        (["run", "--max-restarts", "x", __file__], "psctl run: Invalid value for '--max-restarts': "),
        (["status"], "psctl status: Missing argument 'HOST:PORT'; see psctl status --help"),
        (["stop", "here"], "psctl stop: controller: expected host:port of a controller, got 'here'"),
        (["server", "--controller", "x"], "psctl server: --controller: expected host:port of a controller, got 'x'"),
        (["server", "--controller", "h:1", "--listen", "h"], "psctl server: --listen: expected host:port, got 'h'"),
        (
            ["server", "--controller", "h:1", "--listen", "h:0"],
            "psctl server: --listen: Listening on 'h' requires a cluster key",
        ),
        (
            ["server", "--controller", "h:1", "--listen", "0.0.0.0:0", "--insecure"],
            "psctl server: --advertise: This option is required because --listen 0.0.0.0:0 is a wildcard address.",
        ),
        (
            ["server", "--controller", "h:1", "--advertise", "h:7071"],
            "psctl server: --advertise: h:7071 must be forwarded to a fixed port, but --listen 127.0.0.1:0 picks",
        ),
        (["server"], "psctl server: --controller: No controller address. Pass --controller HOST:PORT or set PS_"),
        (["worker", "--controller", "h:1", "no_such.py"], "psctl worker: SCRIPT: expected a Python file, got"),
        (["worker"], "psctl worker: --controller: No controller address. Pass --controller HOST:PORT or set PS_"),
        (["worker", "--controller", "h"], "psctl worker: --controller: expected host:port of a controller, got 'h'"),
        (
            ["worker", "--controller", "h:1", "--directory", "none"],
            "psctl worker: --directory: 'none' is not a directory.",
        ),
        (
            ["worker", "--controller", "h:1", "--directory", ".", __file__],
            "psctl worker: --directory: This option is only for agents and cannot be combined with a SCRIPT (",
        ),
        (
            ["worker", "--controller", "h:1", "--", "torchrum", "train.py"],
            "psctl worker: COMMAND: Cannot find the executable 'torchrum'. To run a Python script",
        ),
        (
            ["worker", "--controller", "h:1", "--", "/"],
            "psctl worker: COMMAND: Cannot find the executable '/'.",
        ),
        (["worker", "--controller", "h:1", "--"], "psctl worker: Invalid value: expected a command after --, got none"),
        (
            ["worker", "--controller", "h:1", "--log-dir", "x", "--", "true"],
            "psctl worker: --log-dir: This option is only for agents and cannot be combined with a COMMAND ('true').",
        ),
        (
            ["worker", "--controller", "h:1", "none.py", "--", "true"],
            "psctl worker: SCRIPT: expected a Python file, got",
        ),
        (["submit", "train.py"], "psctl submit: --controller: No controller address. Pass --controller HOST:PORT"),
        (["submit", "--controller", "h:x", "train.py"], "psctl submit: --controller: expected host:port of a contr"),
        (["submit", "--controller", "h:1"], "psctl submit: Missing argument 'SCRIPT'; see psctl submit --help"),
        (["submit", "--detatch", "train.py"], "psctl submit: No such option: --detatch"),
        (["controller", "--save", "/"], "psctl controller: --save: expected a file to write, got the folder '/'"),
        (
            ["controller", "--servers", "collocated"],
            "psctl controller: --servers: expected a number >= 1, a range like 2:4, or colocated, got 'collocated'",
        ),
        (["controller", "--host", "::"], "psctl controller: --host: Listening on '::' requires a cluster key"),
        (["controller", "--workers", "0"], "psctl controller: --workers: expected greater than or equal to 1"),
        (["controller", "--stop-after", "5"], "psctl controller: --stop-after: expected 10epochs, 5000clocks or"),
        (
            ["controller", "--key", "none"],
            "psctl controller: --key: Cannot read key file none: No such file or dire",
        ),
        (["run", "--key", "/", __file__], "psctl run: --key: Cannot read key file /: "),
        (["stop", "--key", __file__, "h:1"], f"psctl stop: --key: {__file__} is accessible to other users"),
        (["key", __file__], f"psctl key: {__file__} already exists. Choose another path"),
        (["walk"], "psctl: No such command 'walk'; see psctl --help"),
    ],
)
def test_usage_error_is_one_line_with_exit_code_2(
    capsys: pytest.CaptureFixture[str], argv: list[str], text: str
) -> None:
    code, out, err = psctl(capsys, *argv)
    assert (code, out, err.count("\n")) == (2, "", 1) and err.startswith(text)


def test_misspelled_script_gets_suggestion(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "train.py").touch()
    assert psctl(capsys, "run", str(tmp_path / "trian.py"))[2].endswith(f"did you mean {tmp_path / 'train.py'}?\n")


def test_help_and_version(capsys: pytest.CaptureFixture[str]) -> None:
    code, out, _ = psctl(capsys, "run", "--help")
    assert code == 0 and out.count("  psctl run --") == 2
    for name in FLAG_OPTIONS:
        info = RunConfig.model_fields[name]
        assert f"--{name.replace('_', '-')} " in out
        assert info.default is None or isinstance(info.default, (bool, float)) or f"{info.default}]" in out
    commands = psctl(capsys, "--help")[1]
    assert "  run " in commands and " Run SCRIPT on a cluster" in commands
    for name in ("controller", "server", "worker", "submit", "status", "stop", "key"):
        assert f"\n  {name} " in commands and psctl(capsys, name, "--help")[0] == 0
    assert psctl(capsys, "--version") == (0, f"psctl {ps.__version__}\n", "")


def test_help_examples_are_not_rewrapped(capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("run", "controller", "submit", "profile", "replay"):
        out = psctl(capsys, name, "--help")[1]
        assert f"\n    psctl {name} " in out and "\\b" not in out
