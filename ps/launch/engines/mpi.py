"""The MPI backend. Each process gets its own `mpirun`, so that one failure does not abort the others."""

from __future__ import annotations

import os

from ps.launch.engines.base import REMOTE_EXEC_COMMAND, BackendRequest, parse_hosts, split_engine_args

NODEFILE_VARIABLE = "PBS_NODEFILE"  # variable in which PBS and Torque name the hosts file


class Mpi:
    """A backend that starts processes with `mpirun`, passing `--engine-args` through to it."""

    def __init__(self, request: BackendRequest) -> None:
        self.hosts, self._args = (
            parse_hosts(request.hosts, os.environ.get(NODEFILE_VARIABLE)),
            split_engine_args(request.args),
        )

    def command(self, host: str) -> list[str]:
        # --quiet keeps mpirun's messages from burying a traceback. --bind-to none avoids pinning to a single core.
        return ["mpirun", "--quiet", "--bind-to", "none", *self._args, "-np", "1", "--host", host, *REMOTE_EXEC_COMMAND]

    def close(self) -> None:
        """Do nothing, since this backend holds no resources."""
