"""A worker's response to SIGTERM, which schedulers and preemptible machines send shortly before they kill it."""

from __future__ import annotations

import math
import os
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType

from ps.worker.runtime import Worker

REPEAT_S = 1.0  # a scheduler's signal can also arrive through the launch wrappers; copies within this time count as one


class SigtermHandler:
    """The handler that turns SIGTERM into a graceful exit.

    Args:
        wake: Interrupts the worker's wait for messages.
    """

    def __init__(self, worker: Worker, wake: Callable[[], None]) -> None:
        self._worker, self._wake = worker, wake
        self._received_at = math.inf

    @property
    def has_fired(self) -> bool:
        """Whether the process has received SIGTERM."""
        return self._received_at < math.inf

    def install(self) -> None:
        """Handle SIGTERM, unless the script has its own handler or this is not the main thread."""
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._handle)

    def _handle(self, signum: int, _: FrameType | None) -> None:
        worker, checkpointer = self._worker, self._worker.checkpointer
        if worker.pid != os.getpid():  # a forked child, such as a data loader
            return _terminate()
        if self.has_fired:
            if time.monotonic() > self._received_at + REPEAT_S:
                _terminate()
            return
        if checkpointer.has_saved_final:
            return _terminate()
        self._received_at = time.monotonic()
        if checkpointer.is_enabled:
            checkpointer.leave_unless_job_stops()
            self._wake()
            effect = "This worker saves its state and exits once the script checks client.should_stop."
        else:
            signal.signal(signum, signal.SIG_DFL)
            worker.is_leaving = True
            effect = "client.should_stop is true, and the other workers continue."
        message = f"ps: worker {worker.rank}: SIGTERM: {effect} Send SIGTERM again to exit immediately.\n"
        os.write(2, message.encode())  # the signal may have interrupted `print`


def _terminate() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)
