"""`psctl worker -- torchrun` with real process groups and a multi-process cluster on loopback."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from tests.integration.launch.test_standalone import DEADLINE_S, ManualCluster, read_until, wait_for_result
from tests.integration.processes.helpers import descendants, wait_for_exit
from tests.pytorch.models import distance
from tests.pytorch.test_groups import TORCHRUN, reference

SCRIPT = Path(__file__).with_name("group_script.py")
WAITING_SCRIPT = """
import os, signal
import ps

client = ps.connect() if os.environ["RANK"] == "0" else None
print("rank", os.environ["RANK"], "is ready", flush=True)
signal.pause()
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ManualCluster]:
    harness = ManualCluster(tmp_path)
    harness.env |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "GLOO_SOCKET_IFNAME": "lo"}
    yield harness
    for process in harness.started:
        for pid in [*descendants(process.pid), process.pid] if process.poll() is None else []:
            os.kill(pid, signal.SIGKILL)
        process.communicate()


def worker_command(cluster: ManualCluster, *script: object) -> list[str]:
    torchrun = ["torchrun", "--standalone", "--nproc-per-node", "2", *map(str, script)]
    return ["worker", "--controller", cluster.address, "--", *torchrun]


def test_two_torchrun_workers_match_reference(cluster: ManualCluster) -> None:
    controller = cluster.controller("--workers", "2", "--timeout-s", "60")
    server = cluster.server()
    workers = [cluster.psctl(*worker_command(cluster, SCRIPT, cluster.folder)) for _ in range(2)]
    for process in (*workers, controller, server):
        code, out = wait_for_result(process)
        assert code == 0, out
    expected = reference(TORCHRUN)
    values = [torch.load(cluster.folder / f"{index}.pt") for index in range(4)]
    assert all(torch.equal(values[0], other) for other in values)
    assert distance(values[0], expected) < 1e-12


def test_sigterm_stops_all_ranks(cluster: ManualCluster) -> None:
    controller = cluster.controller("--timeout-s", "60")
    server = cluster.server()
    (cluster.folder / "waits.py").write_text(WAITING_SCRIPT)
    worker = cluster.psctl(*worker_command(cluster, "waits.py"))
    for _ in range(2):
        read_until(worker, "(is ready)")
    ranks = descendants(worker.pid)
    assert len(ranks) >= 2
    worker.send_signal(signal.SIGTERM)
    code, out = wait_for_result(worker)
    assert (code == 1 and "SIGTERM" in out) or code == -signal.SIGTERM, (code, out)
    assert wait_for_exit(ranks, DEADLINE_S) == []
    assert wait_for_result(controller)[0] == 1 and wait_for_result(server)[0] == 1
