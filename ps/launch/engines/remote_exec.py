"""The remote side of a launch: runs one program on a host and kills it if the launcher disconnects.

The first line of stdin is a JSON request. Each further line is a signal number to forward to the program. End of input
kills the program.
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

from ps.launch.engines.remote_process_proxy import EXIT_MARKER, START_MARKER
from ps.launch.job.metrics_polling import POLL_S
from ps.launch.process.supervisor import Supervisor
from ps.transport.key import KEY_ENV, hidden
from ps.version import __version__

CONNECT_S = 2.0  # per launcher address; some may be unreachable from this host
CHILD_NAME = "remote"
HOST_VARIABLES = frozenset({"PS_PARTITION"})  # PS_* variables inherited from the host; the launcher sets all others
DRAIN_S = 60.0  # flushing the final output can take long on a slow connection


def answer_probe(request: dict[str, Any]) -> dict[str, Any]:
    """Answer a probe with this host's `ps` version, core count, reachable launcher addresses and missing files."""
    reached = {}
    for address in request["addresses"]:
        with suppress(OSError), socket.create_connection((address, request["port"]), CONNECT_S) as connection:
            connection.settimeout(CONNECT_S)
            if connection.recv(len(request["word"]), socket.MSG_WAITALL).decode("latin-1") == request["word"]:
                reached[address] = connection.getsockname()[0]
    missing = [path for path in request["files"] if not os.path.exists(path)]
    cores = len(os.sched_getaffinity(0))
    return {"version": __version__, "reached": reached, "missing": missing, "cores": cores}


def run(request: dict[str, Any]) -> int:
    """Run the requested program and return its exit code, or 128 + signal if it was killed."""
    if os.path.isdir(request["folder"]):  # if the directory is required, the host probe has verified it
        os.chdir(request["folder"])
    command = request["command"]
    if command[0] == request["python"]:  # this interpreter has `ps` installed, even if its path differs
        command[0] = sys.executable
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith("PS_") or name in HOST_VARIABLES
    }
    env = {**inherited, **request["env"]}
    if request["key"] is not None:
        env[KEY_ENV] = hidden(request["key"].encode())
    print(START_MARKER, file=sys.stderr, flush=True)
    with Supervisor(lambda _, line: print(line, flush=True), lambda text: None, None, drain_s=DRAIN_S) as supervisor:
        supervisor.start(CHILD_NAME, command, env)
        threading.Thread(target=_forward_signals, args=(supervisor,), daemon=True).start()
        has_forwarded = False
        while True:
            for exit in supervisor.wait(POLL_S):
                print(EXIT_MARKER, file=sys.stderr, flush=True)
                return exit.shell_code
            if supervisor.signals == [signal.SIGTERM]:  # a scheduler grants its own grace time, then sends SIGKILL
                if not has_forwarded:
                    supervisor.signal(CHILD_NAME, signal.SIGTERM)
                has_forwarded = True
            elif supervisor.signals:
                supervisor.terminate()


def _forward_signals(supervisor: Supervisor) -> None:
    for line in sys.stdin:
        supervisor.signal(CHILD_NAME, int(line))
    supervisor.kill()


def main() -> int:
    """Read one request from stdin and answer the probe or run the program."""
    request = json.loads(sys.stdin.readline())
    sys.stdout.reconfigure(encoding="utf-8", errors="replace")  # type: ignore[union-attr]
    if "addresses" in request:
        print(json.dumps(answer_probe(request)), flush=True)
        return 0
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    return run(request)


if __name__ == "__main__":
    sys.exit(main())
