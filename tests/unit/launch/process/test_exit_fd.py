"""Ends of children are seen with and without `os.pidfd_open`, which some Pythons and kernels lack."""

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


def refuse(pid: int) -> Any:
    raise OSError(errno.ENOSYS, "Function not implemented")


@pytest.fixture(params=["as it is", "missing in Python", "missing in the kernel"])
def pidfd(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Whether it is there."""
    if request.param == "missing in Python":
        monkeypatch.delattr(os, "pidfd_open", raising=False)
    elif request.param == "missing in the kernel":
        monkeypatch.setattr(os, "pidfd_open", refuse, raising=False)
    return request.param == "as it is" and hasattr(os, "pidfd_open")


def test_the_end_of_a_child_can_be_selected_and_its_code_is_left(pidfd: bool) -> None:
    with subprocess.Popen(["sh", "-c", "read line; exit 3"], stdin=subprocess.PIPE) as child:
        ended = exit_fd(child.pid)
        assert select.select([ended], [], [], 0)[0] == [], "it still reads"
        child.communicate(b"go on\n", timeout=WAIT_S)
        assert select.select([ended], [], [], WAIT_S)[0] == [ended]
        os.close(ended)
    assert child.returncode == 3
    assert has_pidfd() or not pidfd


def test_a_supervisor_needs_no_pidfd(pidfd: bool) -> None:
    with Supervisor(lambda name, line: None, print, None) as supervisor:
        supervisor.start("worker 0", ["sh", "-c", "exit 3"], os.environ)
        assert [(exit.name, exit.code) for exit in supervisor.wait(WAIT_S)] == [("worker 0", 3)]
