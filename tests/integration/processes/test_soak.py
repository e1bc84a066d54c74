"""An elastic job on five emulated hosts with a fault every minute, and the checks that judge it."""

import json
import subprocess
import sys

import numpy as np
import pytest

from benchmarks.emulated_hosts import CHECKOUT
from benchmarks.soak.__main__ import unavailable_reason
from benchmarks.soak.oracle import Journal, Outage, count_updates, measure_training


@pytest.mark.soak
@pytest.mark.parametrize(("consistency", "split"), [("bsp", "shard"), ("async", "leased")])
def test_elastic_job_applies_every_update_once_under_a_fault_every_minute(tmp_path, consistency, split):
    if reason := unavailable_reason():
        pytest.skip(reason)
    command = [sys.executable, "-m", "benchmarks.soak", f"--consistency={consistency}", f"--split={split}"]
    command += [f"--folder={tmp_path}"]
    run = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True)  # each of its waits has a deadline
    assert run.returncode == 0, run.stdout + run.stderr
    summary = json.loads(run.stdout.splitlines()[-1])
    assert summary["faults"] == 15 and summary["last_checkpoint"] > 15 and summary["storage_errors"], run.stdout


def test_oracle_tells_lost_doubled_and_repeated_updates_apart():
    journals = [Journal("h1", [0, 1, 2, 3], []), Journal("h2", [3, 4], [])]
    counts = np.array([[1, 0, 1, 2, 1], [1, 1, 2, 1, 1]])
    assert count_updates(counts, journals) == {"examples": 5, "lost": 1, "doubled": 1, "repeated": 2}


def test_training_share_excludes_only_the_outages_of_a_workers_own_host():
    stalled = Journal("h1", [], [(0, 40), (50, 100)])
    crashed, replacement = Journal("h2", [], [(0, 40)]), Journal("h2", [], [(80, 110)])
    shares = measure_training([stalled, crashed, replacement], [Outage("h2", 40, 60)], (0, 100))
    assert (shares["surviving_percent"], shares["hosts_percent"]) == (93.8, 83.3)  # 150 s of 160 s and of 180 s
    assert shares["longest_stall_s"] == shares["median_wait_s"] == 10
