"""Checkpoints with tables: a run goes on from them to the bytes of one that was never interrupted."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import ps
from ps.checkpoint.export import export
from ps.checkpoint.series import Series
from ps.checkpoint.store import Store
from ps.errors import ConfigError
from ps.types import Array
from tests.unit.cli.test_cli import psctl

CLOCKS = 12


def train(client: ps.Client, clocks: int) -> None:
    """Each clock brings ids that nobody has met."""
    client.register({"t": ps.Table(4, init="normal:std=0.1", buckets=8), "w": np.ones(5, np.float32)})
    while client.clock < clocks:
        ids = np.random.default_rng([client.rank, client.clock]).integers(0, 300, 40)
        rows = client.pull(rows={"t": ids})["t"]
        client.push({"t": ps.Rows(ids, np.sin(ids[:, None] + rows)), "w": np.full(5, 0.1, np.float32)})
        client.tick()


def trained(clocks: int, seed: int = 1, servers: int = 2, **options: str) -> dict[str, Array]:
    spelled = {"workers": 2, "servers": servers, "optimizer": "adagrad:lr=0.1"}
    with ps.LocalCluster(seed=seed, **spelled, **options) as one:
        one.run(partial(train, clocks=clocks))
        ids, rows = one.table("t")
        return {"t.ids": ids, "t.rows": rows, **one.pull()}


def assert_same(got: dict[str, Array], expected: dict[str, Array]) -> None:
    assert got.keys() == expected.keys()
    for name, array in expected.items():
        np.testing.assert_array_equal(got[name], array, err_msg=name, strict=True)


@pytest.fixture
def place(tmp_path: Path) -> str:
    """Of a run that has not come to its end."""
    place = str(tmp_path / "checkpoints")
    trained(8, checkpoint_dir=place, checkpoint_every="3clocks")
    return place


@pytest.mark.parametrize(("servers", "seed"), [(2, 1), (1, 1), (3, 2)])
def test_a_run_goes_on_to_where_the_whole_one_ends(place: str, servers: int, seed: int) -> None:
    """Rows that come later begin as those of the first run, whatever the seed is now."""
    assert_same(trained(CLOCKS, seed, servers, checkpoint_dir=place, resume="must"), trained(CLOCKS))


def test_other_programs_read_what_the_servers_had(place: str, tmp_path: Path) -> None:
    store, target = Store(place), tmp_path / "model.safetensors"
    manifest, _ = Series(store).newest()
    assert manifest is not None and manifest.version == 2  # older releases would take tables for empty arrays
    export(store, manifest, target)
    assert_same(load_file(target), trained(manifest.clock))
    lost = (manifest.slices[0].model_copy(update={"pieces": ()}), *manifest.slices[1:])
    with pytest.raises(ConfigError, match=r"expected all values of 't' in checkpoint \d+, got a part"):
        export(store, manifest.model_copy(update={"slices": lost}), target)


def test_a_change_takes_an_older_export_to_the_newer_one(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """As the page on tables does it."""
    place = str(tmp_path / "checkpoints")
    spelled = {"workers": 2, "seed": 3, "optimizer": "adagrad:lr=0.1"}
    with ps.LocalCluster(**spelled, checkpoint_dir=place, checkpoint_every="9clocks") as one:
        one.run(fleeting)
    newest = max(Series(Store(place)).numbers())
    files = {}
    for name, more in (("old", ("--number", str(newest - 1))), ("change", ("--since", str(newest - 1))), ("new", ())):
        assert psctl(capsys, "checkpoints", place, "--export", str(tmp_path / name), *more)[0] == 0
        files[name] = load_file(tmp_path / name)
    old, change, new = files.values()
    assert 0 < len(change["t.ids"]) < len(new["t.ids"]) and len(change["t.gone"]) and "t.gone" not in new
    stays = ~np.isin(old["t.ids"], np.concatenate((change["t.gone"], change["t.ids"])))
    ids, rows = (np.concatenate((old[name][stays], change[name])) for name in ("t.ids", "t.rows"))
    order = np.argsort(ids)
    assert_same({"t.ids": ids[order], "t.rows": rows[order], "w": change["w"]}, new)
    code, _, err = psctl(capsys, "checkpoints", place, "--since", "1")
    assert code == 2 and "--since: This option requires --export FILE" in err


def fleeting(client: ps.Client) -> None:
    """Ids come and go."""
    client.register({"t": ps.Table(2, buckets=4, ttl=40), "w": np.ones(1, np.float32)})
    for clock in range(120):
        ids = np.arange(clock * 5, clock * 5 + 30) * 1001
        rows = client.pull(rows={"t": ids})["t"]
        client.push({"t": ps.Rows(ids, rows + 1), "w": np.ones(1, np.float32)})
        client.tick()


def test_a_run_that_ends_at_the_clock_of_a_checkpoint_has_it(tmp_path: Path) -> None:
    def slowly(client: ps.Client) -> int:
        client.register({"w": np.ones(5, np.float32)})
        begin = client.clock
        for _ in range(20):
            client.spend(0.1)
            client.push({"w": np.ones(5)})
            client.tick()
        return begin

    spelled = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "10clocks"}
    for day in range(3):
        with ps.LocalCluster(workers=2, servers=2, seed=1, **spelled) as one:
            assert one.run(slowly) == [20 * day] * 2
