"""Tests that killing, pausing or restarting processes leads to recovery or to a prompt, explained failure.

Each test runs one consistency model by default and the others under `make soak`. tests/sim covers all models.
"""

from __future__ import annotations

import os
import re
import signal
import sys
import time
from pathlib import Path

import pytest

from tests.integration.processes.helpers import (
    SCRIPTS,
    ProcessHarness,
    assert_bytes_equal,
    descendants,
    environment,
    is_server,
    status,
    wait_for_exit,
    wait_until,
)
from tests.integration.processes.problems import CLOCKS, SEED, expected_sum
from tests.integration.processes.test_models import MOMENTUM, in_one_process

MODELS = [
    pytest.param("bsp", marks=pytest.mark.soak),
    "ssp:staleness=1",
    pytest.param("async", marks=pytest.mark.soak),
]
END_S = 15.0  # deadline for all processes to exit after a failure
STOP_S = 1.0
LEASE_S = 1.0


@pytest.mark.parametrize("consistency", MODELS)
def test_others_finish_after_worker_is_killed(harness: ProcessHarness, consistency: str) -> None:
    """The killed worker's earlier pushes count, and the exit code is 128 + signal."""
    harness.create_gate("1")
    flags = dict(workers=2, servers=2, consistency=consistency, optimizer="add", on_worker_loss="drop")
    run = harness.psctl("sums.py", CLOCKS, "1:2:before", **flags)
    os.kill(int(harness.wait_for_event("held 1", run)[0]), signal.SIGKILL)
    code, _, err = run.wait()
    assert code == 128 + signal.SIGKILL, err
    assert "worker 1: killed by SIGKILL without leaving the cluster; the others have finished" in err
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS, 1: 2}))


@pytest.mark.parametrize(
    ("consistency", "when"),
    [
        pytest.param("bsp", "after", marks=pytest.mark.soak),  # the next test covers BSP bitwise
        ("ssp:staleness=1", "after"),
        pytest.param("async", "before", marks=pytest.mark.soak),  # test_record.py replays such a run
    ],
)
def test_restarted_worker_applies_each_clock_once(harness: ProcessHarness, consistency: str, when: str) -> None:
    harness.create_gate("1")
    flags = dict(workers=2, servers=2, consistency=consistency, optimizer="add", max_restarts=1)
    run = harness.psctl("sums.py", CLOCKS, f"1:2:{when}", **flags)
    os.kill(int(harness.wait_for_event("held 1", run)[0]), signal.SIGKILL)
    code, _, err = run.wait()
    assert code == 0, err
    assert "worker 1: killed by SIGKILL without leaving the cluster; restart 1 of 1" in err
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS, 1: CLOCKS}))


def test_bsp_result_is_bitwise_identical_after_worker_restart(harness: ProcessHarness) -> None:
    harness.create_gate("1")
    flags = dict(workers=2, servers=2, optimizer=MOMENTUM, seed=SEED, max_restarts=1)
    run = harness.psctl("bsp.py", 2, 1, 2, **flags)
    os.kill(int(harness.wait_for_event("held 1", run)[0]), signal.SIGKILL)
    expected = in_one_process(2, MOMENTUM)[-1]
    code, _, err = run.wait()
    assert code == 0 and "restart 1 of 1" in err, err
    for rank in range(2):
        values = harness.result(f"worker-{rank}")
        del values["digests"]
        assert_bytes_equal(values, expected)


def test_killed_worker_fails_run_under_wait_without_restarts(harness: ProcessHarness) -> None:
    harness.create_gate("1")
    flags = dict(workers=2, optimizer="add", on_worker_loss="wait")
    run = harness.psctl("sums.py", CLOCKS, "1:2:before", **flags)
    os.kill(int(harness.wait_for_event("held 1", run)[0]), signal.SIGKILL)
    code, _, err = run.wait(END_S)
    assert code == 128 + signal.SIGKILL and "worker 1: killed by SIGKILL" in err, err


@pytest.mark.parametrize(
    ("role", "consistency"),
    [("worker", "bsp"), pytest.param("worker", "async", marks=pytest.mark.soak), ("server", "async")],
)
def test_paused_process_resumes(harness: ProcessHarness, role: str, consistency: str) -> None:
    """After SIGSTOP during a push, the process is not declared lost and resent messages are not applied twice."""
    harness.create_gate("1")
    flags = dict(workers=2, servers=2, consistency=consistency, optimizer="add", resend_s=0.2)
    run = harness.psctl("sums.py", CLOCKS, "1:1:after", **flags)
    worker = int(harness.wait_for_event("held 1", run)[0])
    pid = worker if role == "worker" else next(filter(is_server, descendants(run.pid)))
    os.kill(pid, signal.SIGSTOP)
    harness.open_gate("1")
    time.sleep(STOP_S)  # the pause is the fault under test
    os.kill(pid, signal.SIGCONT)
    code, _, err = run.wait()
    assert code == 0, err
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS, 1: CLOCKS}))


def test_worker_paused_beyond_lease_is_dropped_and_reported(harness: ProcessHarness) -> None:
    harness.create_gate("1")
    flags = dict(workers=2, consistency="async", optimizer="add", on_worker_loss="drop", lease_s=LEASE_S)
    run = harness.psctl("sums.py", CLOCKS, "1:2:before", **flags)
    os.kill(int(harness.wait_for_event("held 1", run)[0]), signal.SIGSTOP)
    code, _, err = run.wait(END_S)
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS, 1: 2}))
    assert code != 0 and re.search(r"worker 1.*no progress", err), err


def test_returning_dropped_worker_does_not_stop_others(harness: ProcessHarness) -> None:
    """The dropped worker gets an exception, which must not affect the remaining workers."""
    harness.create_gate("0")
    harness.create_gate("1")
    flags = dict(workers=2, consistency="async", optimizer="add", on_worker_loss="drop", lease_s=LEASE_S)
    run = harness.psctl("sums.py", CLOCKS, "1:2:before", "0:3:before:alive", **flags)
    pid, controller, _ = harness.wait_for_event("held 1", run)
    harness.wait_for_event("held 0", run)
    wait_until("worker 1 is lost", lambda: status(controller)["workers"][1]["state"] == "lost")
    harness.open_gate("1")
    assert wait_for_exit([int(pid)], END_S) == []
    harness.open_gate("0")
    _, _, err = run.wait(END_S)
    assert "Worker 1 was declared lost or restarted" in err, err
    assert_bytes_equal(harness.result("sum"), expected_sum({0: CLOCKS, 1: 2}))


def test_killing_unreplicated_server_fails_run_and_names_lost_slices(harness: ProcessHarness) -> None:
    harness.create_gate("1")
    run = harness.psctl("sums.py", 1000, "1:2:before", workers=2, servers=2, consistency="async", optimizer="add")
    harness.wait_for_event("held 1", run)
    pids = descendants(run.pid)
    victim = max(pid for pid in pids if is_server(pid))
    os.kill(victim, signal.SIGKILL)
    harness.open_gate("1")
    code, _, err = run.wait(END_S)
    assert code == 128 + signal.SIGKILL, err
    assert re.search(r"server \d was lost .* with the only copy of '(w|whole|wide)'", err), err
    assert re.search(r"\[server \d\] killed by SIGKILL", err), err
    assert wait_for_exit(pids, 5.0) == []


def test_training_finishes_after_controller_is_killed(harness: ProcessHarness) -> None:
    """Workers complete their clocks, and the servers exit after the last worker leaves."""
    harness.create_gate("middle")
    controller = harness.start("controller", [sys.executable, SCRIPTS / "controller.py", harness.folder, 2, 2])
    address, job = harness.wait_for_event("controller", controller)
    cluster_env = environment(PS_CONTROLLER=address, PS_JOB=job)
    servers = [harness.start(f"server-{n}", [sys.executable, "-m", "ps.launch.server"], cluster_env) for n in range(2)]
    script = [sys.executable, SCRIPTS / "no_barrier.py", harness.folder, CLOCKS, 1]
    workers = [harness.start(f"worker-{n}", script, {**cluster_env, "PS_RANK": str(n)}) for n in range(2)]
    for rank, worker in enumerate(workers):
        harness.wait_for_event(f"held {rank}", worker)
    assert [server["state"] for server in status(address)["servers"]] == ["running", "running"]
    controller.process.kill()
    harness.open_gate("middle", 2)
    for rank, worker in enumerate(workers):
        code, _, err = worker.wait(END_S)
        assert code == 0, err
        assert f"controller at {address}" in err and "Training continues" in err, err
        assert_bytes_equal(harness.result(f"sum-{rank}"), expected_sum({0: CLOCKS, 1: CLOCKS}))
    for server in servers:
        assert server.wait(END_S).code == 0


def test_killed_psctl_leaves_no_processes(harness: ProcessHarness) -> None:
    harness.create_gate("1")
    run = harness.psctl("sums.py", CLOCKS, "1:1:before", workers=2, optimizer="add")
    harness.wait_for_event("held 1", run)
    pids = descendants(run.pid)
    assert len(pids) >= 3
    run.process.kill()
    assert wait_for_exit(pids, 5.0) == []


def test_ctrl_c_stops_run_promptly(harness: ProcessHarness) -> None:
    """One worker is blocked at a gate, and the other is waiting for it."""
    harness.create_gate("1")
    run = harness.psctl("sums.py", CLOCKS, "1:1:before", workers=2, optimizer="add")
    harness.wait_for_event("held 1", run)
    pids = descendants(run.pid)
    os.kill(run.pid, signal.SIGINT)
    code, _, err = run.wait(END_S)
    assert code == 128 + signal.SIGINT, err
    assert wait_for_exit(pids, 5.0) == []
    assert Path(harness.folder / "sum.npz").exists() is False
