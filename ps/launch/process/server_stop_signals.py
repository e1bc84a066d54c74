"""Handling of termination signals in server processes, including identification of the sender."""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Callable
from pathlib import Path
from types import FrameType, TracebackType

SIGNALS = (signal.SIGTERM, signal.SIGINT)
POLL_S = 0.5  # interval at which the watcher thread checks whether to exit


class SignalWatcher:
    """A context manager that records the first SIGTERM or SIGINT and its sender, to allow a graceful shutdown.

    Enter it in the main thread before other threads start. A signal calls `wake`, possibly from another thread. The
    process exits immediately instead if `wake` is not set yet, or if the sender is `launcher_pid`, because the launcher
    already knows the reason, unless `outlasts_launcher` is set. After `restore_handlers`, a second signal has its usual
    effect.
    """

    def __init__(self, launcher_pid: int = -1) -> None:
        self._launcher_pid = launcher_pid
        self.received = ""  # such as "SIGTERM from pid 7 (bash) on host4"; empty until a signal arrives
        self.number = 0
        self.is_failing = False  # if true, ignore signals to preserve the failure's exit code
        self.outlasts_launcher = False  # the parent may only be passing on a scheduler's signal
        self.wake: Callable[[], None] | None = None
        self._exited = threading.Event()
        self._previous_handlers: dict[int, Callable[[int, FrameType | None], object] | int | None] = {}

    def __enter__(self) -> SignalWatcher:
        # Block the signals here and in all future threads, so that only the watcher receives them and learns the
        # sender. A library thread that already exists may still receive one; the handler then records it without a
        # sender.
        self._previous_handlers = {number: signal.signal(number, self._handle) for number in SIGNALS}
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        threading.Thread(target=self._watch, name="ps signals", daemon=True).start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        self._exited.set()
        if not self.is_failing:
            self.restore_handlers()

    def restore_handlers(self) -> None:
        """Restore the previous signal handlers and unblock the signals."""
        if self.received and self.outlasts_launcher:
            signal.sigtimedwait(SIGNALS, 0)  # a copy of the first signal that came by another route
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)
        self._previous_handlers = {}
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)

    def _handle(self, number: int, _: FrameType | None) -> None:
        self._record_signal(number, "")

    def _watch(self) -> None:
        while not self._exited.is_set() and not self.received:
            info = signal.sigtimedwait(SIGNALS, POLL_S)
            if info is not None and info.si_signo in SIGNALS:  # attaching a debugger can yield a garbage result
                if info.si_pid == self._launcher_pid and not (self.is_failing or self.outlasts_launcher):
                    os._exit(128 + info.si_signo)
                self._record_signal(info.si_signo, f" from {describe_sender(info.si_pid)}")

    def _record_signal(self, number: int, origin: str) -> None:
        if not self.received and not self.is_failing:
            self.number = int(number)
            self.received = f"{signal.Signals(number).name}{origin} on {socket.gethostname()}"
            if self.wake is None:
                os._exit(128 + self.number)
            self.wake()


def describe_sender(pid: int) -> str:
    """Describe the sender of a signal, as in `pid 7 (bash)`."""
    if pid == 0:
        return "the kernel (a terminal's Ctrl-C) or outside of this container"
    if pid == os.getpid():
        return f"itself, pid {pid}"
    try:
        return f"pid {pid} ({Path(f'/proc/{pid}/comm').read_text().strip()})"
    except OSError:  # the sender has exited
        return f"pid {pid}"
