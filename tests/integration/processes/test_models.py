"""Tests of the consistency models with real processes: bitwise BSP results and staleness bounds."""

from __future__ import annotations

import hashlib
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from tests.cases import use_fabric
from tests.integration.processes.helpers import ProcessHarness, assert_bytes_equal, status
from tests.integration.processes.problems import SEED, bsp_problem, expected_sum

MOMENTUM, ADAM = "momentum:lr=0.1,decay=0.8", "adam:lr=0.03"


@cache
def in_one_process(workers: int, optimizer: str) -> list[dict[str, Any]]:
    """Return worker 0's pulls for the BSP problem under LocalCluster. Under BSP, all workers pull the same values."""
    with ps.LocalCluster(2, workers, optimizer=optimizer, seed=SEED) as cluster:
        reads: list[dict[str, Any]] = cluster.run(bsp_problem(workers).train, timeout=60.0)[0]
    return reads


@pytest.mark.parametrize(
    ("workers", "servers", "optimizer", "transport"),
    [(2, 3, MOMENTUM, "auto"), (4, 1, ADAM, "auto"), (2, 3, MOMENTUM, "zmq"), (2, 3, MOMENTUM, "fabric")],
)
def test_bsp_matches_in_process_run_bitwise(
    harness: ProcessHarness, workers: int, servers: int, optimizer: str, transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Compare every pull of every worker, for both single-chunk and multi-chunk parameters."""
    if transport == "fabric":
        use_fabric(monkeypatch)
    options = {"workers": workers, "servers": servers, "optimizer": optimizer, "transport": transport, "seed": SEED}
    run = harness.psctl("bsp.py", workers, **options)
    expected = in_one_process(workers, optimizer)
    digests = [hashlib.sha256(b"".join(v[n].tobytes() for n in sorted(v))).hexdigest() for v in expected]
    code, _, err = run.wait()
    assert code == 0, err
    for rank in range(workers):
        values = harness.result(f"worker-{rank}")
        assert values.pop("digests").tolist() == digests, f"worker {rank}"
        assert_bytes_equal(values, expected[-1])


@pytest.mark.parametrize(
    ("consistency", "lead"),
    [  # tests/sim checks the guarantees of all models
        pytest.param("bsp", 0, marks=pytest.mark.soak),
        ("ssp:staleness=2", 2),
        pytest.param("async", 100, marks=pytest.mark.soak),
    ],
)
def test_worker_lead_reaches_but_never_exceeds_staleness_bound(
    harness: ProcessHarness, consistency: str, lead: int
) -> None:
    """Worker 0 is held at clock 1 until worker 1 blocks or, under async, finishes. Each push counts exactly once."""
    clocks, held = 6, 1
    harness.create_gate("0")
    run = harness.psctl(
        "sums.py", clocks, f"0:{held}:before", workers=2, servers=2, consistency=consistency, optimizer="add"
    )
    harness.wait_for_event("0 reads 1", run)
    first_blocked = held + lead + 1
    harness.wait_for_event("1 finished" if first_blocked >= clocks else f"1 reads {first_blocked}", run)
    harness.open_gate("0")
    code, _, err = run.wait()
    assert code == 0, err
    leads = []
    for rank in range(2):
        pulls = harness.result(f"seen-{rank}")["seen"]
        clock, min_clock, versions = pulls[:, 0], pulls[:, 1], pulls[:, 2:]
        assert clock.tolist() == list(range(clocks))
        assert (np.diff(min_clock) >= 0).all() and (np.diff(versions, axis=0) >= 0).all(), "pulls must be monotonic"
        leads.append(int((clock - min_clock).max()))
    assert leads[1] == min(lead, clocks - 1 - held) and leads[0] <= lead, leads
    assert_bytes_equal(harness.result("sum"), expected_sum({0: clocks, 1: clocks}))


def test_colocated_servers_match_in_process_run_bitwise(harness: ProcessHarness) -> None:
    """`--servers colocated` starts one shard per worker on Unix sockets and otherwise behaves like `--servers 3`."""
    harness.create_gate("1")
    run = harness.psctl("bsp.py", 3, 1, 2, workers=3, servers="colocated", optimizer=MOMENTUM, seed=SEED)
    pid = int(harness.wait_for_event("held 1", run)[0])
    controller = dict(line.split("=", 1) for line in Path(f"/proc/{pid}/environ").read_text().split("\0") if line)
    servers = status(controller["PS_CONTROLLER"])["servers"]
    harness.open_gate("1")
    assert [server["address"] for server in servers] == [f"ipc://@ps-{controller['PS_JOB']}-{n}" for n in range(3)]
    expected = in_one_process(3, MOMENTUM)[-1]
    code, _, err = run.wait()
    assert code == 0 and "ps: 3 servers, 3 workers, bsp" in err, err
    for rank in range(3):
        values = harness.result(f"worker-{rank}")
        del values["digests"]
        assert_bytes_equal(values, expected)
