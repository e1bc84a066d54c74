"""Tests that factored gradients over sockets match the in-process result and the predicted traffic."""

from __future__ import annotations

import pytest

import ps
from tests.integration.processes.factor_problem import expected_bytes, train
from tests.integration.processes.helpers import ProcessHarness, assert_bytes_equal


@pytest.mark.parametrize("servers", [pytest.param(1, marks=pytest.mark.soak), 2])
def test_factored_gradients_match_in_process_run_bitwise(harness: ProcessHarness, servers: int) -> None:
    run = harness.psctl("factors.py", workers=2, servers=servers, optimizer="momentum:lr=0.1,decay=0.8")
    with ps.LocalCluster(servers, 2, optimizer="momentum:lr=0.1,decay=0.8", seed=1) as cluster:
        expected = cluster.run(train, timeout=60.0)
    code, _, err = run.wait()
    assert code == 0, err
    for rank in range(2):
        values = harness.result(f"worker-{rank}")
        assert values.pop("push") == expected[rank].pop("push") == expected_bytes(servers)
        assert_bytes_equal(values, expected[rank])


def test_factor_broadcast_matches_in_process_run_bitwise(harness: ProcessHarness) -> None:
    options = {"servers": 2, "workers": 3, "optimizer": "adam:lr=0.01"}
    run = harness.psctl("factors.py", factors="workers", **options)
    with ps.LocalCluster(**options, seed=1) as cluster:
        expected = cluster.run(train, timeout=60.0)
    code, out, err = run.wait()
    assert code == 0 and "ps: w: factors between workers, estimated relative step time with K = 8: dense 1, " in out, (
        out + err
    )
    for rank in range(3):
        values = harness.result(f"worker-{rank}")
        assert values.pop("push") == expected[rank].pop("push") == expected_bytes(2)
        assert values.pop("factor") > expected[rank].pop("factor") == 0
        assert_bytes_equal(values, expected[rank])
