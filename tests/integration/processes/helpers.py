"""A harness for tests that run `psctl` as real processes.

Tests synchronize without sleeping: scripts announce events through one FIFO and block at gates, which are other FIFOs.
Process exits are awaited with pidfds.
"""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ps.control import control_pb2 as pb
from ps.control.grpc_channels import SERVICE, channel
from ps.transport.fabric import PROVIDER_ENV
from ps.transport.key import Key

CHECKOUT = Path(__file__).resolve().parents[3]
SCRIPTS = Path(__file__).resolve().parent / "scripts"
DEADLINE_S = 120.0  # per run; reached only by a hang
POLL_S = 0.2  # polling interval; each poll may open a connection to a busy controller
Arrays = dict[str, np.ndarray[Any, Any]]


def environment(**extra: str) -> dict[str, str]:
    """Return this process's environment without the PS_* variables of any outer cluster, plus `extra`."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("PS_") or name == PROVIDER_ENV}
    return {**clean, "PYTHONPATH": str(CHECKOUT), "TERM": "dumb", **extra}


class CommandResult(NamedTuple):
    """The exit code and output of a finished command."""

    code: int
    out: str
    err: str


class RunningCommand:
    """A running command whose output is written to files."""

    def __init__(self, argv: Sequence[object], folder: Path, env: dict[str, str] | None = None) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._out, self._err = folder / "out", folder / "err"
        with self._out.open("w") as out, self._err.open("w") as err:
            self.process = subprocess.Popen(
                [str(part) for part in argv],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                cwd=folder,
                env=environment() if env is None else env,
            )

    @property
    def pid(self) -> int:
        return self.process.pid

    def output(self) -> str:
        """Return everything that the command has printed so far."""
        return f"--- stdout\n{self._out.read_text()}--- stderr\n{self._err.read_text()}"

    def wait(self, deadline_s: float = DEADLINE_S) -> CommandResult:
        """Wait for the command and return its result. On timeout, fail the test with the command's output."""
        try:
            code = self.process.wait(deadline_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"Still running after {deadline_s:g} s:\n{self.output()}") from None
        return CommandResult(code, self._out.read_text(), self._err.read_text())

    def kill(self) -> None:
        """Kill the command and all of its descendants."""
        for pid in [*descendants(self.pid), self.pid] if self.process.poll() is None else []:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.wait()


class ProcessHarness:
    """The processes of one test, and the directory through which they exchange events, gates and results."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._running: list[RunningCommand] = []
        self._gates: dict[str, int] = {}
        os.mkfifo(folder / "events")
        self._event_fd = os.open(folder / "events", os.O_RDWR | os.O_NONBLOCK)  # O_RDWR prevents EOF between writers
        self._rest = b""
        self.events: list[str] = []  # in order of arrival

    # ---- processes --------------------------------------------------------------------------------------------------

    def start(self, name: str, argv: Sequence[object], env: dict[str, str] | None = None) -> RunningCommand:
        """Start a command in the subdirectory `name`."""
        running = RunningCommand(argv, self.folder / name, env)
        self._running.append(running)
        return running

    def psctl(self, script: str | Path, *args: object, **flags: object) -> RunningCommand:
        """Start `psctl run --FLAG VALUE ... SCRIPT FOLDER ARGS`. `script` is a name in `scripts/` or a path."""
        argv: list[object] = [sys.executable, "-m", "ps.cli.main", "run"]
        for flag, value in {"timeout_s": 20.0, **flags}.items():
            argv += [f"--{flag.replace('_', '-')}", str(value)]
        path = SCRIPTS / script if isinstance(script, str) else script
        return self.start("run", [*argv, path, self.folder, *args])

    def close(self) -> None:
        """Kill all processes and close the FIFOs."""
        for running in self._running:
            running.kill()
        for fd in (self._event_fd, *self._gates.values()):
            os.close(fd)

    # ---- events and gates -------------------------------------------------------------------------------------------

    def wait_for_event(self, prefix: str, running: RunningCommand, deadline_s: float = DEADLINE_S) -> list[str]:
        """Wait for an event that starts with `prefix` and return its remaining fields."""
        deadline = time.monotonic() + deadline_s
        with _pidfd(running.pid) as pidfd:
            while True:
                for event in self.events:
                    if f"{event} ".startswith(f"{prefix} "):
                        return event[len(prefix) :].split()
                ready, _, _ = select.select([self._event_fd, pidfd], [], [], max(0.0, deadline - time.monotonic()))
                if self._event_fd in ready:
                    *lines, self._rest = (self._rest + os.read(self._event_fd, 65536)).split(b"\n")
                    self.events += [line.decode() for line in lines]
                else:
                    description = "the process exited" if ready else f"timed out after {deadline_s:g} s"
                    raise AssertionError(
                        f"No event {prefix!r}: {description}. Received {self.events}\n{running.output()}"
                    )

    def create_gate(self, name: str) -> None:
        """Create a gate at which scripts can block. Call this before starting them."""
        os.mkfifo(self.folder / f"gate-{name}")
        self._gates[name] = os.open(self.folder / f"gate-{name}", os.O_RDWR | os.O_NONBLOCK)

    def open_gate(self, name: str, times: int = 1) -> None:
        """Let `times` processes pass a gate, now or when they reach it."""
        os.write(self._gates[name], b"." * times)

    def result(self, name: str) -> Arrays:
        """Load the arrays that a script stored with `save_result`."""
        with np.load(self.folder / f"{name}.npz") as stored:
            return {key: stored[key] for key in stored.files}


# ---- process inspection ----------------------------------------------------------------------------------------------


@contextmanager
def _pidfd(pid: int) -> Iterator[int]:
    fd = os.pidfd_open(pid)
    try:
        yield fd
    finally:
        os.close(fd)


def descendants(pid: int) -> list[int]:
    """Return the pids of all current descendants of a process."""
    pids: list[int] = []
    with suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            for child in map(int, (task / "children").read_text().split()):
                pids += [child, *descendants(child)]
    return pids


def is_server(pid: int) -> bool:
    """Return whether a process is a server started by `psctl run`."""
    with suppress(OSError):
        return b"ps.launch.server\0" in Path(f"/proc/{pid}/cmdline").read_bytes()
    return False


def wait_for_exit(pids: Sequence[int], deadline_s: float) -> list[int]:
    """Wait for processes, which need not be children, and return those still running at the deadline."""
    deadline = time.monotonic() + deadline_s
    survivors = []
    for pid in pids:
        with suppress(ProcessLookupError), _pidfd(pid) as fd:
            if not select.select([fd], [], [], max(0.0, deadline - time.monotonic()))[0]:
                survivors.append(pid)
    return survivors


def wait_until(description: str, condition: Callable[[], bool], deadline_s: float = 10.0) -> None:
    """Poll until `condition()` is true, or fail the test at the deadline."""
    deadline = time.monotonic() + deadline_s
    while not condition():
        assert time.monotonic() < deadline, f"Timed out after {deadline_s:g} s waiting until {description}"
        time.sleep(POLL_S)


def status(controller: str, key: Key | None = None) -> dict[str, Any]:
    """Fetch the cluster status from the controller at "host:port"."""
    with channel(controller, key) as connection:
        get_status = connection.unary_unary(f"/{SERVICE}/Status")
        reply: dict[str, Any] = json.loads(pb.StatusReply.FromString(get_status(b"", timeout=10.0)).json)
    return reply


def assert_bytes_equal(left: Arrays, right: Arrays) -> None:
    """Assert that two sets of arrays are bitwise identical."""
    assert left.keys() == right.keys()
    for name, value in left.items():
        assert value.dtype == right[name].dtype and value.tobytes() == right[name].tobytes(), name
