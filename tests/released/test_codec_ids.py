"""Custom codecs can use every id that a release documented as free, including the id shared with table rows."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from ps.compression.bf16 import Bf16
from tests.recording_helpers import record, replay_all

FREE_IDS = range(12, 252)
globals().update({f"Id{number}": type(f"Id{number}", (Bf16,), {"ID": number}) for number in FREE_IDS})
BUILT_IN = "bf16:min_elements=0"


def custom(codec_id: int) -> str:
    """Return the spec of a codec that differs from `BUILT_IN` only in its id."""
    return f"{__name__}:Id{codec_id}:min_elements=0"


def train(client: ps.Client) -> None:
    """Train one table and one dense parameter per free id."""
    client.register({"t": ps.Table(3, buckets=4), **{f"w{i}": np.ones(64, np.float32) for i in FREE_IDS}})
    ids = np.arange(10)
    while client.clock < 3:
        client.spend(0.01)
        grads: dict[str, Any] = {name: value / 3 for name, value in client.pull(rows={"t": ids}).items()}
        client.push(grads | {"t": ps.Rows(ids, grads["t"])})
        client.tick()


def checksum(*killed: str, **options: Any) -> str:
    with ps.LocalCluster(workers=2, servers=2, seed=1, **options) as cluster:
        cluster.start(train)
        for peer in killed:
            cluster.kill(peer)
        cluster.results()
        return cluster.checksum()


def test_every_free_id_trains_like_the_built_in_codec() -> None:
    def run(specs: dict[int, str]) -> list[bytes]:
        rules = [{"match": f"w{i}", "push_compression": spec, "pull_compression": spec} for i, spec in specs.items()]

        def final_values(client: ps.Client) -> list[bytes]:
            train(client)
            return [value.tobytes() for _, value in sorted(client.pull(rows={"t": np.arange(10)}).items())]

        with ps.LocalCluster(seed=1, replicas=2, parameters=rules) as cluster:
            return cluster.run(final_values)[0]

    assert run({i: custom(i) for i in FREE_IDS}) == run(dict.fromkeys(FREE_IDS, BUILT_IN)) != run({})


@pytest.mark.parametrize("codec_id", [FREE_IDS[0], FREE_IDS[-1]])
def test_custom_codec_survives_failover_in_a_run_with_tables(codec_id: int) -> None:
    assert checksum("server:0", "server:1", replicas=2, compression=custom(codec_id)) == checksum(compression=BUILT_IN)


@pytest.mark.parametrize("codec_id", [FREE_IDS[0], FREE_IDS[-1]])
def test_recording_with_custom_codec_replays(tmp_path: Path, codec_id: int) -> None:
    recorded = record(tmp_path / "custom", compression=custom(codec_id))
    assert replay_all(tmp_path / "custom")[1] == recorded == record(tmp_path / "built_in", compression=BUILT_IN)
