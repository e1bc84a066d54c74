"""Files written by earlier releases can still be read in full. The stored cluster key protects nothing."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from ps.experiments.results import read_results

import ps
from ps.cli import main as cli
from ps.predict.profile import read_profile
from ps.transport.key import read_key


def each_release_with(stored: str) -> Any:
    releases = sorted(path.parent for path in Path(__file__).parent.glob(f"*/{stored}"))
    return pytest.mark.parametrize("release", releases, ids=lambda path: path.name)


@each_release_with("recording")
def test_recording_replays_bitwise_identically(release: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_info:
        cli.main(["replay", str(release / "recording")])
    assert not exit_info.value.code
    assert "12 commits" in (output := capsys.readouterr().out) and ": equal" in output


@each_release_with("profile.json")
def test_profile_loads_with_all_measurements(release: Path) -> None:
    profile = read_profile(release / "profile.json")
    assert [parameter.name for parameter in profile.parameters] == ["w", "b"]
    assert len(profile.compute_s) == 9 and 0.4 < min(profile.compute_s) < max(profile.compute_s) < 0.42


@each_release_with("sweep")
def test_sweep_loads_with_all_runs(release: Path) -> None:
    results = read_results(release / "sweep")
    assert (results.arms, results.missing, results.foreign) == (["bsp", "async"], 0, 0)
    assert [run.problem for run in results.runs] == [None, None]


@each_release_with("cluster.key")
def test_cluster_key_loads(release: Path, tmp_path: Path) -> None:
    shutil.copy(release / "cluster.key", tmp_path)
    (tmp_path / "cluster.key").chmod(0o600)  # Git does not store this permission
    assert read_key(str(tmp_path / "cluster.key"))


def train(client: ps.Client, clocks: int) -> tuple[dict[str, np.ndarray], list[int]]:
    """Train as in the run that wrote the stored checkpoint, which used clocks=8."""
    client.register({"w": np.linspace(-1, 1, 24, dtype=np.float32).reshape(4, 6), "b": np.zeros(3, np.float32)})
    seen: list[int] = []
    client.register_state("seen", lambda: list(seen), seen.extend)
    while client.clock < clocks:
        values = client.pull()
        client.push({name: 0.1 * (value - client.rank) for name, value in values.items()})
        seen.append(client.clock)
        client.tick()
    return client.pull(), seen


@each_release_with("checkpoint")
def test_resumed_checkpoint_matches_uninterrupted_run(release: Path, tmp_path: Path) -> None:
    """The checkpoint at clock 6 holds Adam moments, 1-bit push and pull residuals, and custom script state."""
    shutil.copytree(release / "checkpoint", tmp_path / "stored")
    options: dict[str, Any] = dict(workers=2, servers=2, optimizer="adam:lr=0.1")
    options["compression"] = "onebit:min_elements=1,rotate=false"
    with ps.LocalCluster(seed=1, **options) as uninterrupted:
        expected = uninterrupted.run(partial(train, clocks=12))
    with ps.LocalCluster(seed=1, **options, checkpoint_dir=str(tmp_path / "stored"), resume="must") as resumed:
        actual = resumed.run(partial(train, clocks=12))
    for (values, seen), (expected_values, _) in zip(actual, expected, strict=True):
        assert seen == list(range(12))
        for name in expected_values:
            np.testing.assert_allclose(values[name], expected_values[name], rtol=1e-6)


def train_rows(client: ps.Client, clocks: int) -> dict[str, np.ndarray]:
    """Train as in the run that wrote the stored tables, which used clocks=8."""
    client.register({"t": ps.Table(3, init="uniform:bound=0.5", buckets=4), "b": np.zeros(2, np.float32)})
    while client.clock < clocks:
        ids = np.arange(client.clock, client.clock + 9) * (1 + client.rank)
        rows = client.pull(rows={"t": ids})["t"]
        client.push({"t": ps.Rows(ids, 0.1 * rows + ids[:, None]), "b": np.ones(2, np.float32)})
        client.tick()
    return client.pull(rows={"t": np.arange(50)})


@each_release_with("tables")
def test_resumed_tables_match_uninterrupted_run(release: Path, tmp_path: Path) -> None:
    """At clock 6, where the checkpoint was taken, half of the rows do not exist yet."""
    shutil.copytree(release / "tables", tmp_path / "stored")
    options: dict[str, Any] = dict(workers=2, servers=2, optimizer="adagrad:lr=0.1")
    with ps.LocalCluster(seed=1, **options) as uninterrupted:
        expected = uninterrupted.run(partial(train_rows, clocks=12))
    with ps.LocalCluster(seed=1, **options, checkpoint_dir=str(tmp_path / "stored"), resume="must") as resumed:
        actual = resumed.run(partial(train_rows, clocks=12))
    for values, expected_values in zip(actual, expected, strict=True):
        for name in ("t", "b"):
            np.testing.assert_allclose(values[name], expected_values[name], rtol=1e-6)
