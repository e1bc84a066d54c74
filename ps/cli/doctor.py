"""`psctl doctor`: diagnose problems with this machine or a cluster and suggest fixes.

Dependencies may be missing or broken, so none is imported before it has been checked.
"""

from __future__ import annotations

import sys
from dataclasses import asdict

import typer

from ps.cli.common import DEFAULT_PORT, key_flag, report_errors
from ps.control.addresses import split_address
from ps.doctor.run_checks import run_all_checks
from ps.strict_json import json_text

CLEAR_LINE = "\r\x1b[K"  # ANSI sequence that clears the current line


@report_errors("doctor")
def doctor(
    controller: str = typer.Option(
        None,
        envvar="PS_CONTROLLER",
        metavar="HOST:PORT",
        help="Also check the cluster of the controller at this address.",
        show_envvar=False,
    ),
    key: str = key_flag(),
    as_json: bool = typer.Option(False, "--json", help="Print the findings as JSON."),
) -> int:
    """Check this machine, and optionally a cluster, for problems.

    Prints one line per check with its result (ok, warning or problem) and a suggested fix. Exits with code 1 if any
    check finds a problem.
    """
    if controller:
        split_address("--controller", controller)
    is_terminal = sys.stderr.isatty()

    def show_progress(text: str) -> None:
        if is_terminal:
            print(f"{CLEAR_LINE}Checking {text} ...", end="", file=sys.stderr, flush=True)

    findings = []
    for finding in run_all_checks(controller or None, DEFAULT_PORT, key, show_progress):
        findings.append(finding)
        if is_terminal:
            print(CLEAR_LINE, end="", file=sys.stderr, flush=True)
        if not as_json:
            print(finding, flush=True)
    problems = sum(finding.level == "problem" for finding in findings)
    if is_terminal:
        print(CLEAR_LINE, end="", file=sys.stderr, flush=True)
    if as_json:
        print(json_text({"problems": problems, "findings": [asdict(finding) for finding in findings]}))
    return int(problems > 0)


def add_to(app: typer.Typer) -> None:
    """Register the `doctor` command."""
    app.command("doctor")(doctor)
