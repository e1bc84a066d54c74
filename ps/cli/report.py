"""`psctl report`: generate reports, tables and plots from the results of a sweep."""

from __future__ import annotations

from pathlib import Path

import typer

from ps.cli.common import report_errors
from ps.experiments.report import collect_warnings, format_progress, write_report
from ps.experiments.results_loader import read_results


@report_errors("report")
def report(
    folder: str = typer.Argument(
        ..., metavar="DIR", help="Directory of per-run metrics written by psctl sweep.", show_default=False
    ),
    out: str = typer.Option(None, metavar="FOLDER", help="Output directory. [default: DIR/report]", show_default=False),
) -> int:
    """Generate a report from the results of a sweep.

    Writes report.html, report.md, summary.csv, summary.tex (booktabs) and figures/*.pdf. For an unfinished sweep,
    reports the completed runs and notes the missing ones. Requires paramserver[experiments].
    """
    results = read_results(Path(folder))
    html_path, findings = write_report(results, Path(out) if out else Path(folder) / "report")
    for text in (format_progress(results), *collect_warnings(results), *findings):
        print(text)
    print(html_path)
    return 0


def add_to(app: typer.Typer) -> None:
    """Register the `report` command."""
    app.command("report")(report)
