"""Tests for `--config`: flags override the file, and errors name the file and line."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from ps.cli import controller as controller_command
from ps.cli import main as cli
from ps.cli import run as command
from ps.config import RunConfig
from ps.control.handshake import LinkEnd
from ps.keyspace import Options
from ps.launch.config_file import RunFile, read_config_file
from ps.launch.controller import ControllerOptions
from ps.launch.options import RunOptions
from ps.launch.stop_rules import StopAfter

FILE = """
servers = 3
consistency = "ssp:staleness=3"
max_restarts = 2
stop_after = "5clocks"
log_dir = "logs"
"""


def psctl(capsys: pytest.CaptureFixture[str], *argv: str) -> tuple[int, str, str]:
    """Run `psctl` in this process and return (exit code, stdout, stderr)."""
    with pytest.raises(SystemExit) as exit_info:
        cli.main(list(argv))
    captured = capsys.readouterr()
    return int(exit_info.value.code or 0), captured.out, captured.err


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "run.toml"
    path.write_text(FILE)
    return path


def test_run_flags_override_file(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, path: Path
) -> None:
    calls: list[RunOptions] = []

    def run_cluster(options: RunOptions) -> int:
        calls.append(options)
        return 7

    monkeypatch.setattr(command, "run_cluster", run_cluster)
    flags = ["--servers", "1", "--log-dir", "elsewhere", "--max-restarts", "0"]
    assert psctl(capsys, "run", "--config", str(path), *flags, "train.py", "--config", "script.toml")[0] == 7
    assert calls == [
        RunOptions(
            script="train.py",
            args=("--config", "script.toml"),
            config={"servers": "1", "consistency": "ssp:staleness=3"},
            stop_after="5clocks",
            max_restarts=0,
            log_dir="elsewhere",
            locations={"consistency": f"{path}:3", "stop_after": f"{path}:5"},
        )
    ]


def test_controller_flags_override_file(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, path: Path
) -> None:
    calls: list[Any] = []

    def run_controller(*received: Any) -> int:
        calls.append(received)
        return 0

    monkeypatch.setattr(controller_command, "run_controller", run_controller)
    path.write_text(
        'servers = 3\nworkers = 4\nstop_after = "5clocks"\nsave = "m.st"\nlog_dir = "x"\nlog_to = "jsonl,tensorboard"\n'
    )
    assert psctl(capsys, "controller", "--config", str(path), "--servers", "2", "--port", "0")[0] == 0
    options = ControllerOptions("127.0.0.1", 0, save="m.st", log_dir="x", quiet=False)
    ((config, rules, sinks, received, _),) = calls
    assert (config, rules, received) == (RunConfig(servers=2, workers=4), [StopAfter(5, "clocks")], options)
    assert list(sinks) == ["jsonl", "tensorboard"]


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("bogus = 1", ":1: bogus: expected one of checkpoint_dir, "),
        ("\nservers = 0", ":2: servers: expected greater than or equal to 1, got 0\n"),
        ('\noptimizer = "sdg"', ":2: optimizer: expected one of adagrad, "),
        ('optimizer = "sgd:lr=0.1,lr=2"', ":1: optimizer: 'sgd:lr=0.1,lr=2': Option 'lr' is set twice. Remove one.\n"),
        ('stop_after = "5"', ":1: stop_after: expected 10epochs, 5000clocks or 600s, got '5'\n"),
        ("servers = ", ":1:11: Invalid TOML: Invalid value\n"),
        ("servers = \u201c1\u201d", ":1:11: Invalid TOML: Invalid value at '\u201c', U+201C\n"),
        (
            'workers = 1\n[[parameters]]\nmatch = "*"\n\nseed = 3',
            ":2: parameters.0.seed: expected seed above the first [table] of the file, got it below [parameters]; "
            "move it up\n",
        ),
        ('[[parameters]]\nmatch = "*"\nfrozn = true', ":1: parameters.0.frozn: expected frozen, or another of "),
    ],
)
@pytest.mark.parametrize("run", [True, False])
def test_file_error_is_one_line_with_location(
    capsys: pytest.CaptureFixture[str], path: Path, source: str, message: str, run: bool
) -> None:
    path.write_text(source)
    name, *script = ["run", __file__] if run else ["controller"]
    code, out, err = psctl(capsys, name, "--config", str(path), *script)
    assert (code, out, err.count("\n")) == (2, "", 1) and err.startswith(f"psctl {name}: {path}{message}")


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ('evaluator = "none.py"', ":1: evaluator: expected a Python file, got 'none.py', which does not exist\n"),
        ('save = "/"', ":1: save: expected a file to write, got the folder '/'\n"),
    ],
)
def test_invalid_path_in_file_is_reported_with_location(
    capsys: pytest.CaptureFixture[str], path: Path, source: str, message: str
) -> None:
    path.write_text(source)
    code, out, err = psctl(capsys, "run", "--config", str(path), __file__)
    assert (code, out, err) == (2, "", f"psctl run: {path}{message}")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_file_may_start_with_byte_order_mark(path: Path, encoding: str) -> None:
    path.write_bytes(FILE.replace("\n", "\r\n").encode(encoding))
    options, locations = read_config_file(str(path), RunFile)
    assert (options["servers"], options["log_dir"], locations["log_dir"]) == (3, "logs", f"{path}:6")


def test_invalid_flag_is_not_attributed_to_file(capsys: pytest.CaptureFixture[str], path: Path) -> None:
    code, _, err = psctl(capsys, "run", "--config", str(path), "--consistency", "bps", __file__)
    assert code == 2 and err.startswith("psctl run: --consistency: expected one of ")


def test_missing_file_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    for name, script in (("run", [__file__]), ("controller", [])):
        code, _, err = psctl(capsys, name, "--config", "no.toml", *script)
        message = "no.toml: Cannot read the TOML file: No such file or directory"
        assert (code, err) == (2, f"psctl {name}: {message}\n")


SERVER = """
listen = "0.0.0.0:7071"
advertise = "host4"
insecure = true
controller = "host1:7070"
"""


def test_server_reads_config_file(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, path: Path
) -> None:
    calls: list[Any] = []
    monkeypatch.setenv("PS_CONTROLLER", "")  # makes monkeypatch undo the command's change
    monkeypatch.delenv("PS_CONTROLLER")

    def serve(listen: str, advertise: str, signals: object) -> LinkEnd:
        calls.append((os.environ["PS_CONTROLLER"], listen, advertise))
        return LinkEnd("all workers are done", failed=False, lost=False)

    monkeypatch.setattr("ps.launch.server.serve", serve)
    path.write_text(SERVER)
    assert psctl(capsys, "server", "--config", str(path)) == (0, "", "psctl server: all workers are done\n")
    assert psctl(capsys, "server", "--config", str(path), "--listen", "127.0.0.1:0", "--controller", "host2:1")[0] == 0
    assert calls == [("host1:7070", "0.0.0.0:7071", "host4"), ("host2:1", "127.0.0.1:0", "host4")]


def test_agent_reads_config_file(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, path: Path
) -> None:
    calls: list[Any] = []
    monkeypatch.delenv("PS_CONTROLLER", raising=False)

    def run_agent(*received: str | None) -> int:
        calls.append(received)
        return 7

    monkeypatch.setattr("ps.launch.submitted_job_agent.run_agent", run_agent)
    path.write_text(f'controller = "host1:7070"\ndirectory = "{path.parent}"\nlog_dir = "logs"\n')
    assert psctl(capsys, "worker", "--config", str(path), "--log-dir", "x")[0] == 7
    assert calls == [("host1:7070", str(path.parent), "x", None)]


@pytest.mark.parametrize(
    ("name", "source", "message"),
    [
        ("server", 'controller = "host1"', ":1: controller: expected host:port of a controller, got 'host1'\n"),
        ("server", "\ncontroller = 7070", ":2: controller: expected a valid string, got 7070\n"),
        ("server", 'insecure = "yes"', ":1: insecure: expected a valid boolean, got 'yes'\n"),
        ("server", 'controller = "h:1"\nlisten = "h"', ":2: listen: expected host:port, got 'h'\n"),
        ("server", 'controller = "h:1"\nlisten = "h:0"', ":2: listen: Listening on 'h' requires a cluster key"),
        (
            "server",
            "workers = 2",
            ":1: workers: expected one of advertise, controller, http, insecure, key, listen, ",
        ),
        (
            "worker",
            "controler = 1",
            ":1: controler: expected controller, or another of controller, directory, http, key, ",
        ),
        ("worker", "directory = ", ":1:13: Invalid TOML: Invalid value\n"),
        ("worker", 'controller = "h:1"\ndirectory = "none"', ":2: directory: 'none' is not a directory."),
        ("worker", "[worker]", ":1: worker: expected one of controller, directory, http, key, log_dir, got an unknown"),
        ("server", 'controller = "h:1"\nkey = "none"', ":2: key: Cannot read key file none: No such file or d"),
        ("worker", 'controller = "h:1"\nkey = "none"', ":2: key: Cannot read key file none: No such file or d"),
    ],
)
def test_server_and_worker_file_errors_have_location(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    path: Path,
    name: str,
    source: str,
    message: str,
) -> None:
    monkeypatch.delenv("PS_CONTROLLER", raising=False)
    path.write_text(source)
    code, out, err = psctl(capsys, name, "--config", str(path))
    assert (code, out, err.count("\n")) == (2, "", 1) and err.startswith(f"psctl {name}: {path}{message}"), err


PARAMETERS = """
compression = "onebit"

[[parameters]]
match = "*.bias"
push_compression = "none"

[[parameters]]
match = "embedding"
lr_scale = {lr_scale}
"""


def test_file_sets_per_parameter_overrides(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    calls: list[RunOptions] = []
    monkeypatch.setattr(command, "run_cluster", lambda options: calls.append(options) or 0)  # type: ignore[func-returns-value,redundant-expr]
    path = tmp_path / "run.toml"
    path.write_text(PARAMETERS.format(lr_scale=2.0))
    assert psctl(capsys, "run", "--config", str(path), "train.py")[0] == 0
    config = RunConfig.check(dict(calls[0].config))
    assert config.options_of("l1.bias", Options()) == Options(push_compression="none")
    assert config.options_of("embedding", Options()) == Options(lr_scale=2.0)


def test_invalid_parameters_table_is_reported_with_location(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_text(PARAMETERS.format(lr_scale=-1.0))
    code, _, error = psctl(capsys, "run", "--config", str(path), "train.py")
    assert code == 2
    assert f"{path}:4: parameters.1.lr_scale: expected greater than or equal to 0, got -1.0" in error
