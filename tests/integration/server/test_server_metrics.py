"""Server metrics as `LocalCluster.metrics` reports them, in threads and in virtual time."""

from __future__ import annotations

import numpy as np

import ps
from ps.metrics import series


def test_local_cluster_reports_current_table_size(seed: int | None) -> None:
    def gauge(name: str) -> float | None:
        return dict(cluster.metrics())["server:0"].gauges.get(series(name, table="t"))

    def train(client: ps.Client) -> None:
        client.register({"b": np.zeros(1, np.float32), "t": ps.Table(4)})
        for rows in (40, 100):
            client.push({"t": ps.Rows(np.arange(rows), np.ones((rows, 4), np.float32))})
            client.tick()
            client.barrier()
            assert gauge("table_rows") == rows

    with ps.LocalCluster(workers=1, seed=seed) as cluster:
        cluster.run(train)
        assert gauge("table_rows") == len(cluster.table("t")[0]) == 100
        assert (gauge("table_memory") or 0) >= 100 * 4 * 4
        assert gauge("table_evictions") == 0
