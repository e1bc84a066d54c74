"""A worker's response to SIGTERM, which schedulers and preemptible machines send shortly before they kill it."""

from __future__ import annotations

import math
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import FrameType

from ps.cluster.exit_deadline import ExitDeadline
from ps.cluster.loader_sigterm import is_loader_process, obey_only_parent
from ps.worker.runtime import Worker

REPEAT_S = 1.0  # a scheduler's signal can also arrive through the launch wrappers; copies within this time count as one

_forking = threading.local()  # `mask` is the thread's signal mask before the fork


class SigtermHandler:
    """The handler that turns SIGTERM into a graceful exit.

    Args:
        wake: Interrupts the worker's wait for messages.
        deadline: Ends the process if its script ignores the signal. None leaves that to the launcher.
    """

    def __init__(self, worker: Worker, wake: Callable[[], None], deadline: ExitDeadline | None = None) -> None:
        self._worker, self._wake, self._deadline = worker, wake, deadline
        self._received_at = math.inf
        self.is_closed = False

    @property
    def has_fired(self) -> bool:
        """Whether the process has received SIGTERM."""
        return self._received_at < math.inf

    @property
    def is_installed(self) -> bool:
        """Whether this is the process's current handler."""
        return signal.getsignal(signal.SIGTERM) is self

    def install(self) -> None:
        """Handle SIGTERM, unless the script has its own handler or this is not the main thread."""
        current = signal.getsignal(signal.SIGTERM)
        is_default = current == signal.SIG_DFL or (isinstance(current, SigtermHandler) and current.is_closed)
        if is_default and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, self)
            if self._deadline is not None:
                self._deadline.watch(lambda: self.is_installed)

    def close(self) -> None:
        """Restore the default action. Only the main thread can, so a handler that stays behind emulates it."""
        self.is_closed = True
        if self._deadline is not None:
            self._deadline.close()
        elif self.has_fired:
            return  # the launcher may still forward a copy of the signal
        if self.is_installed and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def __call__(self, signum: int, _: FrameType | None) -> None:
        worker = self._worker
        if self.has_fired:
            if time.monotonic() > self._received_at + REPEAT_S:
                _terminate()
        elif self.is_closed or worker.pid != os.getpid() or worker.checkpointer.has_saved_final:
            if self.is_installed:  # otherwise the script's handler has called this one, and decides what happens
                _terminate()
        else:
            self._leave()

    def _leave(self) -> None:
        worker = self._worker
        self._received_at = time.monotonic()
        if self._deadline is not None:
            self._deadline.start()
        if worker.checkpointer.is_enabled:
            worker.checkpointer.leave_unless_job_stops()
            self._wake()
            effect = "This worker saves its state and exits once the script checks client.should_stop."
        else:
            if self.is_installed:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
            worker.is_leaving = True
            effect = "client.should_stop is true, and the other workers continue."
        message = f"ps: worker {worker.rank}: SIGTERM: {effect} Send SIGTERM again to exit immediately.\n"
        with suppress(OSError):  # the reader of a pipe may have died of the same signal
            os.write(2, message.encode())  # the signal may have interrupted `print`


def _terminate() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)


def _block_during_fork() -> None:
    """Keep SIGTERM from reaching a new child, such as a data loader, while it still has its parent's handler."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock_after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _reset_in_child() -> None:
    ExitDeadline.release_wakeup_fd()
    if isinstance(signal.getsignal(signal.SIGTERM), SigtermHandler):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if is_loader_process() and hasattr(signal, "sigwaitinfo"):  # macOS lacks it
            obey_only_parent()
            return
    _unblock_after_fork()


os.register_at_fork(before=_block_during_fork, after_in_parent=_unblock_after_fork, after_in_child=_reset_in_child)
