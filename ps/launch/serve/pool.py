"""A machine that holds several shards: one server process for each, and some that wait to be needed."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

from ps.launch.job.terminal import write
from ps.launch.process.supervisor import Supervisor

LOOK_S = 1.0
MOVE_S = 60.0  # after a signal the shards have so long to move to other machines


def serve_many(count: int, host: str, flags: list[str]) -> int:
    """Runs so many servers until the job is over: the exit code. One that dies is started again; the first signal lets
    their shards move away, the second ends them."""
    command = [sys.executable, "-P", "-m", "ps.cli.main", "server", "--listen", f"{host}:0", *flags]
    codes = [0]
    with Supervisor(_show, lambda text: write(sys.stderr, f"psctl server: {text}"), None, MOVE_S) as supervisor:
        for number in range(count):
            supervisor.start(f"process {number}", command, os.environ)
        while supervisor.running:
            for exit in supervisor.wait(LOOK_S):
                if exit.code < 0 and not supervisor.signals:
                    write(sys.stderr, f"psctl server: {exit.name} was {exit.words}; another one takes its place")
                    supervisor.start(exit.name, command, os.environ)
                codes.append(exit.code)
            if supervisor.signals:
                (supervisor.terminate if len(supervisor.signals) == 1 else supervisor.kill)()
        return 128 + supervisor.signals[0] if supervisor.signals else max(codes)


def _show(name: str, line: str) -> None:
    with suppress(OSError):
        write(sys.stderr, f"[{name}] {line}")
