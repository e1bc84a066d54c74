"""The subprocess that runs one sweep cell: `python -m ps.experiments.run_cell FOLDER` reads FOLDER/cell.json."""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from ps.config import RunConfig
from ps.controller.rpc.service import ControlServer
from ps.errors import ConfigError, Error
from ps.experiments import ddp_baseline_launcher, netlab, rootless_net_emulation
from ps.experiments.cells import Cell, file_sha256
from ps.experiments.config_file import Fault, Links
from ps.experiments.metrics_parquet import SYSTEM_METRICS_INTERVAL_S, build_points, read_log, time_axis, write_points
from ps.experiments.simulate_cell import run_virtual
from ps.experiments.sweep_scheduler import read_json_object, write_whole
from ps.launch.options import ProcessPlacement, RunOptions, ScheduledFault
from ps.launch.process.supervisor import Supervisor
from ps.launch.run import run_cluster
from ps.strict_json import json_text


def main() -> int:
    """Run the cell and return its exit code, or 2 if it could not be started."""
    parser = argparse.ArgumentParser(prog="ps.experiments.run_cell", description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--inside", action="store_true", help="already running inside the cell's emulated network")
    parser.add_argument("--slot", type=int, default=0, help="job slot, unique among the sweep's running cells")
    args = parser.parse_args()
    folder: Path = args.folder
    try:
        cell = Cell.model_validate_json((folder / "cell.json").read_text())
        if file_sha256(Path(cell.script)) != cell.script_sha256:
            raise ConfigError("script: The file changed after the sweep started. Restart the sweep.")
        if cell.world == "netlab" and not args.inside:
            network = netlab.network_name(folder.parent.parent, args.slot)
            command = [sys.executable, "-m", "ps.experiments.run_cell", "--inside", str(folder)]
            return netlab.run_in_network(cell, network, command)
        environment = read_json_object(folder.parent.parent / "environment.json")
        outcome = _run(cell.with_isolated_checkpoints(), folder)
        write_results(cell, folder, outcome, environment)
    except (Error, OSError) as error:
        print(f"{folder}: {error}", file=sys.stderr)
        return 2
    code: int = outcome["exit_code"]
    return code


def write_results(cell: Cell, folder: Path, outcome: dict[str, Any], environment: dict[str, Any]) -> None:
    """Write points.parquet and then outcome.json, which marks the cell as finished. Both writes are atomic."""
    rows = read_log(folder / "run.jsonl")
    start_s = outcome["began"] or 0.0
    if cell.launch == "ranks":  # their timestamps use a different origin
        start_s = min((row["seconds"] for row in rows), default=0.0)
    write_points(
        build_points(cell, rows, time_axis(cell, outcome["links"]), start_s), environment, folder / "points.parquet"
    )
    write_whole(folder / "outcome.json", json_text(outcome))


def _run(cell: Cell, folder: Path) -> dict[str, Any]:
    if cell.world == "virtual":
        outcome = run_virtual(cell, folder)
        read_end_event(folder / "run.jsonl")
        return {**outcome, "links": "virtual"}
    if cell.world == "netlab":
        return {**_run_processes(cell, folder, netlab.make_placement(cell)), "links": "netlab"}
    if cell.links == Links():
        return {**_run_processes(cell, folder, lambda name: ProcessPlacement()), "links": "none"}
    return {
        **_run_processes(cell, folder, rootless_net_emulation.make_placement(cell, folder)),
        "links": "token bucket",
    }


def read_end_event(path: Path) -> dict[str, Any]:
    """Return the final "end" event of a run.jsonl. Raise ConfigError if the log is truncated."""
    *_, last = path.read_bytes().splitlines() or [b""]
    try:
        row = json.loads(last)
    except ValueError:
        row = None
    if not isinstance(row, dict) or row.get("event") != "end":
        raise ConfigError(f"{path}: The log is truncated. Check for a full disk, then rerun the sweep.")
    return row


def _run_processes(cell: Cell, folder: Path, place: Callable[[str], ProcessPlacement]) -> dict[str, Any]:
    if cell.launch == "ranks":
        return ddp_baseline_launcher.run(cell, folder, place)
    controllers: list[ControlServer] = []

    def control(config: RunConfig) -> ControlServer:
        controllers.append(ControlServer(config, host=place("controller").address, hold=True))
        return controllers[-1]

    options = RunOptions(
        cell.script,
        tuple(cell.args),
        cell.run_options,
        stop_after=cell.stop_after,
        stop_when=cell.stop_when,
        patience=cell.patience,
        max_restarts=cell.max_restarts,
        log_dir=str(folder / "logs"),
        quiet=True,
        metrics_interval_s=SYSTEM_METRICS_INTERVAL_S,
        faults=tuple(
            ScheduledFault(fault.clock, fault.words, partial(_inject_fault, cell, fault)) for fault in cell.faults
        ),
        place=place,
    )
    code = run_cluster(options, make_control=control)
    for log in (folder / "logs").glob("*/*"):
        shutil.move(log, folder / log.name)
    shutil.rmtree(folder / "logs", ignore_errors=True)
    if code and not (folder / "run.jsonl").exists():
        sys.exit(code)  # startup failed, and the error has already been printed
    end_event = read_end_event(folder / "run.jsonl")
    fields = {
        name: end_event[name] for name in ("reason", "lost", "seconds", "began", "clocks", "restarts", "processes")
    }
    return {"exit_code": code, **fields, "checksum": None, "peers": controllers[0].status()["metrics"]}


def _inject_fault(cell: Cell, fault: Fault, supervisor: Supervisor) -> None:
    if fault.cut is None:
        supervisor.signal(fault.killed, signal.SIGKILL)
    else:
        netlab.partition_host(cell.hosts[fault.cut], fault.seconds or 0.0)


if __name__ == "__main__":
    sys.exit(main())
