"""Compare predicted and measured step times of a synthetic workload on rate-limited hosts.

    python experiments/predicted.py --hosts 2 4 --rates 100 1000 --out predicted    # requires root and netlab

Each host runs one worker and one server. The script profiles the workload, measures it on netlab like `psctl sweep`,
predicts the same experiment like `psctl simulate --profile`, and prints a Markdown table.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from statistics import mean, median

from netlab_sweep import measure_profiles, parse_args, run  # type: ignore[import-not-found]  # sibling module

from ps.experiments.results_loader import Results
from ps.experiments.tables import ReportTable, Row, markdown
from ps.predict.fit_cost_model import WARM_UP
from ps.predict.profile import Measured
from ps.predict.simulate import predict_experiment

COMPRESSIONS = ("none", "onebit")
EXTRA_TOML = """
trace = true

[grid]
consistency = ["bsp", "async"]
compression = ["none", "onebit"]
"""


def step_s(results: Results, arm: str) -> tuple[float, float]:
    """Return an arm's median and mean step time over all workers and seeds, or NaN if it failed."""
    durations = [
        span.end - span.start
        for run in results.final(arm)
        for peer, snapshot in run.peers.items()
        if run.problem is None and peer.startswith("worker:")
        for span in [span for span in snapshot.spans if span.name == "step"][WARM_UP:]
    ]
    return (median(durations), mean(durations)) if durations else (float("nan"), float("nan"))


def compare(args: argparse.Namespace, hosts: int, rate: float, profiles: Iterable[Measured]) -> list[Row]:
    """Measure and predict every arm on `hosts` hosts with links of `rate` Mbit/s, and return the table rows."""
    results: Results = run(args, "predicted", hosts, rate, EXTRA_TOML)
    rows: list[Row] = []
    for prediction in predict_experiment(results.experiment, args.out, profiles, args.clocks):
        real = step_s(results, prediction.arm)
        errors = [f"{100 * (prediction.clock_s / real_s - 1):+.1f} %" for real_s in real]
        columns = (*(f"{1e3 * real_s:.1f}" for real_s in real), f"{1e3 * prediction.clock_s:.1f}", *errors)
        rows.append((str(hosts), f"{rate:g}", prediction.arm, *columns))
        print(*rows[-1], sep=" | ", flush=True)
    return rows


def main() -> None:
    args = parse_args(__doc__, "predicted", hosts=[2, 3, 4, 6], compute_s=0.05, clocks=100)
    profiles = measure_profiles(args, COMPRESSIONS).values()
    rows = [row for hosts in args.hosts for rate in args.rates for row in compare(args, hosts, rate, profiles)]
    head = ("hosts", "Mbit/s", "arm", "median ms", "mean ms", "predicted ms", "error vs. median", "error vs. mean")
    print(markdown(ReportTable("Predicted", head, tuple(rows))))


if __name__ == "__main__":
    main()
