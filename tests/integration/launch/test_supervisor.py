"""Tests for the supervisor with real children: output, logs, exit codes, process groups and orphans."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from ps.launch.process.supervisor import ProcessExit, Supervisor
from tests.integration.launch.fake_controller import CHECKOUT

DEADLINE_S = 60.0


def python(code: str) -> list[str]:
    return [sys.executable, "-S", "-c", code]


def wait_for_exits(supervisor: Supervisor, count: int = 1) -> list[ProcessExit]:
    """Wait for the next `count` exits and return them."""
    exits: list[ProcessExit] = []
    deadline = time.monotonic() + DEADLINE_S
    while len(exits) < count:
        remaining_s = deadline - time.monotonic()
        assert remaining_s > 0, f"still running: {list(supervisor.running)}"
        exits += supervisor.wait(remaining_s)
    return exits


class OutputRecorder:
    """A recorder of the supervisor's output lines and warnings."""

    def __init__(self) -> None:
        self.lines: list[tuple[str, str]] = []
        self.notes: list[str] = []

    def show(self, name: str, line: str) -> None:
        self.lines.append((name, line))

    def lines_from(self, name: str) -> list[str]:
        return [line for child, line in self.lines if child == name]


def wait_for_pid(pid: int) -> bool:
    """Return whether a process, which need not be a child, exits before the deadline."""
    try:
        pidfd = os.pidfd_open(pid)
    except ProcessLookupError:
        return True
    try:
        return bool(select.select([pidfd], [], [], DEADLINE_S)[0])
    finally:
        os.close(pidfd)


def wait_for_output(output: OutputRecorder, supervisor: Supervisor, name: str) -> None:
    """Wait for a child's first line of output."""
    deadline = time.monotonic() + DEADLINE_S
    while not output.lines_from(name):
        assert time.monotonic() < deadline and supervisor.wait(0.01) == []


def test_output_is_labeled_by_child_and_logged_verbatim(tmp_path: Path) -> None:
    output = OutputRecorder()
    code = (
        "import sys; sys.stdout.write('one\\r\\ntwo \\xe9'); sys.stdout.flush(); sys.stderr.write(' 1%\\r 99%\\nend')"
    )
    with Supervisor(output.show, output.notes.append, tmp_path / "deep" / "logs") as supervisor:
        supervisor.start("worker 2", python(code), {**os.environ, "PYTHONIOENCODING": "utf8"})
        supervisor.start("server 0", python("print('three')"), os.environ)
        exits = {exit.name: exit for exit in wait_for_exits(supervisor, 2)}
    assert output.lines_from("worker 2") == ["one", " 99%", "end"]  # text before a carriage return is overwritten
    assert output.lines_from("server 0") == ["three"]
    assert exits["worker 2"].tail == output.lines_from("worker 2") and exits["worker 2"].code == 0
    assert (tmp_path / "deep/logs/worker-2.log").read_bytes() == "one\r\ntwo é 1%\r 99%\nend".encode()
    assert (tmp_path / "deep/logs/server-0.log").read_bytes() == b"three\n"
    assert output.notes == []


def test_exit_codes_and_descriptions(tmp_path: Path) -> None:
    output = OutputRecorder()
    with Supervisor(output.show, output.notes.append, None) as supervisor:
        supervisor.start("a", python("raise SystemExit(7)"), os.environ)
        supervisor.start("b", python("import os; os.kill(os.getpid(), 9)"), os.environ)
        supervisor.start("c", ["/no/such/program"], os.environ)
        exits = {exit.name: exit for exit in wait_for_exits(supervisor, 3)}
    assert (exits["a"].description, exits["a"].shell_code, exits["a"].requested) == ("exit code 7", 7, False)
    assert (exits["b"].description, exits["b"].shell_code) == ("killed by SIGKILL", 137)
    assert exits["c"].code == 127 and "cannot start /no/such/program: " in exits["c"].tail[0]
    assert exits["a"].cpu_s > 0


def test_child_has_own_process_group_and_inherits_no_descriptors() -> None:
    output = OutputRecorder()
    code = "import os; print(os.getpgid(0) == os.getpid(), sorted(os.listdir('/proc/self/fd')))"
    with Supervisor(output.show, output.notes.append, None) as supervisor:
        supervisor.start("a", python("print(0)"), os.environ)
        supervisor.start("b", python(code), os.environ)
        wait_for_exits(supervisor, 2)
    assert output.lines_from("b") == ["True ['0', '1', '2', '3']"]  # 3 is the listing itself


def test_long_line_is_split_without_blocking_child() -> None:
    output = OutputRecorder()
    with Supervisor(output.show, output.notes.append, None) as supervisor:
        supervisor.start("a", python("print('x' * 1_000_000)"), os.environ)
        wait_for_exits(supervisor)
    assert sum(map(len, output.lines_from("a"))) == 1_000_000 and len(output.lines_from("a")) <= 20


def test_sigterm_then_sigkill_after_the_grace_time() -> None:
    output = OutputRecorder()
    stubborn = "import os, signal; signal.signal(15, signal.SIG_IGN); print(os.getpid(), flush=True); signal.pause()"
    with Supervisor(output.show, output.notes.append, None, grace_s=0.2) as supervisor:
        supervisor.start("cooperative", python("import signal; print(0, flush=True); signal.pause()"), os.environ)
        supervisor.start("stubborn", python(stubborn), os.environ)
        for name in ("cooperative", "stubborn"):
            wait_for_output(output, supervisor, name)
        supervisor.terminate()
        exits = {exit.name: exit for exit in wait_for_exits(supervisor, 2)}
    assert exits["cooperative"].description == "killed by SIGTERM" and exits["cooperative"].requested
    assert exits["stubborn"].description == "killed by SIGKILL"


def test_terminate_resumes_stopped_child() -> None:
    output = OutputRecorder()
    with Supervisor(output.show, output.notes.append, None, grace_s=DEADLINE_S) as supervisor:
        pid = supervisor.start("a", python("import signal; print(0, flush=True); signal.pause()"), os.environ)
        wait_for_output(output, supervisor, "a")
        os.kill(pid, signal.SIGSTOP)
        os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOWAIT)
        supervisor.terminate()
        assert wait_for_exits(supervisor)[0].description == "killed by SIGTERM"


def test_grandchildren_are_killed_with_their_group() -> None:
    """The exit is reported even though the grandchild holds the output pipe open."""
    output = OutputRecorder()
    code = (
        "import subprocess, sys;"
        "print(subprocess.Popen([sys.executable, '-S', '-c', 'import signal; signal.pause()']).pid, flush=True)"
    )
    with Supervisor(output.show, output.notes.append, None) as supervisor:
        supervisor.start("a", python(code), os.environ)
        (exit,) = wait_for_exits(supervisor)
        assert exit.code == 0 and wait_for_pid(int(exit.tail[0]))


@pytest.mark.parametrize("guard_too", [False, True], ids=["", "guard killed before"])
def test_killed_supervisor_leaves_no_orphans(guard_too: bool) -> None:
    """Without the guard, the parent-death signal still kills children, but not grandchildren."""
    child = (
        "import os, signal, subprocess, sys; signal.signal(15, signal.SIG_IGN);"
        "grandchild = subprocess.Popen([sys.executable, '-S', '-c', 'import signal; signal.pause()']);"
        "print(os.getpid(), grandchild.pid, flush=True); signal.pause()"
    )
    script = (
        "import os, sys\nfrom ps.launch.process.supervisor import Supervisor\n"
        "supervisor = Supervisor(lambda name, line: print(supervisor._guard.pid, line, flush=True), print, None)\n"
        f"supervisor.start('worker 0', {python(child)!r}, os.environ)\nsupervisor.wait(60)\n"
    )
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, cwd=CHECKOUT) as process:
        assert process.stdout is not None
        guard, pid, grandchild = map(int, process.stdout.readline().split())
        if guard_too:
            os.kill(guard, signal.SIGKILL)
        process.kill()
    assert wait_for_pid(pid)
    if guard_too:
        os.kill(grandchild, signal.SIGKILL)
    assert wait_for_pid(grandchild) and wait_for_pid(guard)


def test_signal_interrupts_wait_and_handlers_are_restored() -> None:
    before = signal.getsignal(signal.SIGTERM)
    output = OutputRecorder()
    with Supervisor(output.show, output.notes.append, None) as supervisor:
        code = "import os, signal; os.kill(os.getppid(), 15); signal.pause()"
        supervisor.start("a", python(code), os.environ)
        started = time.monotonic()
        assert supervisor.wait(DEADLINE_S) == [] and time.monotonic() - started < DEADLINE_S
        assert supervisor.signals == [signal.SIGTERM]
    assert signal.getsignal(signal.SIGTERM) is before


def test_sighup_stays_ignored_under_nohup() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        output = OutputRecorder()
        with Supervisor(output.show, output.notes.append, None) as supervisor:
            code = "import os; os.kill(os.getppid(), 1); os.kill(os.getppid(), 15)"
            supervisor.start("a", python(code), os.environ)
            wait_for_exits(supervisor)
            assert supervisor.signals == [signal.SIGTERM]
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)
