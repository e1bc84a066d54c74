"""Helpers for sweeping the synthetic workload on netlab hosts, each with one worker and one server."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable
from pathlib import Path

from ps.cli.sweep import run_sweep
from ps.experiments.results_loader import Results, read_results
from ps.predict.fit_cost_model import measure
from ps.predict.profile import Measured

SCRIPT = Path(__file__).with_name("synthetic_workload.py")
INTERRUPTED = 130
TEMPLATE = """
name = "{name}-{hosts}-{rate:g}"
script = "{script}"
args = ["--kb", "{kb}", "--clocks", "{clocks}"]
world = "netlab"
seeds = [1]
timeout_s = 300.0

[links]
rate_mbit = {rate}
delay_ms = {delay_ms}

[report]
metric = "clocks"
best = "max"

[run]
workers = {hosts}
servers = "colocated"
compute_s = {compute_s}
"""


def parse_args(doc: str | None, name: str, hosts: list[int], compute_s: float, clocks: int) -> argparse.Namespace:
    """Parse the command line with the given defaults and create the output folder."""
    parser = argparse.ArgumentParser(description=doc, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", type=int, nargs="+", default=hosts)
    parser.add_argument("--rates", type=float, nargs="+", default=[100.0, 1000.0], help="Mbit/s")
    parser.add_argument("--delay-ms", type=float, default=0.0)
    parser.add_argument("--compute-s", type=float, default=compute_s)
    parser.add_argument("--kb", type=int, default=1600)
    parser.add_argument("--clocks", type=int, default=clocks)
    parser.add_argument("--out", type=Path, default=Path(name), help="output folder")
    args = parser.parse_args()
    args.out = args.out.resolve()
    args.out.mkdir(parents=True, exist_ok=True)
    return args


def measure_profiles(args: argparse.Namespace, compressions: Iterable[str]) -> dict[str, Measured]:
    """Profile the synthetic workload once per codec."""
    script_args = ["--kb", str(args.kb)]
    return {
        codec: measure(str(SCRIPT), script_args, {"compute_s": args.compute_s, "compression": codec}, with_check=False)
        for codec in compressions
    }


def run(args: argparse.Namespace, name: str, hosts: int, rate: float, extra_toml: str) -> Results:
    """Sweep the arms defined in `extra_toml` on `hosts` hosts with links of `rate` Mbit/s."""
    folder: Path = args.out / f"{hosts}-hosts-{rate:g}-mbit"
    file = args.out / f"{folder.name}.toml"
    options = {"compute_s": args.compute_s, "kb": args.kb, "clocks": args.clocks, "delay_ms": args.delay_ms}
    file.write_text(TEMPLATE.format(name=name, script=SCRIPT, hosts=hosts, rate=rate, **options) + extra_toml)
    if (code := run_sweep(file, folder, 1)) == INTERRUPTED:
        sys.exit(code)
    return read_results(folder)
