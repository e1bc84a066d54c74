"""File descriptors that signal a child's exit, so that one `select` can wait for both exits and I/O."""

from __future__ import annotations

import os
import threading
from contextlib import suppress


def exit_fd(pid: int) -> int:
    """Return a descriptor that becomes readable when the child exits. The caller must close it and reap the child."""
    try:
        return os.pidfd_open(pid)
    except (AttributeError, OSError):  # some Python builds, kernels and sandboxes lack pidfd_open
        return _emulate_pidfd(pid)


def has_pidfd() -> bool:
    """Return whether `os.pidfd_open` works on this system."""
    try:
        os.close(os.pidfd_open(os.getpid()))
    except (AttributeError, OSError):
        return False
    return True


def _emulate_pidfd(pid: int) -> int:
    read_fd, write_fd = os.pipe()

    def wait() -> None:
        with suppress(ChildProcessError):  # already reaped
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        with suppress(BrokenPipeError):
            os.write(write_fd, b"\0")  # closing is not enough: a forked process may also hold this end
        os.close(write_fd)

    threading.Thread(target=wait, name=f"ps waitid {pid}", daemon=True).start()
    return read_fd
