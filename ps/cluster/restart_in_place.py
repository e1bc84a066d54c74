"""Running a worker's script again from the top in the same process, so that no supervisor is needed."""

from __future__ import annotations

import multiprocessing
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path


class Restarter:
    """A record of this process's command, directory and environment at the time that it joined."""

    def __init__(self) -> None:
        self._directory, self._environment = Path.cwd(), dict(os.environ)
        self._is_script = Path(sys.argv[0]).is_file() and "TORCHELASTIC_RUN_ID" not in os.environ

    def restart(self, rank: int, reason: str, disconnect: Callable[[], None]) -> None:
        """Replace this process with a new run of its script as worker `rank`. Return if there is no such script."""
        if not self._is_script or multiprocessing.parent_process() is not None:
            return
        print(f"ps: {reason} Restarting its script.", file=sys.stderr)
        disconnect()
        for child in multiprocessing.active_children():  # data loaders would wait forever for their parent to exit
            child.kill()
            child.join()
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
        os.chdir(self._directory)
        os.execve(sys.executable, sys.orig_argv, self._environment | {"PS_RANK": str(rank)})
