"""Tests for read-only clients during server failover and at the end of a job."""

from __future__ import annotations

import os
import signal
from typing import Any

from tests.integration.processes.helpers import SCRIPTS, ProcessHarness, status, wait_until


def test_evaluator_reads_final_parameters_despite_failover(harness: ProcessHarness) -> None:
    harness.create_gate("half")
    flags = {"workers": 2, "servers": 2, "replicas": 2, "consistency": "async", "optimizer": "add"}
    run = harness.psctl("two_phases.py", evaluator=SCRIPTS / "evaluator.py", **flags)
    for rank in range(2):
        (controller,) = harness.wait_for_event(f"half {rank}", run)
    wait_until("the evaluator has seen the first half", lambda: "[evaluator] sees 40.0\n" in run.output())
    for shard in range(2):

        def primary(shard: int = shard) -> dict[str, Any]:
            server: dict[str, Any] = status(controller)["servers"][shard]
            return server

        wait_until(f"server {shard} has a follower that is ready", lambda: primary()["follower"] == "ready")
        os.kill(primary()["pid"], signal.SIGKILL)
    harness.open_gate("half", 2)
    code, out, err = run.wait()
    assert code == 0 and err.count("failed over to its follower without data loss") == 2, err
    assert [line for line in out.splitlines() if "[evaluator]" in line][-1] == "[evaluator] sees 80.0", out
