"""A run with tables resumes from a checkpoint and ends bitwise identical to an uninterrupted run."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import ps
from ps.checkpoint.export import export
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.errors import ConfigError
from ps.types import Array
from tests.unit.cli.test_cli import psctl

CLOCKS = 12


def train(client: ps.Client, clocks: int) -> None:
    """Train a table that sees new ids at every clock."""
    client.register({"t": ps.Table(4, init="normal:std=0.1", buckets=8), "w": np.ones(5, np.float32)})
    while client.clock < clocks:
        ids = np.random.default_rng([client.rank, client.clock]).integers(0, 300, 40)
        rows = client.pull(rows={"t": ids})["t"]
        client.push({"t": ps.Rows(ids, np.sin(ids[:, None] + rows)), "w": np.full(5, 0.1, np.float32)})
        client.tick()


def run_training(clocks: int, seed: int = 1, servers: int = 2, **options: str) -> dict[str, Array]:
    config = {"workers": 2, "servers": servers, "optimizer": "adagrad:lr=0.1"}
    with ps.LocalCluster(seed=seed, **config, **options) as cluster:
        cluster.run(partial(train, clocks=clocks))
        ids, rows = cluster.table("t")
        return {"t.ids": ids, "t.rows": rows, **cluster.pull()}


def assert_same(actual: dict[str, Array], expected: dict[str, Array]) -> None:
    assert actual.keys() == expected.keys()
    for name, array in expected.items():
        np.testing.assert_array_equal(actual[name], array, err_msg=name, strict=True)


@pytest.fixture
def directory(tmp_path: Path) -> str:
    """Return the checkpoint directory of a partly finished run."""
    directory = str(tmp_path / "checkpoints")
    run_training(8, checkpoint_dir=directory, checkpoint_every="3clocks")
    return directory


@pytest.mark.parametrize(("servers", "seed"), [(2, 1), (1, 1), (3, 2)])
def test_resumed_run_matches_uninterrupted_run(directory: str, servers: int, seed: int) -> None:
    """Rows created after the resume are initialized from the original seed, even if the seed has changed."""
    assert_same(run_training(CLOCKS, seed, servers, checkpoint_dir=directory, resume="must"), run_training(CLOCKS))


def test_export_matches_server_state(directory: str, tmp_path: Path) -> None:
    store, target = CheckpointStore(directory), tmp_path / "model.safetensors"
    manifest, _ = CheckpointSeries(store).newest()
    assert manifest is not None and manifest.version == 2  # older releases would take tables for empty arrays
    export(store, manifest, target)
    assert_same(load_file(target), run_training(manifest.clock))
    lost = (manifest.slices[0].model_copy(update={"pieces": ()}), *manifest.slices[1:])
    with pytest.raises(ConfigError, match=r"'t' is incomplete in checkpoint \d+"):
        export(store, manifest.model_copy(update={"slices": lost}), target)


def test_delta_export_updates_older_export(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Follows the recipe in docs/training/serving.md."""
    directory = str(tmp_path / "checkpoints")
    config = {"workers": 2, "seed": 3, "optimizer": "adagrad:lr=0.1"}
    with ps.LocalCluster(**config, checkpoint_dir=directory, checkpoint_every="9clocks") as cluster:
        cluster.run(train_with_churn)
    newest = max(CheckpointSeries(CheckpointStore(directory)).numbers())
    files = {}
    for name, flags in (("old", ("--number", str(newest - 1))), ("change", ("--since", str(newest - 1))), ("new", ())):
        assert psctl(capsys, "checkpoints", directory, "--export", str(tmp_path / name), *flags)[0] == 0
        files[name] = load_file(tmp_path / name)
    old, change, new = files.values()
    assert 0 < len(change["t.ids"]) < len(new["t.ids"]) and len(change["t.gone"]) and "t.gone" not in new
    unchanged = ~np.isin(old["t.ids"], np.concatenate((change["t.gone"], change["t.ids"])))
    ids, rows = (np.concatenate((old[name][unchanged], change[name])) for name in ("t.ids", "t.rows"))
    order = np.argsort(ids)
    assert_same({"t.ids": ids[order], "t.rows": rows[order], "w": change["w"]}, new)
    code, _, err = psctl(capsys, "checkpoints", directory, "--since", "1")
    assert code == 2 and "--since: This option requires --export FILE" in err


def train_with_churn(client: ps.Client) -> None:
    """Train on a sliding window of ids, so that old rows expire."""
    client.register({"t": ps.Table(2, buckets=4, ttl=40), "w": np.ones(1, np.float32)})
    for clock in range(120):
        ids = np.arange(clock * 5, clock * 5 + 30) * 1001
        rows = client.pull(rows={"t": ids})["t"]
        client.push({"t": ps.Rows(ids, rows + 1), "w": np.ones(1, np.float32)})
        client.tick()


def test_checkpoint_due_at_final_clock_is_written(tmp_path: Path) -> None:
    def train_slowly(client: ps.Client) -> int:
        client.register({"w": np.ones(5, np.float32)})
        start_clock = client.clock
        for _ in range(20):
            client.spend(0.1)
            client.push({"w": np.ones(5)})
            client.tick()
        return start_clock

    config = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "10clocks"}
    for day in range(3):
        with ps.LocalCluster(workers=2, servers=2, seed=1, **config) as cluster:
            assert cluster.run(train_slowly) == [20 * day] * 2
