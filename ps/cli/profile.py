"""`psctl profile`: measure a script's per-step costs for timing-only simulation."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import typer

from ps.cli.common import make_parameter, report_errors, with_parameters
from ps.cli.run import RunCommand, config_options
from ps.predict.fit_cost_model import measure
from ps.predict.profile import Costs, Measured, write_profile

DEFAULT_OUTPUT = "profile.json"
FIXED_OPTIONS = ("servers", "workers", "consistency", "trace")  # options that the profiler sets itself
PROFILE_HELP = """Measure the per-step costs of a training script.

Runs SCRIPT briefly three times on this machine and writes a profile for psctl simulate --profile. Accepts the training
options of psctl run, except for servers, workers and consistency, which the profiler chooses.

\b
Example:
  psctl profile --compression onebit -o onebit.json train.py --batch 64
"""


@report_errors("profile")
def profile(**flags: Any) -> int:
    """Profile the script, write the profile file and print a summary."""
    out, script, args = Path(flags.pop("out")), flags.pop("script"), flags.pop("args") or ()
    measured = measure(script, args, {name: text for name, text in flags.items() if text is not None})
    write_profile(measured, out)
    print(format_profile(measured))
    print(out)
    return 0


def format_profile(measured: Measured) -> str:
    """Format a profile as a short multi-line summary."""
    low, high = measured.compute_s[0], measured.compute_s[-1]
    lines = [
        f"{len(measured.parameters)} parameters, {measured.nbytes / 1e6:.2f} MB; {100 * measured.push_share:.3g} % "
        f"pushed and {100 * measured.pull_share:.3g} % pulled ({measured.codec})",
        f"compute: {1e3 * measured.mean_compute_s:.3g} ms per step, {1e3 * low:.3g} to {1e3 * high:.3g}",
    ]
    for name in Costs.model_fields:
        cost = getattr(measured.costs, name)
        lines.append(f"{name}: {cost.median:.3g}, {cost.low:.3g} to {cost.high:.3g}")
    if measured.check is not None:
        lines.append(
            f"two workers: {1e3 * measured.check.measured_s:.3g} ms per step, predicted "
            f"{1e3 * measured.check.predicted_s:.3g} ms"
        )
    return "\n".join(lines)


def add_to(app: typer.Typer) -> None:
    """Register the `profile` command. Arguments after SCRIPT are passed to the script."""
    out = typer.Option(
        DEFAULT_OUTPUT, "--out", "-o", metavar="FILE", help="JSON file to write the measured per-step costs to."
    )
    parameters = [
        make_parameter("out", str, out),
        *(option for option in config_options() if option.name not in FIXED_OPTIONS),
        make_parameter(
            "script", str, typer.Argument(..., metavar="SCRIPT", help="Python training script.", show_default=False)
        ),
        make_parameter(
            "args", list[str], typer.Argument(None, metavar="ARGS", help="Arguments for SCRIPT.", show_default=False)
        ),
    ]
    command = with_parameters(profile, parameters)
    app.command("profile", cls=RunCommand, help=PROFILE_HELP, context_settings={"allow_interspersed_args": False})(
        command
    )
