"""A pool of server processes on one machine (`psctl server --processes`), each serving a shard or on standby."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

from ps.launch.job.terminal import write_line
from ps.launch.process.supervisor import Supervisor

POLL_S = 1.0
MIGRATION_S = 60.0  # time allowed for shards to migrate to other machines after a signal


def run_server_pool(count: int, host: str, flags: list[str]) -> int:
    """Run `count` servers until the job ends, restarting killed ones, and return the exit code.

    The first signal lets their shards migrate to other machines. A second signal kills the servers.
    """
    command = [sys.executable, "-P", "-m", "ps.cli.main", "server", "--listen", f"{host}:0", *flags]
    codes = [0]
    with Supervisor(
        _show, lambda text: write_line(sys.stderr, f"psctl server: {text}"), None, MIGRATION_S
    ) as supervisor:
        for number in range(count):
            supervisor.start(f"process {number}", command, os.environ)
        while supervisor.running:
            for exit in supervisor.wait(POLL_S):
                if exit.code < 0 and not supervisor.signals:
                    write_line(sys.stderr, f"psctl server: {exit.name} was {exit.description}. Starting a replacement.")
                    supervisor.start(exit.name, command, os.environ)
                codes.append(exit.code)
            if supervisor.signals:
                (supervisor.terminate if len(supervisor.signals) == 1 else supervisor.kill)()
        return 128 + supervisor.signals[0] if supervisor.signals else max(codes)


def _show(name: str, line: str) -> None:
    with suppress(OSError):
        write_line(sys.stderr, f"[{name}] {line}")
