"""Entry point of `psctl run`: an in-process controller with servers and workers as child processes."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from itertools import count
from typing import TYPE_CHECKING

from ps.config import RunConfig
from ps.errors import ConfigError, Error
from ps.launch.dashboard.routes import Dashboard, serve_dashboard
from ps.launch.job.lifecycle import Job, JobPlan
from ps.launch.job.managed import ManagedJob
from ps.launch.job.restarts import run_with_restarts, select_start
from ps.launch.job.terminal import open_view
from ps.launch.options import RunOptions

if TYPE_CHECKING:  # loads gRPC
    from ps.controller.rpc.service import ControlServer

SERVER_COMMAND = (sys.executable, "-P", "-m", "ps.launch.server")  # -P: user files cannot shadow modules


def run_cluster(
    options: RunOptions,
    *,
    make_control: Callable[[RunConfig], ControlServer] | None = None,
    server: Sequence[str] = SERVER_COMMAND,
) -> int:
    """Run a complete cluster on this machine, or on the hosts of a launcher backend.

    After a server failure, a run with checkpointing restarts from the last checkpoint, or from the beginning if it has
    none yet, up to `max_restarts` times. Must be called in the main thread, because it handles SIGINT, SIGTERM and
    SIGHUP until it returns.

    Args:
        options: The script to run and its settings.
        make_control: Factory for a substitute controller, for tests.
        server: Command line of a server process, for tests.

    Returns:
        0 on success, 2 for an invalid option, or the first failed process's exit code (128 + signal if killed).
    """
    try:
        with ExitStack() as stack:
            dashboard = None
            if options.http is not None or options.page:
                dashboard = stack.enter_context(serve_dashboard(options.http or "127.0.0.1:0", options.read_key()))
            if options.on is not None:
                from ps.launch.engines.placement import place_on_hosts  # imported lazily: local runs do not need it

                options = stack.enter_context(place_on_hosts(options))
            attempts = (replace(options, attempt=number) for number in count())
            return run_with_restarts(
                lambda resume: _run_attempt(next(attempts), make_control, server, dashboard, resume)
            )
    except ConfigError as error:
        print(f"psctl {options.subcommand}: {error}", file=sys.stderr)
        return 2


def _run_attempt(
    options: RunOptions,
    make_control: Callable[[RunConfig], ControlServer] | None,
    server: Sequence[str],
    dashboard: Dashboard | None,
    resume: str | None,
) -> tuple[int, Job | None]:
    try:
        key = options.read_key()
        config, rules = options.check()
        sinks, records = options.make_sinks(), options.record is not None
        config, log, notices = select_start(config, options.state, resume, may_recover=False, records=records)
        options.make_record_dir()
    except (ConfigError, OSError) as error:
        print(f"psctl {options.subcommand}: {error}".replace("\n", " "), file=sys.stderr)
        return 2, None
    from ps.controller.rpc.service import ControlServer  # imported lazily: loads gRPC

    if dashboard is not None and options.page and resume is None:
        dashboard.open()
    host, http = options.place("controller").address, "" if dashboard is None else dashboard.address
    make_control = make_control or partial(ControlServer, host=host, hold=True, key=key, log=log, http=http)
    try:
        with closing(open_view(options.quiet)) as view:
            for line in notices:
                view.note(line)
            with closing(make_control(config)) as control:
                job = ManagedJob(options, JobPlan(config, rules, sinks, key, dashboard), control, view, server)
                return job.run(control.start(), options.script, options.args), job
    except (Error, OSError) as error:
        print(f"psctl {options.subcommand}: {error}", file=sys.stderr)
        return 1, None
