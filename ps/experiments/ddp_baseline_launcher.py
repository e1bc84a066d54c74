"""Launcher for baseline arms (launch = "ranks"): plain torch.distributed processes without a ps cluster."""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ps.errors import ConfigError
from ps.experiments.cells import Cell
from ps.experiments.metrics_parquet import parse_log_row
from ps.launch.job.run_report import resource_usage
from ps.launch.options import ProcessPlacement, parse_stop_rules, threads_per_worker
from ps.launch.process.supervisor import ProcessExit, Supervisor
from ps.launch.stop_rules import RUN_RANK, MetricReport, RunProgress, StopRule

TICK_S = 0.1


def run(cell: Cell, folder: Path, place: Callable[[str], ProcessPlacement]) -> dict[str, Any]:
    """Run `workers` processes until they exit or a stop rule fires, and return the outcome.

    The first failure terminates the other ranks. Stop rules use the metrics that ranks append to PS_RUN_LOG.
    """
    log = RankLogReader(folder / "run.jsonl", cell.config.workers)
    rules = parse_stop_rules(cell.stop_after, cell.stop_when, cell.patience)
    failed: ProcessExit | None = None
    stopped: str | None = None
    with Supervisor(lambda name, text: None, lambda text: print(text, file=sys.stderr), folder) as supervisor:
        for rank, (argv, env) in enumerate(_commands(cell, log.path, place)):
            supervisor.start(f"worker {rank}", argv, env)
        while supervisor.running:
            for exit in supervisor.wait(TICK_S):
                if exit.code != 0 and stopped is None and failed is None:
                    failed = exit
                    supervisor.terminate()
            if stopped is None and failed is None and (stopped := log.poll(rules)) is not None:
                supervisor.terminate()
            if supervisor.signals:
                supervisor.kill()
        processes = resource_usage(supervisor.exits)
    log.poll([])
    exit_reason = "all ranks are done" if failed is None else f"{failed.name}: {failed.description}"
    return {
        "exit_code": 0 if failed is None else failed.shell_code,
        "reason": stopped or exit_reason,
        "lost": None,
        "seconds": log.seconds,
        "began": log.first_row_s,
        "clocks": [clock or max(log.clocks) for clock in log.clocks],  # assume that silent ranks kept pace
        "restarts": {},
        "checksum": None,
        "peers": {},
        "processes": processes,
    }


@dataclass
class RankLogReader:
    """An incremental reader of the metrics log that the ranks append to."""

    path: Path
    size: int
    clocks: list[int] = field(init=False)  # latest clock logged by each rank
    first_row_s: float | None = None  # `seconds` when the first row arrived; the ranks' timestamps use another origin
    started: float = field(default_factory=time.monotonic)
    _offset: int = 0  # in bytes
    _lines: int = 0

    def __post_init__(self) -> None:
        self.path.write_text("")
        self.clocks = [0] * self.size

    @property
    def seconds(self) -> float:
        """The time in seconds since the run started."""
        return time.monotonic() - self.started

    def poll(self, rules: list[StopRule]) -> str | None:
        """Read new rows and return the reason to stop if a rule fires. Raise ConfigError for an invalid row."""
        with self.path.open("rb") as file:
            file.seek(self._offset)
            new = file.read()
        complete_lines = new[: new.rfind(b"\n") + 1]
        self._offset += len(complete_lines)
        reports = []
        for line in complete_lines.splitlines():
            self._lines += 1
            if (row := parse_log_row(line, self.path, self._lines)) is None:
                continue
            if not RUN_RANK <= row["rank"] < self.size:
                raise ConfigError(f"{self.path}:{self._lines}: rank: expected 0 to {self.size - 1}, got {row['rank']}")
            reports.append(MetricReport(row["seconds"], row["rank"], row["clock"], row["name"], row["value"]))
        for report in reports:
            if report.rank != RUN_RANK:
                self.clocks[report.rank] = max(self.clocks[report.rank], report.clock)
        if reports and self.first_row_s is None:
            self.first_row_s = self.seconds
        clocks = [clock for clock in self.clocks if clock] or [0]  # ignore ranks that have logged nothing
        progress = RunProgress(self.seconds, clocks, [])
        return next((reason for rule in rules if (reason := rule.reason(progress, reports)) is not None), None)


def _commands(
    cell: Cell, log: Path, place: Callable[[str], ProcessPlacement]
) -> list[tuple[list[str], dict[str, str]]]:
    """Return the command line and environment for each rank."""
    size = cell.config.workers
    variables = {
        "MASTER_ADDR": place("worker 0").address,
        "MASTER_PORT": str(_free_port()),
        "WORLD_SIZE": str(size),
        "PS_RUN_LOG": str(log),
        "PS_SEED": str(cell.seed),
        "PYTHONUNBUFFERED": "1",
        "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", threads_per_worker(size)),
    }
    commands = []
    for rank in range(size):
        placement = place(f"worker {rank}")
        # On an emulated host, keep gloo from choosing the loopback interface.
        device = {"GLOO_SOCKET_IFNAME": "eth0"} if placement.command else {}
        env = {**os.environ, **variables, **device, "RANK": str(rank), "LOCAL_RANK": str(rank)}
        commands.append(([*placement.command, sys.executable, cell.script, *cell.args], env))
    return commands


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port
