"""An eventfd for waking a thread that is blocked in `poll`."""

from __future__ import annotations

import os
from contextlib import suppress


class Waker:
    """Wakes a `poll` from any thread. The descriptor closes only on garbage collection, so late calls are safe."""

    def __init__(self) -> None:
        self.fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def wake(self) -> None:
        os.eventfd_write(self.fd, 1)

    def clear(self) -> None:
        """Clear the signal, so that the next `poll` blocks again."""
        with suppress(BlockingIOError):
            os.eventfd_read(self.fd)

    def __del__(self) -> None:
        os.close(self.fd)
