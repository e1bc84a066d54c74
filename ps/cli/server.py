"""`psctl server`: run a server process in the foreground."""

from __future__ import annotations

import os
import sys
from typing import Any

import typer

from ps.cli.common import make_parameter, report_errors, with_parameters
from ps.cli.flags import (
    config_file_option,
    controller_option,
    http_option,
    key_option,
    merge_config_file,
    require_controller,
    text_option,
    validate_http,
)
from ps.control.addresses import check_exposure, is_wildcard, split_address
from ps.errors import ConfigError
from ps.launch.advertise import split_advertised
from ps.launch.config_file import ServerFile
from ps.launch.options import locate_errors
from ps.launch.process.server_stop_signals import SignalWatcher
from ps.launch.serve.shard_process_pool import run_server_pool
from ps.transport.key import KEY_ENV, key_in
from ps.web.probes import HTTP_VARIABLE as HTTP

DEFAULT_LISTEN = "127.0.0.1:0"
SERVER_HELP = """Run a server that holds one shard of the parameters.

Runs until the job ends, and exits with code 1 if the job fails. Set PS_SHARD to request a specific shard, or PS_JOB to
join only a specific job. SIGTERM stops the server with exit code 143. The job continues if another server can take over
(--replicas 2 or a range of servers); otherwise it fails, because the shard has no other copy.
"""


@report_errors("server")
def server(**arguments: Any) -> int:
    """Validate the options, serve until the job ends and return the exit code."""
    options, locations = merge_config_file(arguments, ServerFile)
    listen, advertise = options.get("listen", DEFAULT_LISTEN), options.get("advertise", "")
    with locate_errors(locations):
        controller = require_controller(options.get("controller"))
        host, port = split_address("--listen", listen)
        key = key_in(options.get("key"))
        check_exposure("--listen", host, options.get("insecure", False), key)
        http = validate_http(options.get("http") or os.environ.get(HTTP), options.get("insecure", False), key)
        if is_wildcard(host) and not advertise:
            raise ConfigError(
                f"--advertise: This option is required because --listen {listen} is a wildcard address. "
                "Set it to the host name that workers should connect to."
            )
        if advertise and split_advertised(advertise)[1] and not port:
            raise ConfigError(
                f"--advertise: {advertise} must be forwarded to a fixed port, but --listen {listen} picks a free one. "
                "Set the port in --listen, or advertise only the host."
            )
    os.environ["PS_CONTROLLER"] = controller
    if key is not None:
        os.environ[KEY_ENV] = key.path
    if http is not None:
        os.environ[HTTP] = http
    if (count := options.get("processes") or 1) > 1:
        if http is not None:
            raise ConfigError(
                f"--http: Cannot be combined with --processes {count}; processes cannot share an address."
            )
        if port:
            raise ConfigError(f"--listen: Use port 0 with --processes {count}; processes cannot share port {port}.")
        flags = [f"--advertise={advertise}"] if advertise else []
        return run_server_pool(count, host, [*flags, *["--insecure"][: bool(options.get("insecure"))]])
    try:
        with SignalWatcher() as signals:
            from ps.launch.server import serve  # imported lazily so that usage errors are reported quickly

            end = serve(listen, advertise, signals)
    except KeyboardInterrupt:  # second Ctrl-C
        return 130
    reason = (
        f"Stopped by {signals.received}. The controller did not acknowledge in time." if end is None else end.reason
    )
    print(f"psctl server: {reason}", file=sys.stderr)
    return 128 + signals.number if signals.received else int(end is not None and end.failed)


def add_to(app: typer.Typer) -> None:
    """Register the `server` command."""
    options = [
        controller_option(),
        key_option(),
        config_file_option(),
        text_option(
            "listen",
            "HOST:PORT",
            f"Address to listen on for workers. Port 0 picks a free port. [default: {DEFAULT_LISTEN}]",
        ),
        text_option("advertise", "HOST[:PORT]", "Address that workers connect to, if it differs from --listen."),
        http_option(),
        make_parameter(
            "processes",
            int | None,
            typer.Option(
                None,
                min=1,
                help="Number of server processes on this machine, for jobs with --servers MIN:MAX.",
                show_default="1",
            ),
        ),
        make_parameter(
            "insecure",
            bool | None,
            typer.Option(
                None,
                "--insecure",
                help="Allow listening beyond loopback without a key. Trusts every peer.",
                show_default=False,
            ),
        ),
    ]
    app.command("server", help=SERVER_HELP)(with_parameters(server, options))
