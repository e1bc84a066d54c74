"""What runs on a host: starts one program, and ends it when whoever asked for it is gone.

The first line of standard input is a request in JSON, each further one a signal for the program. The end of the input
is the end of the program.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
from contextlib import suppress
from typing import Any

from ps.launch.engines.relay import BEGUN, OVER
from ps.launch.job.monitor import TICK_S
from ps.launch.process.supervisor import Supervisor
from ps.transport.key import VARIABLE, hidden
from ps.version import __version__

CONNECT_S = 2.0  # for an address of the asking machine that may not be reachable from here
NAME = "there"
OWN = frozenset({"PS_PARTITION"})  # what a host may say of a run; all else is said by the run
DRAIN_S = 60.0  # over a slow connection the last words take their time


def look(asked: dict[str, Any]) -> dict[str, Any]:
    """What this host is, and what it misses."""
    reached = {}
    for address in asked["addresses"]:
        with suppress(OSError), socket.create_connection((address, asked["port"]), CONNECT_S) as link:
            link.settimeout(CONNECT_S)
            if link.recv(len(asked["word"]), socket.MSG_WAITALL).decode("latin-1") == asked["word"]:
                reached[address] = link.getsockname()[0]
    missing = [path for path in asked["files"] if not os.path.exists(path)]
    cores = len(os.sched_getaffinity(0))
    return {"version": __version__, "reached": reached, "missing": missing, "cores": cores}


def run(asked: dict[str, Any]) -> int:
    """The exit code of the program, as shells give it."""
    if os.path.isdir(asked["folder"]):  # else nobody needs it: see `survey`
        os.chdir(asked["folder"])
    command = asked["command"]
    if command[0] == asked["python"]:  # ours has `ps`, wherever it lies
        command[0] = sys.executable
    own = {name: value for name, value in os.environ.items() if not name.startswith("PS_") or name in OWN}
    env = {**own, **asked["env"]}
    if asked["key"] is not None:
        env[VARIABLE] = hidden(asked["key"].encode())
    print(BEGUN, file=sys.stderr, flush=True)
    with Supervisor(lambda _, line: print(line, flush=True), lambda text: None, None, drain_s=DRAIN_S) as supervisor:
        supervisor.start(NAME, command, env)
        threading.Thread(target=_hear, args=(supervisor,), daemon=True).start()
        while True:
            for exit in supervisor.wait(TICK_S):
                print(OVER, file=sys.stderr, flush=True)
                return exit.shell_code
            if supervisor.signals:  # of a scheduler, or there is nobody any more who reads this
                supervisor.terminate()


def _hear(supervisor: Supervisor) -> None:
    for line in sys.stdin:
        supervisor.signal(NAME, int(line))
    supervisor.kill()


def main() -> int:
    """Does what it is asked."""
    asked = json.loads(sys.stdin.readline())
    sys.stdout.reconfigure(encoding="utf-8", errors="replace")  # type: ignore[union-attr]
    if "addresses" in asked:
        print(json.dumps(look(asked)), flush=True)
        return 0
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    return run(asked)


if __name__ == "__main__":
    sys.exit(main())
