"""Table exports and Spark models saved by a released version stay usable."""

from __future__ import annotations

import ast
import json
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load, load_file

import ps
from ps.cli.main import main

RELEASE = Path(__file__).parent / "5cbee20"
EXPORTS = {"older": ["--number", "1"], "delta": ["--since", "1"], "newer": []}


def write_exports(folder: Path) -> None:
    """Train a table with eviction and export it. The release wrote the stored samples with this function."""

    def train(client: ps.Client) -> None:
        client.register({"t": ps.Table(2, buckets=2, ttl=14), "w": np.ones(1, np.float32)})
        for clock in range(20):
            client.spend(0.1)
            ids = np.array([clock, clock + 1, -7])
            client.push({"t": ps.Rows(ids, client.pull(rows={"t": ids})["t"] + 1), "w": np.ones(1)})
            client.tick()

    checkpoints = str(folder / "checkpoints")
    with ps.LocalCluster(seed=1, workers=1, checkpoint_dir=checkpoints, checkpoint_every="10clocks") as cluster:
        cluster.run(train)
    for name, flags in EXPORTS.items():
        with pytest.raises(SystemExit) as stopped:
            main(["checkpoints", checkpoints, "--export", str(folder / f"{name}.safetensors"), *flags])
        assert not stopped.value.code


def stored_export(name: str) -> dict[str, np.ndarray]:
    return load_file(RELEASE / "table_export" / f"{name}.safetensors")


def test_current_exports_match_stored_exports(tmp_path: Path) -> None:
    write_exports(tmp_path)
    for name in EXPORTS:
        current, stored = load_file(tmp_path / f"{name}.safetensors"), stored_export(name)
        assert current.keys() == stored.keys()
        for key, array in stored.items():
            np.testing.assert_array_equal(current[key], array, strict=True)


def test_stored_export_and_delta_initialize_a_table() -> None:
    older, delta, newer = map(stored_export, EXPORTS)
    unchanged = ~np.isin(older["t.ids"], np.concatenate((delta["t.gone"], delta["t.ids"])))
    assert unchanged.any() and len(delta["t.gone"]) and len(delta["t.ids"])
    start = [np.concatenate((older[key][unchanged], delta[key])) for key in ("t.ids", "t.rows")]
    with ps.LocalCluster(seed=2) as cluster:
        cluster.run(lambda client: client.register({"t": ps.Table(2, start=start)}))
        np.testing.assert_equal(cluster.table("t"), (newer["t.ids"], newer["t.rows"]))


def test_stored_spark_model_has_valid_class_path_and_weights() -> None:
    """Runs without pyspark. `tests/spark` loads the same model in Spark and checks its predictions."""
    parquet = pytest.importorskip("pyarrow.parquet")
    [stage] = RELEASE.glob("spark_model/stages/*_model")
    [metadata_file], [weights_file] = stage.glob("metadata/*"), stage.glob("values/*")
    *module, class_name = json.loads(metadata_file.read_text())["class"].split(".")
    source = Path(ps.__file__).parents[1].joinpath(*module).with_suffix(".py").read_text()
    assert class_name in [node.name for node in ast.parse(source).body if isinstance(node, ast.ClassDef)]
    weights = load(parquet.read_table(weights_file)["safetensors"][0].as_py())
    np.testing.assert_allclose(weights["w"], [2, -3], atol=1e-9)
