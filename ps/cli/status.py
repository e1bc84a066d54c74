"""`psctl status`: show the state of a running cluster as tables or JSON."""

from __future__ import annotations

import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

import typer

from ps.cli.common import CONTROLLER_HELP, key_flag, report_errors
from ps.control.addresses import is_wildcard, join_address, split_address
from ps.control.admin_client import fetch_status
from ps.errors import ConfigError, DeadlineError
from ps.strict_json import json_text
from ps.transport.key import Key, key_in
from ps.units import format_memory
from ps.web.auth import login_link

WATCH_S = 1.0
TABLE_GAUGES = ("table_rows", "table_memory", "table_evictions")  # gauge names
CLEAR_SCREEN = "\x1b[H\x1b[2J"  # ANSI sequence that clears the screen


@report_errors("status")
def status(
    controller: str = typer.Argument(
        ..., envvar="PS_CONTROLLER", metavar="HOST:PORT", help=CONTROLLER_HELP, show_default=False, show_envvar=False
    ),
    key: str = key_flag(),
    watch: bool = typer.Option(False, "--watch", help="Refresh every second until the job ends."),
    page: bool = typer.Option(False, "--dashboard", "--page", help="Print a link to the job's dashboard and exit."),
    as_json: bool = typer.Option(False, "--json", help="Print the status as JSON, one line per refresh."),
) -> int:
    """Show the status of a running cluster.

    Exits with code 1 if the controller is unreachable. With --watch, runs until the job ends or the controller exits.
    """
    cluster_key = key_in(key)
    snapshot: Mapping[str, Any] | None = None
    while True:
        try:
            snapshot = fetch_status(controller, key=cluster_key)
        except DeadlineError:
            if snapshot is None:
                raise
            print(f"The controller at {controller} has exited: its job ended or it was terminated.", flush=True)
            return 0
        if page:
            print(_dashboard_url(controller, snapshot, cluster_key))
            return 0
        if as_json:
            print(json_text(snapshot), flush=True)
        else:
            print((CLEAR_SCREEN if watch and sys.stdout.isatty() else "") + format_status(snapshot), flush=True)
        if not watch or snapshot["stopped"] is not None:
            return 0
        time.sleep(WATCH_S)


def _dashboard_url(controller: str, snapshot: Mapping[str, Any], key: Key | None) -> str:
    """Return the dashboard's URL. Raise ConfigError if the controller serves no dashboard."""
    if not snapshot.get("http"):
        raise ConfigError(f"--dashboard: The controller at {controller} has no dashboard. Start it with --http.")
    host, port = split_address("http", snapshot["http"])
    if is_wildcard(host):
        host = split_address("controller", controller)[0]
    return login_link(join_address(host, port), key)


def format_status(snapshot: Mapping[str, Any]) -> str:
    """Format a cluster status as tables of workers, servers and agents, followed by a job summary."""
    workers = [("worker", "state", "clock", "silent for", "logged")]
    for worker in snapshot["workers"]:
        silent = "-" if worker["silent_s"] < 0 else f"{worker['silent_s']:.1f} s"
        logged = " ".join(f"{name}={value:.4g}" for name, value in worker["logged"].items())
        workers.append((str(worker["rank"]), worker["state"], str(worker["clock"]), silent, logged or "-"))
    columns = [name for name in ("shard", "state", "address", "follower") if name in snapshot["servers"][0]]
    servers = [["server", *columns[1:]]]
    servers += [[str(server[name]) or "-" for name in columns] for server in snapshot["servers"]]
    for row, server in zip(servers[1:], snapshot["servers"], strict=True):
        row[-1] += "" if server.get("protected", True) else ", unprotected"
    agents = [("agent", "state", "worker", "directory")]
    for agent in snapshot.get("agents", ()):
        agent_name, rank = f"{agent['host']}, pid {agent['pid']}", "-" if agent["rank"] < 0 else str(agent["rank"])
        agents.append((agent_name, agent["state"], rank, agent["directory"]))
    state = "running"
    if snapshot["stopped"] is not None:
        state = ("failed: " if snapshot["failed"] else "stopped: ") + str(snapshot["stopped"]).partition("\n")[0]
    job = f"job {state}; refused peers: {snapshot['refused']}; rejected messages: {snapshot['rejected']}"
    if (submitted := snapshot.get("submitted")) is not None:
        command = shlex.join([submitted["script"], *submitted["args"]])
        job = f"{'' if submitted['begun'] else 'pending: '}{command}, submitted by {submitted['by']}\n{job}"
    for name, rows, nbytes, evictions in reversed(table_sizes(snapshot)):
        evicted = f", {evictions:,.0f} evicted" if evictions else ""
        job = f"table {name!r}: {rows:,.0f} rows, {format_memory(nbytes)}{evicted}\n{job}"
    if (memory := snapshot.get("memory")) is not None:
        job = f"memory: {memory['words']}\n{job}"
    agent_lines = [*align_columns(agents), ""] if len(agents) > 1 else []
    return "\n".join([*align_columns(workers), "", *align_columns(servers), "", *agent_lines, job])


def table_sizes(snapshot: Mapping[str, Any]) -> list[tuple[str, float, float, float]]:
    """Return (name, rows, bytes, evicted rows) for each embedding table, summed over the servers' last reports."""
    sizes: dict[str, dict[str, float]] = {}
    for metrics in snapshot.get("metrics", {}).values():
        for name, labels, value in metrics["gauges"]:
            if name in TABLE_GAUGES:
                size = sizes.setdefault(labels.get("table", ""), dict.fromkeys(TABLE_GAUGES, 0.0))
                size[name] += value
    return [(name, *(size[gauge] for gauge in TABLE_GAUGES)) for name, size in sorted(sizes.items())]  # type: ignore[misc]


def align_columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Format rows as lines of left-aligned columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


def add_to(app: typer.Typer) -> None:
    """Register the `status` command."""
    app.command("status")(status)
