"""Entry point of a server process, which joins the cluster named by PS_CONTROLLER."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from ps.errors import Error
from ps.launch.gc_freeze import freeze_allocations
from ps.launch.process.server_stop_signals import SignalWatcher

if TYPE_CHECKING:
    from ps.control.handshake import LinkEnd


def main() -> int:
    """Serve until the job ends. Return 0, 1 if startup failed, or 128 + signal if a signal stopped the server."""
    parser = argparse.ArgumentParser(prog="ps.launch.server", description=__doc__)
    parser.add_argument(
        "--listen", default="127.0.0.1:0", help="data plane address: host:port (port 0 picks a free port) or ipc://"
    )
    parser.add_argument("--advertise", default="", help="host[:port] that workers connect to, if not --listen")
    parser.add_argument("--record", type=Path, help="directory in which to record applied updates")
    args = parser.parse_args()
    try:
        with SignalWatcher(launcher_pid=os.getppid()) as signals:
            serve(args.listen, args.advertise, signals, args.record)
    except Error as error:
        print(f"ps server: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 128 + signals.number if signals.received else 0


def serve(
    listen: str, advertise: str = "", signals: SignalWatcher | None = None, record: Path | None = None
) -> LinkEnd | None:
    """Join the cluster as a server, for shard PS_SHARD if set, and serve until the controller ends the job.

    If the controller is lost, keep serving until all workers have left or been unreachable for `timeout_s`.

    Args:
        listen: Data plane address to bind.
        advertise: Host or host:port that workers connect to, if it differs from `listen`.
        signals: If set, a termination signal and its sender are reported to the controller before exiting.
        record: Directory in which to record applied updates.

    Returns:
        The reason the control connection closed, or None if the server stopped first.

    Raises:
        ConfigError: The address is in use, PS_KEY is invalid, or the controller rejected this server.
        DeadlineError: The controller is unreachable.
    """
    with freeze_allocations():  # these imports start threads, so they must come after signals are blocked
        from ps.launch.serve.shard_primary import serve_shard

    return serve_shard(listen, advertise, signals, record)


if __name__ == "__main__":
    sys.exit(main())
