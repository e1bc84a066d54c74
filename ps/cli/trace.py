"""`psctl trace`: export the timing spans of a traced run in Chrome trace format."""

from __future__ import annotations

from pathlib import Path

import typer

from ps.cli.common import report_errors
from ps.errors import ConfigError
from ps.experiments.tables import markdown
from ps.experiments.trace_export import chrome_trace, latency_table, read_peers
from ps.strict_json import json_text

DIR_HELP = "Log directory with the timing spans of a traced run: ps-logs/..., or cells/ID in a sweep."
OUT_HELP = "Timeline file to write, to open in ui.perfetto.dev or chrome://tracing."


@report_errors("trace")
def trace(
    folder: str = typer.Argument(..., metavar="DIR", help=DIR_HELP, show_default=False),
    out: str = typer.Option("trace.json", "--out", "-o", metavar="FILE", help=OUT_HELP),
) -> int:
    """Export the timeline of a traced run for Perfetto.

    Enable tracing with psctl run --trace true, or with trace = true in an experiment's [run] table. Each worker and
    server keeps its last 4096 spans. Also prints message, encoding and commit latencies by size.
    """
    peers = read_peers(Path(folder))
    try:
        Path(out).write_text(json_text(chrome_trace(peers)))
    except OSError as error:
        raise ConfigError(f"--out: {out} cannot be written: {error.strerror or error}") from None
    print(markdown(latency_table(peers)))
    print(out)
    return 0


def add_to(app: typer.Typer) -> None:
    """Register the `trace` command."""
    app.command("trace")(trace)
