"""The MPI backend. Each process gets its own `mpirun`, so that one failure does not abort the others."""

from __future__ import annotations

import os

from ps.launch.engines.base import THERE, Asked, listed, words

NODES = "PBS_NODEFILE"  # variable in which PBS and Torque name the hosts file


class Mpi:
    """A backend that starts processes with `mpirun`, passing `--engine-args` through to it."""

    def __init__(self, request: Asked) -> None:
        self.hosts, self._args = listed(request.hosts, os.environ.get(NODES)), words(request.args)

    def command(self, host: str) -> list[str]:
        # --quiet keeps mpirun's messages from burying a traceback. --bind-to none avoids pinning to a single core.
        return ["mpirun", "--quiet", "--bind-to", "none", *self._args, "-np", "1", "--host", host, *THERE]

    def close(self) -> None:
        """Do nothing, since this backend holds no resources."""
