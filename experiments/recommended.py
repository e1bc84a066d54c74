"""Validate `psctl recommend` by running all of its candidate configurations on rate-limited hosts.

    python experiments/recommended.py --hosts 3 4 --rates 100 1000 --out recommended    # requires root and netlab

Each host runs one worker with a synthetic workload, and one server. Step times are means. The last lines show how much
slower the recommended configuration is than the fastest measured one.
"""

from __future__ import annotations

import argparse
from math import isfinite

from netlab_sweep import measure_profiles, parse_args, run  # type: ignore[import-not-found]  # sibling module

from ps.cluster.colocated_server_counts import COLOCATED
from ps.experiments.config_file import Link
from ps.experiments.results_loader import Results
from ps.experiments.run_metrics import steps_per_s
from ps.experiments.tables import ReportTable, Row, markdown
from ps.predict.profile import Measured
from ps.predict.recommend import COMPRESSIONS, Rated, advise

ARM = """
[[compare]]
name = "{setting.consistency}, {setting.compression}"
consistency = "{setting.consistency}{steps}"
compression = "{setting.compression}"
"""


def arm_toml(rated: Rated) -> str:
    """Return a candidate's [[compare]] entry. The workload has no optimizer, so local steps need `local_lr`."""
    return ARM.format(
        setting=rated.setting, steps=",local_lr=0.1" if rated.setting.consistency.startswith("local") else ""
    )


def measured_s(results: Results, rated: Rated) -> float:
    """Return a candidate's measured mean step time in seconds, or NaN if its run failed."""
    runs = results.final(f"{rated.setting.consistency}, {rated.setting.compression}")
    return next((run.cell.config.workers / steps_per_s(run) for run in runs if run.problem is None), float("nan"))


def compare(args: argparse.Namespace, hosts: int, rate: float, profiles: dict[str, Measured]) -> tuple[list[Row], str]:
    """Run every candidate on `hosts` hosts at `rate` Mbit/s. Return the table rows and a one-line summary."""
    advice = advise(profiles, hosts, Link(rate_mbit=rate, delay_ms=args.delay_ms), [COLOCATED])
    results: Results = run(args, "recommended", hosts, rate, "".join(arm_toml(rated) for rated in advice.rated))
    rows: list[Row] = []
    times = [measured_s(results, rated) for rated in advice.rated]
    for rated, real_s in zip(advice.rated, times, strict=True):
        clock_s = rated.predicted.clock_s
        columns = (f"{1e3 * real_s:.1f}", f"{1e3 * clock_s:.1f}", f"{100 * (clock_s / real_s - 1):+.1f} %")
        rows.append((str(hosts), f"{rate:g}", rated.setting.consistency, rated.setting.compression, *columns))
        print(*rows[-1], sep=" | ", flush=True)
    finished = [(real_s, rated.setting) for real_s, rated in zip(times, advice.rated, strict=True) if isfinite(real_s)]
    best_s, best = min(finished, key=lambda pair: pair[0])
    summary = f"{hosts} hosts, {rate:g} Mbit/s: recommended {advice.rated[0].setting}, {1e3 * times[0]:.1f} ms/step; "
    slowdown = times[0] / best_s - 1
    return rows, summary + f"{slowdown:.1%} slower than the best ({best}, {1e3 * best_s:.1f} ms)"


def main() -> None:
    args = parse_args(__doc__, "recommended", hosts=[3, 4], compute_s=0.1, clocks=60)
    profiles = measure_profiles(args, COMPRESSIONS)
    comparisons = [compare(args, hosts, rate, profiles) for hosts in args.hosts for rate in args.rates]
    head = ("hosts", "Mbit/s", "consistency", "compression", "measured ms", "predicted ms", "error")
    print(markdown(ReportTable("All settings", head, tuple(row for rows, _ in comparisons for row in rows))))
    print(*(summary for _, summary in comparisons), sep="\n")


if __name__ == "__main__":
    main()
