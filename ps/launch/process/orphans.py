"""Two helper programs that prevent orphaned processes when the supervisor is killed with SIGKILL.

`orphans.py watch` is the guard. It reads `+GROUP` and `-GROUP` lines from stdin. When the supervisor dies and stdin
closes, it kills every registered process group, including grandchildren that stayed in their group.

`orphans.py start PARENT COMMAND ...` asks the kernel to kill it when PARENT dies, then executes COMMAND. This covers
the time before the group is registered, and the case that the guard is killed too. Both use SIGKILL: the controller
died with the supervisor, so a graceful shutdown is impossible.

They run as a plain file under `python -I -S`, which takes about 15 ms. A `preexec_fn` would instead run Python between
fork and exec in a multithreaded process, which can deadlock and warns since Python 3.12.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress

PR_SET_PDEATHSIG = 1  # <linux/prctl.h>
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)  # ignored, so that the guard exits last


def watch() -> None:
    """Track the process groups announced on stdin, and kill them when stdin closes."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    groups: set[int] = set()
    for line in sys.stdin:
        group = int(line[1:])
        if line[0] == "+":
            groups.add(group)
        else:
            groups.discard(group)
    for group in groups:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(group, signal.SIGKILL)


def start(parent: int, command: list[str]) -> None:
    """Execute `command` such that the kernel kills it when the parent thread that started it exits."""
    import ctypes  # imported lazily: the guard does not need it

    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)  # preserved across exec
    if os.getppid() != parent:  # the parent exited before prctl
        os.kill(os.getpid(), signal.SIGKILL)
    try:
        os.execvp(command[0], command)
    except OSError as error:
        print(f"cannot start {command[0]}: {error}", file=sys.stderr)
        os._exit(127)  # shell convention for "command not found"


if __name__ == "__main__":
    if sys.argv[1] == "watch":
        watch()
    else:
        start(int(sys.argv[2]), sys.argv[3:])
