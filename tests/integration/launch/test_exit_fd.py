"""Tests for child exit detection with and without `os.pidfd_open`."""

from __future__ import annotations

import errno
import os
import select
import subprocess
from typing import Any

import pytest

from ps.launch.process.exit_fd import exit_fd, has_pidfd
from ps.launch.process.supervisor import Supervisor

WAIT_S = 60.0  # reached only by a hang


def raise_enosys(pid: int) -> Any:
    raise OSError(errno.ENOSYS, "Function not implemented")


@pytest.fixture(params=["default", "missing in Python", "missing in the kernel"])
def pidfd(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Disable `pidfd_open` according to the parameter and return whether it is still available."""
    if request.param == "missing in Python":
        monkeypatch.delattr(os, "pidfd_open", raising=False)
    elif request.param == "missing in the kernel":
        monkeypatch.setattr(os, "pidfd_open", raise_enosys, raising=False)
    return request.param == "default" and hasattr(os, "pidfd_open")


def test_exit_fd_becomes_readable_without_reaping_child(pidfd: bool) -> None:
    with subprocess.Popen(["sh", "-c", "read line; exit 3"], stdin=subprocess.PIPE) as child:
        fd = exit_fd(child.pid)
        assert select.select([fd], [], [], 0)[0] == [], "the child is still running"
        child.communicate(b"go on\n", timeout=WAIT_S)
        assert select.select([fd], [], [], WAIT_S)[0] == [fd]
        os.close(fd)
    assert child.returncode == 3
    assert has_pidfd() or not pidfd


def test_supervisor_works_without_pidfd(pidfd: bool) -> None:
    with Supervisor(lambda name, line: None, print, None) as supervisor:
        supervisor.start("worker 0", ["sh", "-c", "exit 3"], os.environ)
        assert [(exit.name, exit.code) for exit in supervisor.wait(WAIT_S)] == [("worker 0", 3)]
