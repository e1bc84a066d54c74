"""Supervision of child processes: one process group each, event-driven exit detection and no orphans.

All calls must come from one thread that outlives the children, normally the main thread. The kernel sends the
parent-death signal when the thread that started a child exits.
"""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

from ps.launch.process import orphans as guard
from ps.launch.process.exit_fd import exit_fd
from ps.launch.process.output import ChildOutput, LogFile, OutputReader

GRACE_S = 5.0  # delay between SIGTERM and SIGKILL
CLOSE_S = 10.0  # maximum wait after SIGKILL; only a process stuck in the kernel takes longer
DRAIN_S = 1.0  # maximum wait for an exited child's output; a process that left its group may hold the pipe open
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)  # signals that stop the run

_GUARD = (sys.executable, "-I", "-S", guard.__file__)


@dataclass(frozen=True)
class ProcessExit:
    """The exit status, resource usage and last output of a child process."""

    name: str
    code: int  # negative: killed by that signal
    requested: bool  # whether the supervisor requested the exit
    cpu_s: float  # user + system time, including reaped descendants
    tail: list[str]  # last lines of output
    peak_mb: float = 0.0  # peak resident memory in 10^6 bytes; 0 if unknown

    @property
    def description(self) -> str:
        """A description such as `exit code 1` or `killed by SIGKILL`."""
        if self.code >= 0:
            return f"exit code {self.code}"
        try:
            return f"killed by {signal.Signals(-self.code).name}"
        except ValueError:  # a real-time signal
            return f"killed by signal {-self.code}"

    @property
    def shell_code(self) -> int:
        """The exit code in shell convention: 128 + signal for a killed process."""
        return self.code if self.code >= 0 else 128 - self.code


@dataclass(eq=False)
class Child:
    """A running child process."""

    name: str
    process: subprocess.Popen[bytes]
    exit_fd: int  # descriptor that becomes readable on exit
    stream: ChildOutput
    exit_requested: bool = False
    kill_at: float = float("inf")

    def signal(self, number: int) -> None:
        """Signal the child's process group. The group id is valid because its leader has not been reaped."""
        with suppress(ProcessLookupError, PermissionError):  # PermissionError: the child changed its user id
            os.killpg(self.process.pid, number)


class Supervisor:
    """A context manager that starts, reaps and terminates child processes, and kills any that remain on exit."""

    def __init__(
        self,
        show: Callable[[str, str], None],
        warn: Callable[[str], None],
        log_dir: Path | None,
        grace_s: float = GRACE_S,
        drain_s: float = DRAIN_S,
    ) -> None:
        """Start the output reader and the orphan guard, and install signal handlers.

        Args:
            show: Called in the reader thread with the child's name and each line of its output.
            warn: Called with warnings, such as log file errors, possibly in the reader thread.
            log_dir: Directory for per-child log files, or None to write none.
            grace_s: Delay between SIGTERM and SIGKILL.
            drain_s: Maximum wait for the remaining output of an exited child.
        """
        self.signals: list[int] = []  # caught so far
        self.exits: list[ProcessExit] = []  # in order of exit
        self._warn, self._log_dir, self._grace_s, self._drain_s = warn, log_dir, grace_s, drain_s
        self._children: dict[str, Child] = {}
        self._output = OutputReader(show)
        self._selector = selectors.DefaultSelector()
        self._previous_handlers: dict[int, Callable[[int, FrameType | None], object] | int | None] = {}
        self._wake_r = self._wake_w = self._previous_wakeup_fd = -1
        self._guard = subprocess.Popen(
            [*_GUARD, "watch"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True
        )
        self._install_handlers()

    @property
    def running(self) -> Collection[str]:
        """The names of the children that have not been reaped yet."""
        return self._children.keys()

    def start(self, name: str, argv: Sequence[str], env: Mapping[str, str]) -> int:
        """Start a child in its own process group and return its pid.

        If `argv[0]` cannot be executed, the child exits with code 127.

        Raises:
            OSError: The process could not be created.
        """
        assert name not in self._children, f"{name} is already running"
        read, write = os.pipe()
        try:
            process = subprocess.Popen(
                [*_GUARD, "start", str(os.getpid()), *argv],
                stdin=subprocess.DEVNULL,
                stdout=write,
                stderr=write,  # a shared pipe preserves the order of writes
                env={**env, "PYTHONIOENCODING": "utf-8"},  # the reader decodes UTF-8 regardless of the locale
                process_group=0,
            )
        except OSError:
            os.close(read)
            raise
        finally:
            os.close(write)
        self._notify_guard(f"+{process.pid}\n")
        log = None if self._log_dir is None else LogFile(self._log_dir / f"{name.replace(' ', '-')}.log", self._warn)
        child = Child(name, process, exit_fd(process.pid), self._output.add(name, read, log))
        self._children[name] = child
        self._selector.register(child.exit_fd, selectors.EVENT_READ, child)
        return process.pid

    def wait(self, timeout: float) -> list[ProcessExit]:
        """Wait until a child exits and return the new exits. Return an empty list on timeout or a caught signal."""
        deadline = time.monotonic() + timeout
        while True:
            now = time.monotonic()
            for child in self._children.values():
                if now >= child.kill_at:
                    child.kill_at = float("inf")
                    child.signal(signal.SIGKILL)
            next_kill = min((child.kill_at for child in self._children.values()), default=float("inf"))
            ready = self._selector.select(max(0.0, min(deadline, next_kill) - now))
            ended = [key.data for key, _ in ready if key.data is not None]
            if len(ended) < len(ready):
                with suppress(BlockingIOError):
                    os.read(self._wake_r, 4096)
            if ready or time.monotonic() >= deadline:
                return [self._reap(child) for child in ended]

    def terminate(self, names: Collection[str] | None = None) -> None:
        """Send SIGTERM to the named children (default: all). `wait` sends SIGKILL after the grace period."""
        for child in self._select_children(names):
            if not child.exit_requested:
                child.exit_requested, child.kill_at = True, time.monotonic() + self._grace_s
                child.signal(signal.SIGTERM)
                child.signal(signal.SIGCONT)  # a stopped process cannot handle SIGTERM

    def kill(self, names: Collection[str] | None = None) -> None:
        """Send SIGKILL to the named children (default: all)."""
        for child in self._select_children(names):
            child.exit_requested = True
            child.signal(signal.SIGKILL)

    def signal(self, name: str, number: int) -> None:
        """Signal a running child's process group without marking its exit as requested."""
        if name in self._children:
            self._children[name].signal(number)

    def close(self) -> None:
        """Kill and reap the remaining children and restore the signal handlers."""
        self.kill()
        deadline = time.monotonic() + CLOSE_S
        while self._children and (remaining_s := deadline - time.monotonic()) > 0:
            self.wait(remaining_s)
        if self._children:
            self._warn(f"{', '.join(self._children)}: Still running {CLOSE_S:g} s after SIGKILL; giving up.")
        self._output.close()
        assert self._guard.stdin is not None
        with suppress(OSError):
            self._guard.stdin.close()
        self._guard.wait()
        self._selector.close()
        self._restore_handlers()

    def __enter__(self) -> Supervisor:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _select_children(self, names: Collection[str] | None) -> list[Child]:
        return [child for name, child in self._children.items() if names is None or name in names]

    def _reap(self, child: Child) -> ProcessExit:
        """Kill the rest of an exited child's process group, then reap it. This order prevents reuse of the group id."""
        child.signal(signal.SIGKILL)
        self._notify_guard(f"-{child.process.pid}\n")
        _, status, usage = os.wait4(child.process.pid, 0)
        code = os.waitstatus_to_exitcode(status)
        child.process.returncode = code  # prevents Popen's ResourceWarning
        self._selector.unregister(child.exit_fd)
        os.close(child.exit_fd)
        del self._children[child.name]
        child.stream.ended.wait(self._drain_s)
        cpu_s, peak_mb = usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e6
        self.exits.append(
            exit := ProcessExit(child.name, code, child.exit_requested, cpu_s, list(child.stream.tail), peak_mb)
        )
        return exit

    def _notify_guard(self, line: str) -> None:
        assert self._guard.stdin is not None
        with suppress(OSError):  # the guard was killed; the parent-death signal still covers the children
            self._guard.stdin.write(line.encode())
            self._guard.stdin.flush()

    # ---- signals ----------------------------------------------------------------------------------------------------

    def _install_handlers(self) -> None:
        """Install handlers that append to `signals` and wake `wait`, instead of raising at an arbitrary point."""
        if threading.current_thread() is not threading.main_thread():
            return  # only the main thread can install handlers
        self._wake_r, self._wake_w = os.pipe()
        os.set_blocking(self._wake_r, False)
        os.set_blocking(self._wake_w, False)
        self._previous_wakeup_fd = signal.set_wakeup_fd(self._wake_w, warn_on_full_buffer=False)
        self._selector.register(self._wake_r, selectors.EVENT_READ, None)
        for number in STOP_SIGNALS:
            if number == signal.SIGHUP and signal.getsignal(number) is signal.SIG_IGN:
                continue  # respect nohup
            self._previous_handlers[number] = signal.signal(number, lambda number, _: self.signals.append(number))

    def _restore_handlers(self) -> None:
        if self._wake_r >= 0:
            for number, handler in self._previous_handlers.items():
                signal.signal(number, handler)
            signal.set_wakeup_fd(self._previous_wakeup_fd)
            os.close(self._wake_r)
            os.close(self._wake_w)
            self._wake_r = -1
