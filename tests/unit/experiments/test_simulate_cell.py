"""Tests for fault injection in simulated cells."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from ps.errors import ConfigError
from ps.experiments.cells import expand_arms, final_cells
from ps.experiments.config_file import read_experiment
from ps.experiments.simulate_cell import VirtualRun
from ps.launch.job.sink_fanout import SinkFanout
from ps.launch.options import parse_stop_rules

SCRIPT = """
import numpy as np
import ps

with ps.connect() as client:
    client.register({"w": np.zeros(4, np.float32)})
    while client.clock < (20, 60)[client.rank] and not client.should_stop:
        client.push({"w": client.pull()["w"]})
        client.tick()
"""
FILE = """
name = "e"
script = "train.py"
max_restarts = 2

[run]
workers = 2
consistency = "async"
optimizer = "sgd:lr=0.1"
compute_s = 0.5

[report]
metric = "loss"
best = "min"
"""


def simulate(folder: Path, head: str, *faults: tuple[int, str]) -> dict[str, Any]:
    """Simulate FILE, prefixed with `head`, and return the outcome. Worker 0 runs 20 steps and worker 1 runs 60."""
    (folder / "train.py").write_text(SCRIPT)
    tables = "".join(f'[[faults]]\nclock = {clock}\nkill = "{peer}"\n' for clock, peer in faults)
    (folder / "e.toml").write_text(head + FILE + tables)
    experiment = read_experiment(folder / "e.toml")
    [cell] = final_cells(experiment, folder, {name: {} for name in expand_arms(experiment)})
    rules = parse_stop_rules(cell.stop_after, cell.stop_when, cell.patience)
    return VirtualRun(cell, SinkFanout({}, pytest.fail), rules).execute()


def test_finished_worker_is_not_restarted(tmp_path: Path) -> None:
    result = simulate(tmp_path, "", (40, "worker:0"))
    assert (result["exit_code"], result["restarts"], result["clocks"]) == (0, {}, [20, 60])


def test_dead_worker_is_not_killed_twice(tmp_path: Path) -> None:
    result = simulate(tmp_path, "", (10, "worker:0"), (10, "worker:0"))
    assert (result["exit_code"], result["restarts"]) == (0, {0: 1})


def test_untriggered_fault_fails_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    result = simulate(tmp_path, "", (10, "worker:1"), (500, "worker:0"))
    assert (result["exit_code"], result["restarts"]) == (1, {1: 1})
    assert result["reason"].startswith(
        "faults: 1 of 2 not injected: kill worker:0 at clock 500. The run ended at clocks 20 to "
    )
    assert result["reason"] in capsys.readouterr().err


def test_stopping_before_fault_fails_run(tmp_path: Path) -> None:
    result = simulate(tmp_path, 'stop_after = "5s"\n', (30, "worker:1"))
    assert result["exit_code"] == 1 and result["restarts"] == {}
    assert "kill worker:1 at clock 30" in result["reason"]
    assert result["reason"].endswith(": --stop-after 5s is reached")


def test_fault_at_or_after_clock_limit_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"faults: expected a clock below 30, where stop_after ends the run, got 30"):
        simulate(tmp_path, 'stop_after = "30clocks"\n', (30, "worker:1"))


def test_lost_peer_is_not_the_cause_if_a_fault_was_missed(tmp_path: Path) -> None:
    assert simulate(tmp_path, "", (10, "server:0"))["lost"] == "server:0"
    assert simulate(tmp_path, "", (10, "server:0"), (500, "worker:0"))["lost"] is None
