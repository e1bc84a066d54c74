"""A descriptor for waking a thread that is blocked in `poll`: an eventfd, or a pipe on systems that lack those."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

SIGNAL = (1).to_bytes(8, sys.byteorder)  # what an eventfd expects
PIPE_BYTES = 1 << 16


class Waker:
    """Wakes a `poll` from any thread. The descriptor closes only on garbage collection, so late calls are safe."""

    def __init__(self) -> None:
        if hasattr(os, "eventfd"):
            self.fd = self._write_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        else:
            self.fd, self._write_fd = os.pipe()
            os.set_blocking(self.fd, False)
            os.set_blocking(self._write_fd, False)

    def wake(self) -> None:
        with suppress(BlockingIOError):  # a full pipe is readable already
            os.write(self._write_fd, SIGNAL)

    def clear(self) -> None:
        """Clear the signal, so that the next `poll` blocks again."""
        with suppress(BlockingIOError):
            os.read(self.fd, len(SIGNAL) if self.fd == self._write_fd else PIPE_BYTES)

    def __del__(self) -> None:
        for fd in {self.fd, self._write_fd}:
            os.close(fd)
