"""SIGTERM to workers that run as plain `python train.py`, without `psctl worker`."""

from __future__ import annotations

import re
import signal
import sys
from pathlib import Path

import pytest

from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from tests.integration.processes.helpers import SCRIPTS, ProcessHarness, RunningCommand, environment, wait_until
from tests.integration.processes.test_submit import Cluster

TERMINATED = 128 + signal.SIGTERM
slow = pytest.mark.acceptance


def start_workers(harness: ProcessHarness, cluster: Cluster, *modes: str) -> list[RunningCommand]:
    """Start one worker per mode and wait until all of them train."""
    workers = []
    for rank, mode in enumerate(modes):
        env = environment(PS_CONTROLLER=cluster.address, PS_RANK=str(rank))
        argv = [sys.executable, SCRIPTS / "plain.py", harness.folder, mode]
        workers.append(harness.start(f"worker-{rank}", argv, env))
    for rank, worker in enumerate(workers):
        harness.wait_for_event(f"training {rank}", worker)
    return workers


@pytest.mark.parametrize("signals_all", [True, pytest.param(False, marks=slow)], ids=["everything", "all workers"])
def test_preemption_writes_final_checkpoint(harness: ProcessHarness, signals_all: bool) -> None:
    folder = harness.folder / "checkpoints"
    cluster = Cluster(harness, "--checkpoint-dir", folder)
    workers = start_workers(harness, cluster, "trains", "trains")
    for running in (*workers, cluster.server, cluster.controller) if signals_all else workers:
        running.process.terminate()
    clocks = {}
    for rank, worker in enumerate(workers):
        code, out, err = worker.wait()
        match = re.fullmatch(r"stopped at (\d+) by ps\nhandler: SIG_DFL -1\n", out)
        assert code == TERMINATED and match, out + err
        clocks[rank] = int(match[1])
    cluster.controller.wait()
    checkpoint, _ = CheckpointSeries(CheckpointStore(str(folder))).newest()
    assert checkpoint is not None and checkpoint.clock == max(clocks.values()), cluster.controller.output()
    assert sorted(checkpoint.workers) == [0, 1]


@slow
def test_other_worker_continues_after_graceful_leave(harness: ProcessHarness) -> None:
    cluster = Cluster(harness)
    stays, leaves = start_workers(harness, cluster, "trains", "trains")
    leaves.process.terminate()
    code, out, err = leaves.wait()
    assert code == TERMINATED and out.endswith("by ps\nhandler: SIG_DFL -1\n"), out + err
    assert stays.process.poll() is None
    cluster.controller.process.terminate()
    code, out, err = stays.wait()
    assert code == 0 and out.endswith("handler: SIG_DFL -1\n"), out + err


@slow
@pytest.mark.parametrize("mode", ["handler_before", "handler_after"])
def test_script_keeps_its_own_handler(harness: ProcessHarness, mode: str) -> None:
    (worker,) = start_workers(harness, Cluster(harness, workers=1), mode)
    worker.process.terminate()
    code, out, err = worker.wait()
    assert code == 0 and out.endswith("by its handler\nhandler: own -1\n") and "SIGTERM" not in err, out + err


@slow
@pytest.mark.parametrize("mode", ["connects_in_thread", "closes_in_thread"])
def test_other_threads_leave_the_default_action(harness: ProcessHarness, mode: str) -> None:
    (worker,) = start_workers(harness, Cluster(harness, workers=1), mode)
    worker.process.terminate()
    code, _, err = worker.wait()
    assert code == -signal.SIGTERM and "wakeup fd" not in err, err


@slow
def test_sigterm_to_forked_children_ends_only_them(harness: ProcessHarness) -> None:
    cluster = Cluster(harness, "--timeout-s", 4, workers=1)
    (worker,) = start_workers(harness, cluster, "forks")
    cluster.controller.process.terminate()
    code, _, err = worker.wait()
    assert code == 0 and "SIGTERM" not in err, err


@slow
@pytest.mark.parametrize("mode", ["ignores", "hangs"])
def test_deadline_ends_script_that_never_checks_should_stop(harness: ProcessHarness, mode: str) -> None:
    (worker,) = start_workers(harness, Cluster(harness, "--timeout-s", 4, workers=1), mode)
    if mode == "hangs":
        wait_until("it hangs", lambda: "futex" in Path(f"/proc/{worker.pid}/wchan").read_text())
    worker.process.terminate()
    code, _, err = worker.wait()
    assert code == TERMINATED and "the script is still running 4 s after SIGTERM" in err, err
