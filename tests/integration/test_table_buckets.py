"""Table buckets under sparse access and faults. Buckets that a step does not touch add no waits or needless pushes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import ps
from ps.cli.status import table_sizes
from ps.config import RunConfig
from ps.sim.link_faults import LinkFaults
from ps.sim.simulator import Simulator
from tests.integration.helpers import DEADLINE_S, make_cluster
from tests.integration.test_tables import train


def one_row_each(client: ps.Client) -> int:
    """Train one row per worker, each in a different bucket."""
    client.register({"t": ps.Table(1, init="zeros", buckets=64), "b": np.zeros(1, np.float32)})
    ids = np.array([7 * client.rank + 1])
    while client.clock < 12:
        client.pull(rows={"t": ids})
        client.push({"t": ps.Rows(ids, np.ones((1, 1))), "b": np.ones(1)})
        client.tick()
    return client.clock


def test_quorum_completes_when_workers_use_disjoint_buckets(seed: int | None) -> None:
    with make_cluster(seed, workers=2, servers=2, optimizer="add", consistency="quorum:n=2") as local:
        assert local.run(one_row_each, timeout=DEADLINE_S) == [12, 12]
        assert local.pull(rows={"t": [1, 8]})["t"].tolist() == [[12], [12]]


def test_async_pushes_only_touched_buckets() -> None:
    with ps.LocalCluster(workers=2, optimizer="add", consistency="async", seed=1) as local:
        local.run(one_row_each)
        counts = dict(local.metrics())["server:0"].histograms["staleness", ()]
        assert local.pull(rows={"t": [1, 8]})["t"].tolist() == [[12], [12]]
    assert counts.n == 2 * 12 * 2, "each worker pushes one bucket and the array per clock"


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("consistency", ["bsp", "async"])
def test_dropped_duplicated_and_reordered_messages_do_not_change_result(seed: int, consistency: str) -> None:
    """Each pull carries its own keys, so a reply must never be matched to a different request."""
    options = {"workers": 3, "consistency": consistency, "optimizer": "adagrad:lr=0.1", "resend_s": 0.05}
    sim = Simulator(RunConfig.check(options), LinkFaults(drop=0.2, repeat=1.0, reorder=0.5, reorder_s=0.1), seed=seed)
    scripts = [sim.run_worker(rank, train) for rank in range(3)]
    sim.run(lambda: all(script.is_over for script in scripts), 1_000_000)
    assert [script.error for script in scripts] == [None] * 3
    for table, dense in [script.result for script in scripts]:
        assert table.tobytes() == dense.tobytes()


@pytest.mark.parametrize("consistency", ["bsp", "async", "quorum:n=1"])
def test_step_with_no_ids_succeeds(seed: int | None, consistency: str) -> None:
    def empty(client: ps.Client) -> Any:
        client.register({"t": ps.Table(2)})
        values = client.pull(rows={"t": []})
        client.push({"t": ps.Rows([], values["t"])})
        client.tick()
        return client.pull(rows={"t": np.zeros((3, 0), int)})["t"].shape

    with make_cluster(seed, workers=2, consistency=consistency) as local:
        assert local.run(empty, timeout=DEADLINE_S) == [(3, 0, 2)] * 2


def test_servers_report_row_counts() -> None:
    options = {"workers": 2, "servers": 2, "optimizer": "add"}
    sim = Simulator(RunConfig.check(options), seed=1)
    scripts = [sim.run_worker(rank, one_row_each) for rank in range(2)]
    sim.run(lambda: all(script.is_over for script in scripts), 1_000_000)
    metrics = {}
    for shard, server in sim.servers.items():
        metrics[f"server:{shard}"] = server.snapshot_metrics().to_dict()
    [(name, rows, nbytes, evicted)] = table_sizes({"metrics": metrics})
    assert (name, rows, evicted) == ("t", 2, 0) and nbytes >= 2 * (4 + 8)


@pytest.mark.parametrize("consistency", ["bsp", "async"])
def test_follower_evicts_same_rows_as_primary(consistency: str) -> None:
    def run(killed: dict[int, str]) -> tuple[str, int]:
        def train_with_churn(client: ps.Client) -> None:
            client.register({"t": ps.Table(2, admit=2, ttl=16, rows_max=400, buckets=4, rowwise=True)})
            while client.clock < 60:
                if client.rank == 0 and client.clock in killed:
                    local.kill(killed[client.clock])
                if client.clock % 7 != 3:  # leave some clocks without any push
                    ids = np.random.default_rng([client.rank, client.clock]).integers(0, 300, 60) + 10 * client.clock
                    client.push({"t": ps.Rows(ids, 1 + client.pull(rows={"t": ids})["t"])})
                client.tick()

        options = {"optimizer": "adagrad:lr=0.1", "consistency": consistency, "replicas": 2, "seed": 5}
        with ps.LocalCluster(workers=1 + (consistency == "bsp"), servers=2, **options) as local:
            local.run(train_with_churn)
            return local.checksum(), len(local.table("t")[0])

    undisturbed = run({})
    assert run({25: "server:0", 40: "server:1", 50: "server:0"}) == undisturbed and 50 < undisturbed[1] < 400


@pytest.mark.parametrize("replicas", [1, 2])
def test_restarted_worker_reads_same_row_versions(replicas: int) -> None:
    """When the worker crashes, some servers are one commit ahead of the others."""
    options = {"workers": 2, "servers": 3, "on_worker_loss": "wait", "replicas": replicas, "resend_s": 0.05}

    def run(*kill_clocks: int) -> list[bytes]:
        clock_W = [0, 0]

        def train_from_clock(client: ps.Client) -> Any:
            client.register({"t": ps.Table(2, ttl=1, buckets=4), "b": np.zeros(1, np.float32)})
            while client.clock < 30:  # rows are created, updated and evicted
                ids = np.random.default_rng([client.rank, client.clock]).integers(0, 90, 40) + 5 * client.clock
                rows = client.pull(rows={"t": ids})["t"]
                client.push({"t": ps.Rows(ids, np.sin(rows + rows.sum() + ids[:, None])), "b": np.ones(1)})
                client.tick()
                clock_W[client.rank] = client.clock
            client.barrier()
            return client.pull(rows={"t": np.arange(300)})["t"]

        sim = Simulator(RunConfig.check(options), LinkFaults(drop=0.3), seed=2, failover=replicas > 1)
        scripts = [sim.run_worker(rank, train_from_clock) for rank in range(2)]
        for kill_clock in kill_clocks:
            sim.run(lambda: clock_W[1] >= kill_clock, 1_000_000)  # noqa: B023
            sim.kill_worker(1)
            sim.run(lambda then=sim.now + 1: sim.now >= then or sim.is_finished, 1_000_000)
            scripts[1] = sim.run_worker(1, train_from_clock)
        sim.run(lambda: all(script.is_over for script in scripts), 1_000_000)
        assert [script.error for script in scripts] == [None] * 2
        return [script.result.tobytes() for script in scripts]

    assert run(5, 9, 16) == run()


def test_id_and_gradient_buffers_can_be_reused_while_requests_are_in_flight(seed: int | None) -> None:
    def reuse_buffers(client: ps.Client) -> list[list[float]]:
        client.register({"t": ps.Table(1, "zeros", start=([1], [[10]]))})
        ids, grads = np.array([1]), np.ones((1, 1), np.float32)
        pull = client.pull_later(rows={"t": ids})
        ids[:] = 2
        assert pull.result()["t"].tolist() == [[10]]
        pull = client.push_pull_later({"t": ps.Rows(ids, grads)}, rows={"t": ids})
        ids[:], grads[:] = 3, 99
        assert pull.result()["t"].tolist() == [[1]]
        return client.pull(rows={"t": [1, 2, 3]})["t"].tolist()

    with make_cluster(seed, workers=1, optimizer="add") as local:
        assert local.run(reuse_buffers, timeout=DEADLINE_S) == [[[10], [1], [0]]]
