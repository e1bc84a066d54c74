"""The deadline after SIGTERM of a worker that has no launcher to kill it."""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import ClassVar

POLL_S = 0.1
EXIT_CODE = 128 + signal.SIGTERM
START = b"\xff"  # any other byte that the thread receives is the number of a signal


class ExitDeadline:
    """A thread that ends the process `timeout_s` after SIGTERM.

    Python runs a signal handler only when the main thread returns from native code, which a hung collective never does.
    The thread therefore also learns of signals through the wakeup fd, unless the script uses that.

    Args:
        is_finishing: Whether a shutdown that has its own deadlines is in progress. The time counts from its end.
    """

    _wakeup: ClassVar[socket.socket | None] = None  # kept open for as long as it may be the process's wakeup fd

    def __init__(self, rank: int, timeout_s: float, is_finishing: Callable[[], bool]) -> None:
        self._rank, self._timeout_s, self._is_finishing = rank, timeout_s, is_finishing
        self._sender: socket.socket | None = None

    def watch(self, is_handled: Callable[[], bool]) -> None:
        """Start the deadline at the first SIGTERM for which `is_handled()` is true. Call this in the main thread."""
        receiver, self._sender = socket.socketpair()
        receiver.setblocking(True)  # whatever `socket.setdefaulttimeout` says
        self._sender.setblocking(False)
        self.release_wakeup_fd()
        if (previous := signal.set_wakeup_fd(self._sender.fileno(), warn_on_full_buffer=False)) >= 0:
            signal.set_wakeup_fd(previous)
        else:
            ExitDeadline._wakeup = self._sender
        threading.Thread(target=self._run, args=(receiver, is_handled), name="ps exit deadline", daemon=True).start()

    def start(self) -> None:
        """Start the deadline. A signal handler may call this."""
        if self._sender is not None:
            with suppress(OSError):
                self._sender.send(START)

    def close(self) -> None:
        """Stop watching for SIGTERM. Only the main thread can release the wakeup fd. A started deadline continues."""
        if self._sender is not None and self._sender is not self._wakeup:
            self._sender.close()
        elif self._sender is not None and threading.current_thread() is threading.main_thread():
            self.release_wakeup_fd()

    @classmethod
    def release_wakeup_fd(cls) -> None:
        """Unset the wakeup fd, unless the script has replaced it. Call this in the main thread."""
        if cls._wakeup is not None:
            if (current := signal.set_wakeup_fd(-1)) != cls._wakeup.fileno():
                signal.set_wakeup_fd(current)
            cls._wakeup.close()
            cls._wakeup = None

    def _run(self, receiver: socket.socket, is_handled: Callable[[], bool]) -> None:
        with receiver:
            while (byte := receiver.recv(1)) != START and not (byte == bytes([signal.SIGTERM]) and is_handled()):
                if not byte:
                    return
            self._count_down()

    def _count_down(self) -> None:
        remaining_s = self._timeout_s
        while remaining_s > 0:
            time.sleep(POLL_S)
            remaining_s = self._timeout_s if self._is_finishing() else remaining_s - POLL_S
        message = (
            f"ps: worker {self._rank}: Exiting, because the script is still running {self._timeout_s:g} s after "
            "SIGTERM. Check client.should_stop between steps, or increase timeout_s (--timeout-s).\n"
        )
        with suppress(OSError):
            os.write(2, message.encode())
        os._exit(EXIT_CODE)
