"""Local proxy for a remote process: forwards signals to it and mirrors its output and exit status.

Usage: python remote_process_proxy.py BACKEND_COMMAND ... --- REMOTE_COMMAND ...

Every remote process has its own relay, so it runs as a plain file under `python -I -S` to stay lightweight.
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from types import FrameType

SEPARATOR = "---"
# Markers that `remote_exec` writes to stderr. Other stderr output comes from the backend and is normally hidden.
START_MARKER, EXIT_MARKER = "ps: the program begins", "ps: the program is over"
DISCONNECTED_MARKER = "ps: the connection to the host ended"  # last line of output if the program's fate is unknown
CONNECTION_LOST_CODE = 255  # exit code of ssh after a connection failure
ATTEMPTS = 5
ATTEMPTS_VARIABLE = "PS_CONNECT_ATTEMPTS"  # overrides ATTEMPTS
FATAL_SIGNALS = {
    signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGILL, signal.SIGABRT, signal.SIGBUS, signal.SIGFPE,
    signal.SIGKILL, signal.SIGSEGV, signal.SIGPIPE, signal.SIGTERM,
}  # fmt: skip
TAIL_LINES = 20  # lines of backend stderr to show if the remote process ends abnormally
# Environment variables with these prefixes are always forwarded to the remote host.
FORWARDED_PREFIXES = ("PS_", "PYTHON", "OMP_", "MKL_", "OPENBLAS_", "TORCH", "HF_")
VARIABLES = "PS_REMOTE_ENV"  # further variables for the remote host, as a JSON object
KEY = "PS_KEY"
FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGCONT, signal.SIGUSR1, signal.SIGUSR2)


def main(argv: list[str]) -> int:
    """Run the remote command, retrying failed connections, and return its exit code."""
    separator = argv.index(SEPARATOR)
    env, key = {name: value for name, value in os.environ.items() if name.startswith(FORWARDED_PREFIXES)}, None
    env = json.loads(env.pop(VARIABLES, "{}")) | env
    if path := env.pop(KEY, None):
        with open(path) as file:
            key = file.read()
    attempts = int(env.pop(ATTEMPTS_VARIABLE, ATTEMPTS))
    request = json.dumps(
        {"command": argv[separator + 1 :], "env": env, "folder": os.getcwd(), "key": key, "python": sys.executable}
    )
    for attempt in range(1, attempts + 1):
        code, stderr_tail = run(argv[:separator], request)
        if code != CONNECTION_LOST_CODE or attempt == attempts or any(START_MARKER in line for line in stderr_tail):
            break
        time.sleep(random.uniform(0.25, 0.75) * 2**attempt)  # sshd drops connections during bursts
    if not any(EXIT_MARKER in line for line in stderr_tail):
        sys.stderr.writelines(f"{line.rstrip()}\n" for line in stderr_tail if START_MARKER not in line)
        if code == 0 and any(START_MARKER in line for line in stderr_tail):  # srun after a node failure
            code = CONNECTION_LOST_CODE
        if code:
            print(DISCONNECTED_MARKER, file=sys.stderr, flush=True)
    return code


def run(command: list[str], request: str) -> tuple[int, Collection[str]]:
    """Run the backend command once and return its exit code and the tail of its stderr."""
    # A separate process group shields the backend from signals, which are forwarded through stdin instead.
    engine = subprocess.Popen(
        command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, process_group=0, text=True, errors="replace"
    )
    assert engine.stdin is not None and engine.stderr is not None
    stdin = engine.stdin

    def forward_signal(number: int, _: FrameType | None) -> None:
        with suppress(OSError):
            os.write(stdin.fileno(), b"%d\n" % number)  # buffered `write` is not reentrant

    with suppress(OSError):  # the backend already exited; its stderr has the reason
        stdin.write(f"{request}\n")
        stdin.flush()
    for number in FORWARDED_SIGNALS:
        signal.signal(number, forward_signal)
    stderr_tail = deque(engine.stderr, TAIL_LINES)
    return engine.wait(), stderr_tail


if __name__ == "__main__":
    code = main(sys.argv[1:])
    if code - 128 in FATAL_SIGNALS:  # die from the same signal as the remote process
        if code - 128 != signal.SIGKILL:
            signal.signal(code - 128, signal.SIG_DFL)
        os.kill(os.getpid(), code - 128)
    sys.exit(code)
