"""One server process: `python -m ps.launch.server`, in the cluster that PS_CONTROLLER names."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from ps.errors import Error
from ps.launch.process.signals import Asked
from ps.launch.startup import for_good

if TYPE_CHECKING:
    from ps.control.handshake import LinkEnd


def main() -> int:
    """Serves until the job is over. Exit code 1, with one line on stderr, when it could not begin; 128 + signal when it
    was asked to stop."""
    parser = argparse.ArgumentParser(prog="ps.launch.server", description=__doc__)
    parser.add_argument(
        "--listen", default="127.0.0.1:0", help="of the data plane: host:port (0: any free one) or ipc://"
    )
    parser.add_argument("--advertise", default="", help="the host that others are told to dial, if it is another one")
    parser.add_argument("--record", type=Path, help="a folder: what is applied is written down there")
    given = parser.parse_args()
    try:
        with Asked(obeys=os.getppid()) as asked:
            serve(given.listen, given.advertise, asked, given.record)
    except Error as error:
        print(f"ps server: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 128 + asked.number if asked.by else 0


def serve(listen: str, advertise: str = "", asked: Asked | None = None, record: Path | None = None) -> LinkEnd | None:
    """Joins as a server, for shard PS_SHARD if that is set, and serves until the controller says goodbye.

    asked: a signal then ends the job, whose values are lost with this server, in words.
    record: the folder for its recording, if there is to be one.
    When the controller is gone: until all workers have left, or none has said a word for the run's timeout_s.
    Returns: how the connection to the controller has ended.
    Raises: ConfigError when the place is taken, the key of PS_KEY does not hold or the controller refuses;
    DeadlineError when there is none.
    """
    with for_good():  # late: arrays and sockets bring threads, which Asked must come before
        from ps.launch.serve.primary import serve_shard

    return serve_shard(listen, advertise, asked, record)


if __name__ == "__main__":
    sys.exit(main())
