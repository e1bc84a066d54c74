"""`psctl server`: one server process in the foreground."""

from __future__ import annotations

import os
import sys
from typing import Any

import typer

from ps.cli.common import one_line, parameter, with_parameters
from ps.cli.flags import (
    checked_http,
    controller_option,
    file_option,
    http_option,
    key_option,
    needed_controller,
    text_option,
    with_file,
)
from ps.control.addresses import check_reach, is_every_address, split_address
from ps.errors import ConfigError
from ps.launch.config_file import ServerFile
from ps.launch.options import naming_lines
from ps.launch.process.signals import Asked
from ps.launch.serve.pool import serve_many
from ps.transport.key import VARIABLE, key_in
from ps.web.probes import VARIABLE as HTTP

LISTEN = "127.0.0.1:0"
SERVER_HELP = """Hold a share of a cluster's values until its job is over.

Exit code 1 when the job failed. PS_SHARD asks for a certain shard, PS_JOB joins no other job than that. SIGTERM ends
it, with code 143. Where another server can take its place, with --replicas 2 or a range of servers, the job goes on;
else it ends, as there is no other copy of the values, and everybody is told why.
"""


@one_line("server")
def server(**given: Any) -> int:
    """Checks the flags and serves."""
    options, places = with_file(given, ServerFile)
    listen, advertise = options.get("listen", LISTEN), options.get("advertise", "")
    with naming_lines(places):
        controller = needed_controller(options.get("controller"))
        host, port = split_address("--listen", listen)
        key = key_in(options.get("key"))
        check_reach("--listen", host, options.get("insecure", False), key)
        http = checked_http(options.get("http") or os.environ.get(HTTP), options.get("insecure", False), key)
        if is_every_address(host) and not advertise:
            raise ConfigError(f"--advertise: expected the host that others dial, as --listen {listen} is none; name it")
    os.environ["PS_CONTROLLER"] = controller
    if key is not None:
        os.environ[VARIABLE] = key.path
    if http is not None:
        os.environ[HTTP] = http
    if (count := options.get("processes") or 1) > 1:
        if http is not None:
            raise ConfigError(f"--http: expected none beside --processes {count}, got {http}: each would need its own")
        if port:
            raise ConfigError(f"--listen: expected port 0 beside --processes {count}, got {port}: each needs its own")
        flags = [f"--advertise={advertise}"] if advertise else []
        return serve_many(count, host, [*flags, *["--insecure"][: bool(options.get("insecure"))]])
    try:
        with Asked() as asked:
            from ps.launch.server import serve  # late: arrays and sockets, for which a wrong flag need not wait

            end = serve(listen, advertise, asked)
    except KeyboardInterrupt:  # the second one
        return 130
    reason = f"asked to stop by {asked.by}; the controller has not said goodbye in time" if end is None else end.reason
    print(f"psctl server: {reason}", file=sys.stderr)
    return 128 + asked.number if asked.by else int(end is not None and end.failed)


def add_to(app: typer.Typer) -> None:
    """Adds the command."""
    options = [
        controller_option(),
        key_option(),
        file_option(),
        text_option("listen", "HOST:PORT", f"For workers; port 0: any free one. [default: {LISTEN}]"),
        text_option("advertise", "HOST", "The host that others dial, if it is another one."),
        http_option(),
        parameter(
            "processes",
            int | None,
            typer.Option(None, min=1, help="Of this machine, for runs whose servers are a range.", show_default="1"),
        ),
        parameter(
            "insecure",
            bool | None,
            typer.Option(None, "--insecure", help="Trust everybody who can reach --listen.", show_default=False),
        ),
    ]
    app.command("server", help=SERVER_HELP)(with_parameters(server, options))
