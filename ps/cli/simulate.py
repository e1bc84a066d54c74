"""`psctl simulate`: run an experiment in virtual time, with real training or with timing only."""

from __future__ import annotations

from pathlib import Path

import typer

from ps.cli.common import report_errors
from ps.cli.sweep import JOBS_HELP, run_sweep
from ps.experiments.config_file import in_virtual_time, parse_experiment, read_experiment
from ps.experiments.sweep_scheduler import FOLDER
from ps.experiments.tables import markdown
from ps.launch.config_file import read_text
from ps.predict.profile import read_profile
from ps.predict.simulate import CLOCKS, check_workers, predict_experiment, prediction_table, write_csv

OUT_HELP = f"Results directory, or CSV file with --profile. [default: {FOLDER}/NAME-virtual, or NAME-predicted.csv]"
PROFILE_HELP = "Simulate timing only, using this output of psctl profile. Repeat for each codec in the experiment."
CLOCKS_HELP = "Number of clocks (training steps) to simulate per worker with --profile."


@report_errors("simulate")
def simulate(
    file: Path = typer.Argument(
        ..., metavar="FILE", help="TOML file that lists the training configurations to compare.", show_default=False
    ),
    profile: list[Path] = typer.Option([], metavar="FILE", help=PROFILE_HELP, show_default=False),
    clocks: int = typer.Option(CLOCKS, metavar="N", min=1, help=CLOCKS_HELP),
    out: Path | None = typer.Option(None, "--out", "-o", metavar="PATH", help=OUT_HELP, show_default=False),
    jobs: int | None = typer.Option(None, metavar="N", min=1, help=JOBS_HELP, show_default=False),
) -> int:
    """Run an experiment in the simulator.

    Works like psctl sweep, but always uses virtual time, regardless of the file's `world` key. View the results with
    psctl report DIR.

    With --profile, no training is done. Instead, the step time of each configuration is predicted, for any number of
    workers.
    """
    if not profile:
        experiment = parse_experiment(file, in_virtual_time(file, read_text(str(file))))
        check_workers(experiment, file.parent)
        return run_sweep(file, out if out is not None else Path(FOLDER) / f"{experiment.name}-virtual", jobs, True)
    experiment = read_experiment(file)
    predictions = predict_experiment(experiment, file.parent, [read_profile(path) for path in profile], clocks)
    target = out if out is not None else Path(f"{experiment.name}-predicted.csv")
    write_csv(predictions, target)
    print(markdown(prediction_table(predictions)))
    print(target)
    return 0


def add_to(app: typer.Typer) -> None:
    """Register the `simulate` command."""
    app.command("simulate")(simulate)
