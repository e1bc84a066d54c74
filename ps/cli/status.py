"""`psctl status`: what a cluster is doing, as a table or as JSON."""

from __future__ import annotations

import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

import typer

from ps.cli.common import CONTROLLER_HELP, key_flag, one_line
from ps.control.addresses import is_every_address, joined, split_address
from ps.control.admin_client import fetch_status
from ps.errors import ConfigError, DeadlineError
from ps.strict_json import json_text
from ps.transport.key import Key, key_in
from ps.units import format_memory
from ps.web.auth import link

WATCH_S = 1.0
OF_TABLES = ("table_rows", "table_memory", "table_evictions")  # metrics
CLEAR = "\x1b[H\x1b[2J"  # cursor to the top, nothing below it


@one_line("status")
def status(
    controller: str = typer.Argument(
        ..., envvar="PS_CONTROLLER", metavar="HOST:PORT", help=CONTROLLER_HELP, show_default=False, show_envvar=False
    ),
    key: str = key_flag(),
    watch: bool = typer.Option(False, "--watch", help="Again every second, until the job is over."),
    page: bool = typer.Option(False, "--dashboard", "--page", help="Print a link to the job's dashboard and exit."),
    as_json: bool = typer.Option(False, "--json", help="One JSON object (with --watch: a line each), for programs."),
) -> int:
    """Show what the cluster of a controller is doing.

    Exit code 1, with one line, when nobody answers there. --watch ends with the job, or when the controller has left.
    """
    checked = key_in(key)
    seen: Mapping[str, Any] | None = None
    while True:
        try:
            seen = fetch_status(controller, key=checked)
        except DeadlineError:
            if seen is None:
                raise
            print(f"the controller at {controller} has left: its job is over, or it was ended", flush=True)
            return 0
        if page:
            print(_link(controller, seen, checked))
            return 0
        if as_json:
            print(json_text(seen), flush=True)
        else:
            print((CLEAR if watch and sys.stdout.isatty() else "") + report(seen), flush=True)
        if not watch or seen["stopped"] is not None:
            return 0
        time.sleep(WATCH_S)


def _link(controller: str, seen: Mapping[str, Any], key: Key | None) -> str:
    """Raises: ConfigError where there is no page."""
    if not seen.get("http"):
        raise ConfigError(f"--dashboard: The controller at {controller} has no dashboard. Start it with --http.")
    host, port = split_address("http", seen["http"])
    if is_every_address(host):
        host = split_address("controller", controller)[0]
    return link(joined(host, port), key)


def report(seen: Mapping[str, Any]) -> str:
    """The tables of workers, servers and agents, and lines on the job."""
    workers = [("worker", "state", "clock", "silent for", "logged")]
    for worker in seen["workers"]:
        silent = "-" if worker["silent_s"] < 0 else f"{worker['silent_s']:.1f} s"
        logged = " ".join(f"{name}={value:.4g}" for name, value in worker["logged"].items())
        workers.append((str(worker["rank"]), worker["state"], str(worker["clock"]), silent, logged or "-"))
    shown = [name for name in ("shard", "state", "address", "follower") if name in seen["servers"][0]]
    servers = [["server", *shown[1:]]]
    servers += [[str(server[name]) or "-" for name in shown] for server in seen["servers"]]
    agents = [("agent", "state", "worker", "runs scripts of")]
    for agent in seen.get("agents", ()):
        who, rank = f"{agent['host']}, pid {agent['pid']}", "-" if agent["rank"] < 0 else str(agent["rank"])
        agents.append((who, agent["state"], rank, agent["directory"]))
    state = "running"
    if seen["stopped"] is not None:
        state = ("failed: " if seen["failed"] else "stopped: ") + str(seen["stopped"]).partition("\n")[0]
    job = f"job {state}; refused peers: {seen['refused']}; rejected messages: {seen['rejected']}"
    if (submitted := seen.get("submitted")) is not None:
        what = shlex.join([submitted["script"], *submitted["args"]])
        job = f"{'' if submitted['begun'] else 'not begun: '}{what}, submitted by {submitted['by']}\n{job}"
    for name, rows, nbytes, gone in reversed(tables(seen)):
        evicted = f", {gone:,.0f} have gone" if gone else ""
        job = f"table {name!r}: {rows:,.0f} rows, {format_memory(nbytes)}{evicted}\n{job}"
    if (bill := seen.get("memory")) is not None:
        job = f"memory: {bill['words']}\n{job}"
    more = [*aligned(agents), ""] if len(agents) > 1 else []
    return "\n".join([*aligned(workers), "", *aligned(servers), "", *more, job])


def tables(seen: Mapping[str, Any]) -> list[tuple[str, float, float, float]]:
    """Name, rows, bytes and rows that have gone of each, on all servers together, as they have last told."""
    sizes: dict[str, dict[str, float]] = {}
    for told in seen.get("metrics", {}).values():
        for name, labels, value in told["gauges"]:
            if name in OF_TABLES:
                size = sizes.setdefault(labels.get("table", ""), dict.fromkeys(OF_TABLES, 0.0))
                size[name] += value
    return [(name, *(size[one] for one in OF_TABLES)) for name, size in sorted(sizes.items())]  # type: ignore[misc]


def aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """Columns as wide as their widest cell."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]


def add_to(app: typer.Typer) -> None:
    """Adds the command."""
    app.command("status")(status)
