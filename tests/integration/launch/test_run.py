"""Tests for the output and exit code of `psctl run`, with real child processes and a fake controller."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.config import RunConfig
from ps.errors import ConfigError
from ps.launch.dashboard.state import DashboardState
from ps.launch.options import ProcessPlacement, RunOptions, ScheduledFault
from ps.launch.run import run_cluster
from tests.integration.launch.fake_controller import CHECKOUT, SERVER, WORKER_PRELUDE, FakeControl
from tests.unit.checkpoint.helpers import write_checkpoint

DEADLINE_S = 60.0


class Launcher:
    """A callable that runs a script under the launcher and captures its output and logs."""

    def __init__(self, folder: Path, capfd: pytest.CaptureFixture[str]) -> None:
        self.folder, self._capfd = folder, capfd
        self.control: FakeControl | None = None
        self.out = self.err = ""

    def __call__(self, script: str, workers: int = 1, servers: int = 1, **options: Any) -> int:
        (self.folder / "train.py").write_text(WORKER_PRELUDE + script)
        config = {"workers": workers, "servers": servers, "timeout_s": 1.0, **options.pop("config", {})}
        settings = {"log_dir": str(self.folder / "logs"), "server": SERVER, **options}
        server = settings.pop("server")

        def make_control(config: Any) -> FakeControl:
            self.control = FakeControl(config)
            return self.control

        run_options = RunOptions(script=str(self.folder / "train.py"), config=config, grace_s=2.0, **settings)
        code = run_cluster(run_options, make_control=make_control, server=server)
        self.out, self.err = self._capfd.readouterr()
        return code

    @property
    def logs(self) -> Path:
        (folder,) = (self.folder / "logs").iterdir()
        return folder

    @property
    def log_rows(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in (self.logs / "run.jsonl").read_text().splitlines()]


@pytest.fixture
def launch(tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Launcher:
    for variable in [name for name in os.environ if name.startswith("PS_")]:
        monkeypatch.delenv(variable)
    return Launcher(tmp_path, capfd)


def test_successful_run_sets_environment_and_writes_logs(launch: Launcher, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PS_OPTIMIZER", "adam")  # a run option: must be dropped
    monkeypatch.setenv("PS_DATA", "/data")  # not a run option: must be passed on
    monkeypatch.delenv("OMP_NUM_THREADS")
    script = """
names = sorted(name for name in os.environ if name.startswith("PS_") or name in ("RANK", "WORLD_SIZE"))
print(*names, sep=",")
print(os.environ["PS_SIZE"], os.environ["PS_LOCAL_RANK"], int(os.environ["OMP_NUM_THREADS"]) >= 1, sys.argv[1:])
send("clock", 3); send("log loss", 0.5); send("done")
"""
    assert launch(script, workers=2, servers=2, args=("--servers", "x")) == 0, launch.err
    names = "PS_CONTROLLER,PS_DATA,PS_FIGURES_S,PS_JOB,PS_LEAVES,PS_LOCAL_RANK,PS_LOCAL_SIZE,PS_RANK,PS_SIZE"
    for rank in (0, 1):
        assert f"[worker {rank}] {names}\n" in launch.out
        assert f"[worker {rank}] 2 {rank} True ['--servers', 'x']\n" in launch.out
        assert f"[server {rank}] shard {rank}\n" in launch.out
    assert "ps: PS_OPTIMIZER is ignored. Pass --optimizer to psctl run instead.\n" in launch.err
    assert "ps: ended after " in launch.err and launch.err.endswith(" s: all workers are done\n")
    first, *logged, last = launch.log_rows
    assert first["config"]["workers"] == 2 and first["args"] == ["--servers", "x"] and "ps" in first
    script_rows = [row for row in logged if not row["name"].startswith("ps/")]  # system metrics depend on timing
    assert {(row["rank"], row["clock"], row["name"], row["value"]) for row in script_rows} == {
        (0, 3, "loss", 0.5), (1, 3, "loss", 0.5),
    }  # fmt: skip
    assert (last["exit_code"], last["reason"], last["clocks"]) == (0, "all workers are done", [3, 3])
    assert sorted(path.name for path in launch.logs.iterdir()) == [
        "run.jsonl", "server-0.log", "server-1.log", "worker-0.log", "worker-1.log",
    ]  # fmt: skip


def test_first_failure_sets_exit_code_and_its_traceback_is_last(launch: Launcher) -> None:
    """The other workers fail as a consequence, before the first one has printed its traceback."""
    script = """
send("clock", 1)
if rank != 1:
    until_stopped()
    raise RuntimeError("StoppedError, because of worker 1")
try:
    1 / 0
except ZeroDivisionError as error:
    send("failed ZeroDivisionError")
    raise ValueError("root cause") from error
"""
    assert launch(script, workers=3) == 1
    tail = launch.err[launch.err.index("ps: failed after") :].splitlines()
    assert tail[0].endswith(" s: worker 1 failed at clock 1:")
    assert tail[1] == "[worker 1] exit code 1; last output:"
    assert tail[2] == "Traceback (most recent call last):" and "ZeroDivisionError: division by zero" in tail
    assert tail[-1] == "ValueError: root cause"
    assert launch.log_rows[-1]["exit_code"] == 1


def test_failed_worker_is_identified_regardless_of_message_text(
    launch: Launcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop = FakeControl._stop
    monkeypatch.setattr(FakeControl, "_stop", lambda self, _, *args: stop(self, "worker 0 is healthy", *args))
    script = 'if rank == 1:\n    send("failed"); sys.exit(7)\nsend("clock", 1); until_stopped()'
    assert launch(script, workers=2) == 7


@pytest.mark.parametrize(
    ("script", "code", "text"),
    [
        ("raise SystemExit(0)", 1, "exited without joining the cluster; the script must call ps.connect()"),
        ("import no_such_module", 1, "exit code 1 before it joined the cluster"),
        ("send('done'); raise SystemExit(9)", 9, "exit code 9 after its last clock"),
        ("send('clock 1'); os.kill(os.getpid(), 9)", 137, "worker 0 was lost (killed by SIGKILL without leaving"),
        ("send('clock 1'); os._exit(5)", 5, "worker 0 was lost (exit code 5 without leaving the cluster)"),
    ],
)
def test_unexpected_worker_exit_is_explained(launch: Launcher, script: str, code: int, text: str) -> None:
    assert launch(script) == code
    assert text in launch.err
    last = launch.err.splitlines()[-1]
    assert (last.startswith("[worker 0] ") and last.endswith("; no output")) or "no_such_module" in last


def test_dropped_worker_sets_exit_code_while_others_finish(launch: Launcher) -> None:
    script = """
send("clock", 1)
if rank == 0:
    os.kill(os.getpid(), 9)
while send("clock", 2) != "ok" or "lost" not in send("states?"):
    pass
send("done")
"""
    assert launch(script, workers=2) == 137
    assert "worker 0: killed by SIGKILL without leaving the cluster; the others continue without it" in launch.err
    assert launch.log_rows[-1]["clocks"] == [1, 2]


def test_preempted_worker_of_a_range_is_not_reported_as_crashed(launch: Launcher) -> None:
    script = """
send("clock", 1)
if rank == 1 and not os.path.exists(mark := os.path.join(sys.argv[1], "preempted")):
    open(mark, "w").close()
    os.kill(os.getpid(), 15)
send("done")
"""
    assert launch(script, workers="2:2", args=(str(launch.folder),)) == 0, launch.err
    assert "worker 1: stopped by SIGTERM; restart 1 of 3" in launch.err


def test_worker_restarts_with_same_rank(launch: Launcher) -> None:
    script = """
import pathlib
life = pathlib.Path(sys.argv[1]) / f"lives-{rank}"
with life.open("a") as file:
    file.write("x")
lives = len(life.read_text())
send("clock", lives)
if rank == 1 and lives < 3:
    os.kill(os.getpid(), 9)
send("done")
"""
    assert launch(script, workers=2, max_restarts=2, args=(str(launch.folder),)) == 0, launch.err
    assert "worker 1: killed by SIGKILL without leaving the cluster; restart 2 of 2" in launch.err
    assert launch.log_rows[0]["config"]["on_worker_loss"] == "wait"
    assert launch.log_rows[-1]["clocks"] == [1, 3] and launch.log_rows[-1]["restarts"] == {"1": 2}


def test_worker_range_starts_its_maximum_and_restarts_while_a_worker_progresses(launch: Launcher) -> None:
    script = """
import pathlib, time
life = pathlib.Path(sys.argv[1]) / f"lives-{rank}"
with life.open("a") as file:
    file.write("x")
send("clock", len(life.read_text()))
if rank == 1 and len(life.read_text()) < 6:
    os.kill(os.getpid(), 9)
while rank == 0 and send("states?").split()[1:] != ["done"]:
    time.sleep(0.05)
send("done")
"""
    assert launch(script, config={"workers": "1:2"}, args=(str(launch.folder),)) == 0, launch.err
    assert launch.err.count("restart 1 of 3") == 5
    assert launch.log_rows[-1]["clocks"] == [1, 6] and launch.log_rows[0]["config"]["on_worker_loss"] == "drop"


def test_worker_range_fails_when_a_needed_worker_makes_no_progress(launch: Launcher) -> None:
    script = 'send("clock", 0)\nif rank:\n    os.kill(os.getpid(), 9)\nsignal.pause()'
    assert launch(script, config={"workers": "2:2"}) == 137
    assert "restart 3 of 3" in launch.err and "it has no restarts left" in launch.err


def test_run_fails_when_restarts_are_exhausted(launch: Launcher) -> None:
    script = 'print("life"); send("clock", 1); os.kill(os.getpid(), 9)'
    assert launch(script, workers=2, max_restarts=1) == 137
    lives = [launch.out.count(f"[worker {rank}] life") for rank in (0, 1)]
    assert max(lives) == 2, f"{lives}: the run must end when the first worker exhausts its restarts"
    assert "restart 1 of 1" in launch.err
    assert launch.control is not None and any(call.startswith("lost ") for call in launch.control.calls)


def test_server_crash_is_reported_with_its_output(launch: Launcher) -> None:
    server = (sys.executable, "-c", "import os, signal; print('bad sector', flush=True); os.kill(os.getpid(), 9)")
    assert launch('send("clock", 1); until_stopped()', server=server) == 137
    assert "s: server 0 was lost (killed by SIGKILL) with the only copy of its slices\n" in launch.err
    assert launch.err.endswith("[server 0] killed by SIGKILL; last output:\nbad sector\n")


@pytest.mark.parametrize("writes_checkpoint", [True, False])
def test_server_crash_restarts_run_from_newest_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, writes_checkpoint: bool
) -> None:
    """A run that has written no checkpoint restarts from the one it resumed from. The dashboard shows the restart."""
    event = Mock()
    monkeypatch.setattr(DashboardState, "add_event", event)
    series, resumed_from = CheckpointSeries(CheckpointStore(str(tmp_path / "checkpoints"))), []
    for clock in (5, 9):
        write_checkpoint(series, {"w": np.zeros(3)}, clock=clock)

    class CheckpointingControl(FakeControl):
        def __init__(self, config: RunConfig) -> None:
            super().__init__(config)
            resumed_from.append(config.resume)

        def status(self) -> dict[str, Any]:
            latest = {"number": 2, "clock": 9, "bytes": 24, "seconds": 0.1} if writes_checkpoint else None
            return super().status() | {"checkpoint": latest, "checkpoint_error": ""}

    (tmp_path / "train.py").write_text(WORKER_PRELUDE + 'send("clock", 1); until_stopped()')
    crashing_server = (sys.executable, "-c", "import os; os.kill(os.getpid(), 9)")
    config = {"workers": 1, "timeout_s": 1.0, "checkpoint_dir": str(tmp_path / "checkpoints"), "resume": "1"}
    extra_options = {"log_dir": str(tmp_path), "grace_s": 2.0, "http": "127.0.0.1:0"}
    run_options = RunOptions(str(tmp_path / "train.py"), config=config, max_restarts=1, **extra_options)
    assert run_cluster(run_options, make_control=CheckpointingControl, server=crashing_server) == 137
    event.assert_any_call("Restarting all processes from the last checkpoint (restart 1 of 1).")
    assert resumed_from == ["1", "2" if writes_checkpoint else "1"]


def test_server_exit_is_reported_when_controller_notices_loss_first(launch: Launcher) -> None:
    ready = launch.folder / "ready"
    crashing_server = "import os, pathlib, signal; signal.signal(signal.SIGTERM, lambda *_: os.kill(os.getpid(), 9)); "
    crashing_server += f"pathlib.Path({str(ready)!r}).touch(); signal.pause()"
    script = """
import pathlib, time
while not pathlib.Path(sys.argv[1]).exists():
    time.sleep(0.01)
send("server", 0)
until_stopped()
"""
    assert launch(script, args=(str(ready),), server=(sys.executable, "-c", crashing_server)) == 137
    assert "s: server 0 was lost (its connection ended) with the only copy of its slices\n" in launch.err
    assert launch.err.endswith("[server 0] killed by SIGKILL; no output\n")


def test_run_restarts_when_controller_notices_server_loss_first(launch: Launcher) -> None:
    folder = str(launch.folder / "checkpoints")
    write_checkpoint(CheckpointSeries(CheckpointStore(folder)), {"w": np.zeros(3)}, clock=5)
    config = {"checkpoint_dir": folder, "resume": "1"}
    assert launch('send("server", 0); until_stopped()', config=config, max_restarts=1) == 1
    assert "Restarting all processes from the last checkpoint (restart 1 of 1)." in launch.err


def test_run_restarts_from_the_beginning_before_its_first_checkpoint(launch: Launcher) -> None:
    config = {"checkpoint_dir": str(launch.folder / "checkpoints")}
    assert launch('send("server", 0); until_stopped()', config=config, max_restarts=1) == 1
    assert "Restarting all processes from the beginning (restart 1 of 1)." in launch.err


def test_late_eviction_of_a_server_spares_its_replacement(launch: Launcher, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first server 0 crashes. The controller gives up on it only once its replacement runs."""
    first, second, reported = (launch.folder / name for name in ("first", "second", "reported"))
    server = f"""
import os, pathlib, signal
if os.environ["PS_PROCESS"].startswith("server 0"):
    if not os.path.exists({str(first)!r}):
        pathlib.Path({str(first)!r}).write_text(os.environ["PS_PROCESS"])
        os.kill(os.getpid(), 9)
    pathlib.Path({str(second)!r}).touch()
signal.pause()
"""
    status, polls = FakeControl.status, []

    def evicting_status(control: FakeControl) -> dict[str, Any]:
        polls.extend([first.read_text()] if second.exists() else [])
        if len(polls) > 5:
            reported.touch()
        return status(control) | {"given_up_names": polls[:1]}

    monkeypatch.setattr(FakeControl, "status", evicting_status)
    script = 'import time\nwhile not os.path.exists(sys.argv[1]): time.sleep(0.05)\nsend("done")'
    assert launch(script, args=(str(reported),), config={"replicas": 2}, server=(sys.executable, "-c", server)) == 0
    assert launch.err.count("Starting a replacement.") == 1


def test_stop_when(launch: Launcher) -> None:
    script = 'send("clock 1"); send("log val_acc", 0.5 if rank else 0.98); until_stopped(); send("done")'
    assert launch(script, workers=2, stop_when="val_acc>=0.97") == 0, launch.err
    assert launch.err.endswith("s: --stop-when val_acc>=0.97: worker 0 logged 0.98\n")


def test_quiet_suppresses_stop_rule_message(launch: Launcher) -> None:
    script = 'send("clock 1"); send("log val_acc", 0.98); until_stopped(); send("done")'
    assert (launch(script, stop_when="val_acc>=0.97", quiet=True), launch.err) == (0, "")


def test_stop_rule_with_unlogged_metric_warns(launch: Launcher) -> None:
    script = 'send("clock", 1); send("log accuracy", 0.98); send("done")'
    assert launch(script, stop_when="acuracy>=0.97", patience="accuracy:9") == 0
    assert "ps: --stop-when: No worker logged the metric acuracy. Did you mean accuracy?\n" in launch.err
    assert "--patience" not in launch.err


def test_dropped_log_calls_are_reported(launch: Launcher, monkeypatch: pytest.MonkeyPatch) -> None:
    status = FakeControl.status
    monkeypatch.setattr(FakeControl, "status", lambda self: {**status(self), "dropped_logs": 7, "rejected": 0})
    assert launch('send("done")') == 0
    assert "ps: 7 client.log calls were dropped" in launch.err and "messages to" not in launch.err


def test_stop_when_sees_values_logged_between_polls(launch: Launcher) -> None:
    script = """
for value in (0.5, 0.98, 0.98, 0.1):
    send("log val_acc", value)
until_stopped(); send("done")
"""
    assert launch(script, stop_when="val_acc>=0.97") == 0, launch.err
    assert launch.err.endswith("s: --stop-when val_acc>=0.97: worker 0 logged 0.98\n")
    assert [row["value"] for row in launch.log_rows[1:-1]] == [0.5, 0.98, 0.98, 0.1]


def test_worker_that_ignores_stop_is_terminated(launch: Launcher) -> None:
    script = 'send("clock", 5)\nsignal.pause()'
    assert launch(script, stop_after="5clocks") == 0, launch.err
    assert "worker 0: Still running 1 s after the job ended; terminating. The training loop should check" in launch.err


def test_evaluator_has_no_rank_and_its_cpu_time_is_reported(launch: Launcher) -> None:
    (launch.folder / "evaluate.py").write_text(
        "import os, signal\nassert 'PS_RANK' not in os.environ and os.environ['PS_ROLE'] == 'reader'\n"
        "print('here', flush=True)\nsignal.pause()\n"
    )
    assert launch('send("done")', evaluator=str(launch.folder / "evaluate.py")) == 0, launch.err
    assert "The evaluator is still running 1 s after the job ended; terminating.\n" in launch.err
    assert launch.control is not None and launch.control.released
    assert "ps: The evaluator used 0." in launch.err and launch.log_rows[-1]["processes"]["evaluator"]["cpu_s"] >= 0


def test_evaluator_failure_is_reported_without_stopping_training(launch: Launcher) -> None:
    (launch.folder / "evaluate.py").write_text("raise KeyError('evaluator')")
    script = f"""
import pathlib
logs = pathlib.Path({str(launch.folder)!r}) / "logs"
while not any("KeyError" in log.read_text() for log in logs.glob("*/evaluator.log")):
    pass
send("done")
"""
    assert launch(script, evaluator=str(launch.folder / "evaluate.py")) == 1
    assert "The evaluator failed (exit code 1). The run continues without it" in launch.err
    assert launch.err.endswith("KeyError: 'evaluator'\n")


def test_run_continues_without_log_directory(launch: Launcher) -> None:
    assert launch('print("hello"); send("done")', log_dir="/proc/nowhere") == 0
    assert (
        launch.err.count("Log files are disabled. Cannot create /proc/nowhere/") == 1
        and "[worker 0] hello" in launch.out
    )


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"config": {"servers": "0"}}, "--servers: expected greater than or equal to 1, got '0'"),
        ({"config": {"consistency": "bsb"}}, "--consistency: expected one of "),
        ({"evaluator": "eval.py"}, "--evaluator: expected a Python file, got 'eval.py', which does not exist"),
        ({"save": "/no/such/folder/model"}, "--save: expected a file in a folder that exists and is writable"),
        ({"save": "/tmp"}, "--save: expected a file to write, got the folder '/tmp'"),
        ({"record": "/tmp"}, "--record: '/tmp' already exists. Choose a new directory."),
        ({"stop_after": "5"}, "--stop-after: expected 10epochs, 5000clocks or 600s, got '5'"),
        ({"max_restarts": -1}, "--max-restarts: expected a number >= 0, got -1"),
        ({"config": {"workers": 10_000}}, "--workers: expected at most "),
        ({"config": {"workers": 10**6, "timeout_s": 1e9}}, "--workers: expected at most "),  # memory
    ],
)
def test_invalid_option_is_one_line_error(launch: Launcher, options: dict[str, Any], text: str) -> None:
    assert launch("", **options) == 2
    assert launch.err.startswith(f"psctl run: {text}") and launch.err.count("\n") == 1
    assert launch.control is None


SAVE_SCRIPT = """
import os, signal, sys
from pathlib import Path
path = Path(sys.argv[1])
partial = path.with_name(f".{path.name}.{os.getpid()}.part")
partial.write_bytes(b"values")
for number in sys.argv[2:]:
    os.kill(os.getppid(), int(number))
if len(sys.argv) > 3:
    signal.pause()
partial.rename(path)
"""


@pytest.mark.parametrize("numbers", [[signal.SIGINT], [signal.SIGINT, signal.SIGTERM]])
def test_save_survives_first_signal_and_second_leaves_no_file(
    launch: Launcher, monkeypatch: pytest.MonkeyPatch, numbers: list[int]
) -> None:
    """The signals arrive after training, while the file is partly written."""
    target = launch.folder / "model.safetensors"
    command = [sys.executable, "-S", "-c", SAVE_SCRIPT, str(target), *(str(int(number)) for number in numbers)]
    monkeypatch.setattr("ps.launch.job.lifecycle.save_command", lambda _: command)
    assert launch('send("clock", 1); send("done")', save=str(target)) == 128 + numbers[0]
    saved = len(numbers) == 1
    assert [path.name for path in launch.folder.iterdir() if "model" in path.name] == [target.name] * saved
    message = f"parameters saved to {target}" if saved else f"nothing was saved to {target}"
    assert launch.err.endswith(f" s: interrupted; {message}\n"), launch.err


def test_interrupt_during_startup_stops_launching_workers(launch: Launcher) -> None:
    started: list[str] = []

    def place(name: str) -> ProcessPlacement:
        started.append(name)
        if name == "worker 1":
            os.kill(os.getpid(), signal.SIGINT)
        return ProcessPlacement()

    assert launch("signal.pause()", workers=9, place=place) == 130
    assert launch.log_rows[-1]["interrupted"]
    assert started == ["controller", "server 0", "worker 0", "worker 1"]


def test_module_with_relative_imports_runs_with_dash_m(
    launch: Launcher, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    package = launch.folder / "project"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "settings.py").write_text("LOSS = 0.5\n")
    (package / "train.py").write_text(
        f'from .settings import LOSS\n{WORKER_PRELUDE}\nsend("log loss", LOSS); send("done")'
    )
    monkeypatch.chdir(launch.folder)
    config = {"workers": 2, "timeout_s": 1.0}
    run_options = RunOptions("project.train", ("--x",), config, module=True, stop_when="loss<=0.5", log_dir="logs")
    assert run_cluster(run_options, make_control=FakeControl, server=SERVER) == 0
    assert {row["value"] for row in launch.log_rows if row.get("name") == "loss"} == {0.5}
    assert run_cluster(
        replace(run_options, script="project/train.py", module=False), make_control=FakeControl, server=SERVER
    )
    assert (
        "ps: The script uses relative imports. Run it as a module: psctl run ... -m project.train\n"
        in capfd.readouterr().err
    )
    for name in ("project", "project.none", "none.train", "project/train.py"):
        with pytest.raises(ConfigError, match="SCRIPT: expected a module that python -m can run from here, got"):
            replace(run_options, script=name).check()


def test_nested_launch_from_worker_is_rejected(launch: Launcher, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PS_JOB", "00" * 16)
    monkeypatch.setenv("PS_RANK", "3")
    assert launch('send("done")') == 2 and launch.control is None
    assert "Cannot start a cluster from inside a worker (PS_RANK=3)" in launch.err


def test_failed_run_reports_that_nothing_was_saved(launch: Launcher) -> None:
    target = launch.folder / "model.safetensors"
    assert launch('send("clock", 1); os.kill(os.getpid(), 9)', save=str(target)) == 137
    assert f"; nothing was saved to {target}\n" in launch.err


LAUNCHER_SCRIPT = """
import sys
from ps.launch.options import RunOptions
from ps.launch.run import run_cluster
from tests.integration.launch.fake_controller import FakeControl, SERVER
options = RunOptions(script=sys.argv[1], config={"workers": 2}, log_dir=sys.argv[2], grace_s=float(sys.argv[3]))
sys.exit(run_cluster(options, make_control=FakeControl, server=SERVER))
"""


@pytest.mark.parametrize("times", [1, 2])
def test_interrupt_stops_all_processes(tmp_path: Path, times: int) -> None:
    """The first signal allows the grace period. A second signal kills the processes immediately."""
    ignores = "signal.signal(15, signal.SIG_IGN)" if times == 2 else ""
    (tmp_path / "train.py").write_text(
        f"{WORKER_PRELUDE}\n{ignores}\nsend('clock', 1); print(os.getpid())\nsignal.pause()"
    )
    command = [sys.executable, "-c", LAUNCHER_SCRIPT, str(tmp_path / "train.py"), str(tmp_path), "60"]
    env = {**os.environ, "PYTHONPATH": str(CHECKOUT)}
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=CHECKOUT, env=env
    ) as process:
        assert process.stdout is not None and process.stderr is not None
        started = [next(line for line in process.stdout if line.startswith("[worker")) for _ in range(2)]
        process.send_signal(signal.SIGINT)
        if times == 2:
            next(line for line in process.stderr if "Interrupted. Stopping all processes" in line)
            process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 130
        assert "ps: ended after " in process.stderr.read()
    for line in started:
        with pytest.raises(ProcessLookupError):
            os.kill(int(line.split()[-1]), 0)


def test_run_fails_if_it_ends_before_all_faults_are_injected(launch: Launcher, tmp_path: Path) -> None:
    happened = tmp_path / "happened"
    faults = (
        ScheduledFault(5, "cut at clock 5", lambda _: happened.touch()),
        ScheduledFault(500, "kill at clock 500", lambda _: pytest.fail("too late")),
    )
    script = 'send("clock", 60)\nwhile not os.path.exists(sys.argv[1]): send("states?")\nsend("done")\n'
    assert launch(script, args=(str(happened),), faults=faults, quiet=True) == 1
    message = "faults: 1 of 2 not injected: kill at clock 500. The run ended at clock 60: "
    assert launch.log_rows[-1]["reason"] == message + "all workers are done"
    assert message in launch.err


def test_ignored_variable_does_not_change_run_name(launch: Launcher, monkeypatch: pytest.MonkeyPatch) -> None:
    sink = Mock()
    monkeypatch.setenv("PS_SEED", "1")
    monkeypatch.setattr(RunOptions, "make_sinks", lambda _: {"mock": sink})
    assert launch('send("done")') == 0, launch.err
    [started] = sink.start.call_args.args
    assert started.name == started.folder.name
