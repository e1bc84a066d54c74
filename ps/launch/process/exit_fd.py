"""The end of a child process as a descriptor, so that one `select` waits for ends, output and messages."""

from __future__ import annotations

import os
import threading
from contextlib import suppress


def exit_fd(pid: int) -> int:
    """Can be read once this child has ended. Whoever asks closes it, and still waits for the child."""
    try:
        return os.pidfd_open(pid)
    except (AttributeError, OSError):  # a Python built for older kernels; a kernel or a sandbox without the call
        return _told_by_thread(pid)


def has_pidfd() -> bool:
    """Whether no thread is needed for that."""
    try:
        os.close(os.pidfd_open(os.getpid()))
    except (AttributeError, OSError):
        return False
    return True


def _told_by_thread(pid: int) -> int:
    ours, theirs = os.pipe()

    def wait() -> None:
        with suppress(ChildProcessError):  # somebody has waited for it
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        with suppress(BrokenPipeError):
            os.write(theirs, b"\0")  # not only closed: a fork may hold this end, too
        os.close(theirs)

    threading.Thread(target=wait, name=f"waits for process {pid}", daemon=True).start()
    return ours
