"""A run that goes on from a checkpoint: nothing lost, nothing doubled, and where clocks are exact the same bytes."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from ps.checkpoint.series import Series
from ps.checkpoint.store import Store
from ps.checkpoint.writer import Writer
from tests.cases import spread
from tests.sim.helpers import restart, simulate

SHAPES = {"w": (40, 30), "b": (7,), "x": (2500,)}  # one slice, a part of a bundle, several slices
Train = Callable[[ps.Client], Any]


@pytest.fixture(autouse=True)
def in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """No power fails here, and a disk takes most of the time."""
    monkeypatch.setattr(os, "fsync", lambda handle: None)


def until(clocks: int) -> Train:
    """Gradients that depend on values, worker and clock alone, and a generator that is state of the worker."""

    def train(client: ps.Client) -> float:
        random = np.random.default_rng(client.rank)

        def take_back(state: Any) -> None:
            random.bit_generator.state = state

        client.register({name: np.full(shape, 0.5, np.float32) for name, shape in SHAPES.items()})
        client.register_state("random", lambda: random.bit_generator.state, take_back)
        while client.clock < clocks:
            values = client.pull()
            client.spend(0.05)
            client.push({name: (array + random.normal(size=array.shape)) / 8 for name, array in values.items()})
            client.tick()
        return float(random.random())

    return train


def run(train: Train, **options: Any) -> tuple[str, list[Any]]:
    known: dict[str, Any] = {"servers": 2, "workers": 3, "seed": 3, "slice_elements": 1024}
    with ps.LocalCluster(**(known | options)) as cluster:
        results = cluster.run(train)
        return cluster.checksum(), results


def kept(folder: Path) -> int:
    """The newest checkpoint's clock."""
    manifest, wrong = Series(Store(str(folder))).newest()
    assert manifest is not None and not wrong
    return manifest.clock


@pytest.mark.parametrize(
    "options",
    [
        {"optimizer": "adam:lr=0.01"},
        {"optimizer": "momentum:lr=0.1,decay=0.9", "compression": "onebit:min_elements=0"},
        {"optimizer": "sgd:lr=0.1", "push_compression": "topk:ratio=0.1,min_elements=0", "on_worker_loss": "wait"},
        {"consistency": "local:every=4,local_lr=0.1", "optimizer": "nesterov:lr=0.7,decay=0.9"},
    ],
    ids=["adam", "onebit", "topk", "local"],
)
def test_it_ends_in_the_bytes_of_one_that_was_not_interrupted(options: dict[str, Any], tmp_path: Path) -> None:
    expected = run(until(32), **options)
    options |= {"checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks"}
    run(until(21), **options)
    assert 0 < kept(tmp_path) < 21 and kept(tmp_path) % 4 == 0
    assert run(until(32), **options) == expected


def test_as_many_servers_as_one_likes_go_on(tmp_path: Path) -> None:
    options: dict[str, Any] = {"optimizer": "adam:lr=0.01"}
    expected = run(until(32), **options, servers=1)[1]
    run(until(21), **options, checkpoint_every="4clocks", checkpoint_dir=str(tmp_path))
    with ps.LocalCluster(5, 3, seed=3, slice_elements=1024, **options, checkpoint_dir=str(tmp_path)) as cluster:
        assert cluster.run(until(32)) == expected
        values = cluster.pull()
    with ps.LocalCluster(1, 3, seed=3, slice_elements=1024, optimizer="adam:lr=0.01") as alone:
        alone.run(until(32))
        for name, array in alone.pull().items():
            np.testing.assert_array_equal(values[name], array)


MODELS = ["async", "ssp:staleness=2", "downpour:push_every=2,pull_every=3", "bsp"]


def summing(clocks: int, seed: int) -> Train:
    """Each worker adds 1 + clock once to every element, at a pace of its own."""

    def train(client: ps.Client) -> None:
        random = np.random.default_rng([seed, client.rank, client.clock])
        client.register({name: np.zeros(shape) for name, shape in SHAPES.items()})
        while client.clock < clocks:
            client.pull()
            client.spend(random.exponential(0.05) * (4 if client.rank == 0 else 1))
            client.push({name: np.full(shape, 1.0 + client.clock) for name, shape in SHAPES.items()})
            client.tick()

    return train


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 40))])
def test_each_clock_of_each_worker_counts_once(model: str, seed: int, tmp_path: Path) -> None:
    """Slices are taken at different moments, while workers are at different clocks."""
    options: dict[str, Any] = {"consistency": model, "optimizer": "add", "seed": seed, "slice_elements": 1024}
    options |= {"workers": 3, "checkpoint_dir": str(tmp_path), "checkpoint_every": "6clocks"}
    with ps.LocalCluster(2, **options) as cluster:
        cluster.run(summing(24, seed))
    assert 0 < kept(tmp_path) <= 24
    with ps.LocalCluster(1 + seed % 3, **options) as cluster:
        cluster.run(summing(40, seed))
        for name, array in cluster.pull().items():
            np.testing.assert_array_equal(array, 3 * 40 * 41 / 2, err_msg=name)


@pytest.mark.parametrize("model", ["async", "ssp:staleness=2", "bsp"])
def test_what_codecs_leave_out_goes_on_with_the_values(model: str, tmp_path: Path) -> None:
    """Also of clocks that some slices have, and that their worker goes through again. None is sent twice, or lost."""
    size, workers = 2400, 3
    options: dict[str, Any] = {"consistency": model, "optimizer": "add", "checkpoint_dir": str(tmp_path), "seed": 1}
    options |= {"slice_elements": 1024, "push_compression": "topk:ratio=0.05,min_elements=0", "workers": workers}

    def grad(rank: int, clock: int) -> Any:
        return np.random.default_rng([rank, clock]).normal(size=size).astype(np.float32)

    def train(client: ps.Client) -> Any:
        client.register({"x": np.zeros(size, np.float32)})
        while client.clock < 20:
            client.pull()
            client.spend(0.05 * (3 if client.rank == 0 else 1))
            client.push({"x": grad(client.rank, client.clock)})
            client.tick()
        left = client.state()["ps.compression"]
        return np.concatenate([left[name]["arrays"]["residual"] for name in sorted(left, key=lambda n: (len(n), n))])

    with ps.LocalCluster(2, checkpoint_every="5clocks", **options) as cluster:
        cluster.run(train)
    first, *_ = Series(Store(str(tmp_path))).numbers()
    with ps.LocalCluster(2, resume=str(first), **options) as cluster:
        left = cluster.run(train)
        arrived = cluster.pull()["x"]
    whole = sum(grad(rank, clock) for rank in range(workers) for clock in range(20))
    np.testing.assert_allclose(arrived + sum(left), whole, atol=1e-4)


def test_a_worker_that_had_finished_computes_nothing_again(tmp_path: Path) -> None:
    began: dict[int, int] = {}

    def train(client: ps.Client) -> None:
        began[client.rank] = client.clock
        client.register({"w": np.zeros(3)})
        while client.clock < 20:
            client.pull()
            client.spend(0.01 if client.rank else 0.1)
            client.push({"w": np.ones(3)})
            client.tick()

    options: dict[str, Any] = {"consistency": "async", "optimizer": "add", "checkpoint_dir": str(tmp_path), "seed": 1}
    with ps.LocalCluster(1, 2, checkpoint_every="4clocks", **options) as cluster:
        cluster.run(train)
    manifest, _ = Series(Store(str(tmp_path))).newest()
    assert manifest is not None and list(manifest.clocks) == [0]
    with ps.LocalCluster(1, 2, **options) as cluster:
        cluster.run(train)
        assert cluster.pull()["w"].tolist() == [40] * 3
    assert began == {0: manifest.clock, 1: 20}


@pytest.mark.parametrize(("workers", "model"), spread(2, [2, 5], MODELS))
def test_more_or_fewer_workers_go_on(model: str, workers: int, tmp_path: Path) -> None:
    """Who is new begins where the last of the others stands; the clocks of those that are not there any more stay."""
    options: dict[str, Any] = {"consistency": model, "optimizer": "add", "seed": 1}
    options |= {"checkpoint_dir": str(tmp_path), "checkpoint_every": "6clocks"}
    with ps.LocalCluster(2, 3, **options) as cluster:
        cluster.run(summing(24, 1))
    clocks: dict[int, int] = {}

    def train(client: ps.Client) -> None:
        clocks[client.rank] = client.clock
        summing(40, 1)(client)

    with ps.LocalCluster(2, workers, **options) as cluster:
        cluster.run(train)
        [value] = np.unique(cluster.pull()["b"])
    assert all(0 < clock <= 24 for clock in clocks.values()) and len(clocks) == workers
    new = sum(sum(range(clock + 1, 41)) for rank, clock in clocks.items() if rank >= 3)
    whole = sum(sum(range(1, 41)) for rank in range(min(workers, 3)))
    gone = value - new - whole  # what workers added that do not come back
    assert gone == 0 if workers > 2 else 0 < gone <= sum(range(1, 25))


def in_two_batches(clocks: int, second: int) -> Train:
    """The last parameter is registered when this clock begins."""

    def train(client: ps.Client) -> None:
        names = list(SHAPES)[: 3 if client.clock > second else 2]
        client.register({name: np.full(SHAPES[name], 0.5, np.float32) for name in names[:2]})
        if client.clock > second:
            client.register({"x": np.full(SHAPES["x"], 0.5, np.float32)})
        while client.clock < clocks:
            if client.clock == second:
                client.barrier()
                names.append("x")
                client.register({"x": np.full(SHAPES["x"], 0.5, np.float32)})
            values = client.pull(names)
            client.spend(0.05 * (1 + client.rank))
            client.push({name: array / 8 for name, array in values.items()})
            client.tick()

    return train


@pytest.mark.parametrize("second", [3, 4, 5])
def test_parameters_may_come_in_mid_run(second: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also while a checkpoint is on its way that servers have written without them."""
    take_done = Writer.take_done
    monkeypatch.setattr(Writer, "take_done", lambda writer: take_done(writer) if tick() else [])
    calls = iter(range(10**9))

    def tick() -> bool:  # who writes is slow to say so
        return next(calls) % 7 == 0

    options = {"optimizer": "adam:lr=0.01", "checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks"}
    expected = run(in_two_batches(30, second), optimizer="adam:lr=0.01")
    run(in_two_batches(27, second), **options)
    assert kept(tmp_path) > second
    for number in Series(Store(str(tmp_path))).numbers():
        assert run(in_two_batches(30, second), **options | {"checkpoint_every": "1h"}, resume=str(number)) == expected


def test_the_only_worker_is_started_again_while_a_checkpoint_waits_for_it(tmp_path: Path) -> None:
    place = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "0.3s"}

    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros(3)})
        while client.clock < 20:
            client.spend(1.0)
            client.push({"w": np.ones(3)})
            client.tick()

    simulate(train, seed=1, workers=1, on_worker_loss="wait", optimizer="add", **place,
             plan=lambda sim: restart(sim, 0, train, at=1.75, after=0.1))  # fmt: skip
    manifest, _ = Series(Store(str(tmp_path))).newest()
    assert manifest is not None and manifest.clocks[0] > 10 and list(manifest.workers) == [0]


def test_checkpoints_go_on_when_a_follower_leads(tmp_path: Path) -> None:
    """Its server may have died with a part that all wait for."""
    options: dict[str, Any] = {"on_worker_loss": "wait", "optimizer": "adam:lr=0.01", "seed": 3, "slice_elements": 1024}
    for clock in (6, 9, 12):
        place = {"checkpoint_dir": str(tmp_path / str(clock)), "checkpoint_every": "4clocks"}
        with ps.LocalCluster(2, 3, replicas=2, **options, **place) as cluster:
            cluster.start(until(32))
            while min(worker["clock"] for worker in cluster.status()["workers"]) < clock:
                pass
            cluster.kill("server:0")
            cluster.results()
        assert kept(tmp_path / str(clock)) >= 24


@pytest.mark.parametrize("last", [False, True])
def test_states_of_all_workers_are_from_between_the_same_barriers(
    last: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else one would wait for others that have been there. last: a barrier ends the tenth step, else it begins it."""

    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros(3)})
        client.barrier()
        while client.clock < 23:
            if client.clock % 10 == 0 and not last:
                client.barrier()
            client.pull()
            client.spend(0.02 * (1 + 3 * client.rank))
            client.push({"w": np.ones(3)})
            client.tick()
            if client.clock % 10 == 0 and last:
                client.barrier()

    monkeypatch.setattr("ps.controller.checkpoint_io.KEPT", 100)
    options: dict[str, Any] = {"consistency": "ssp:staleness=3", "optimizer": "add", "checkpoint_dir": str(tmp_path)}
    run(train, **options, checkpoint_every="1clocks")
    made = Series(Store(str(tmp_path))).numbers()
    assert len(made) > 5
    for number in made:
        run(train, **options, resume=str(number))


def test_state_that_nobody_takes_back_is_named(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def train(late: int, client: ps.Client) -> None:
        client.register({"w": np.zeros((40, 30), np.float32)})
        if not late:
            client.register_state("mine", lambda: 1, lambda state: None)
        begun, grads = client.clock, {"w": np.ones((40, 30), np.float32)}
        while client.clock < 20 + late:
            if client.clock == begun + late:
                client.register({"v": np.zeros((40, 30), np.float32)})
                grads["v"] = grads["w"]
            client.push(grads)
            client.tick()

    options: dict[str, Any] = {"checkpoint_dir": str(tmp_path), "compression": "onebit:min_elements=0"}
    run(partial(train, 0), **options, checkpoint_every="5clocks")
    run(partial(train, 0), **options, checkpoint_every="1h")
    assert "without:" not in caplog.text
    run(partial(train, 1), **options, checkpoint_every="1h")
    assert "worker 0: the checkpoint has state that this script registers too late" in caplog.text
    assert "without: mine, ps.compression" in caplog.text


def test_a_script_may_go_to_another_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def train(client: ps.Client) -> None:
        monkeypatch.chdir(tmp_path / "elsewhere")
        summing(20, 1)(client)

    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path)
    run(train, optimizer="add", checkpoint_dir="here", checkpoint_every="5clocks", resume="never")
    assert kept(tmp_path / "here") >= 5 and not list((tmp_path / "elsewhere").iterdir())


EXAMPLES, EPOCHS, BATCH = 100, 3, 4


def counting(client: ps.Client) -> None:
    """Each leased example adds one to an entry of its own."""
    client.register({"w": np.zeros(EXAMPLES)})
    for indices in ps.data.leased(EXAMPLES, client, batch=BATCH, epochs=EPOCHS):
        client.pull()
        client.spend(0.02 * (1 + 2 * client.rank))
        client.push({"w": np.bincount(indices, minlength=EXAMPLES).astype(float)})
        client.tick()


@pytest.mark.parametrize(
    ("model", "workers"), [("bsp", 3), ("bsp", 2), ("ssp:staleness=2", 4), ("downpour:push_every=2,pull_every=2", 3)]
)
def test_leased_examples_are_not_lent_again(model: str, workers: int, tmp_path: Path) -> None:
    """Whoever had done them, also one that had finished before the others; those in hand may count twice elsewhere."""
    options: dict[str, Any] = {"consistency": model, "optimizer": "add", "seed": 1, "checkpoint_dir": str(tmp_path)}
    with ps.LocalCluster(2, 3, checkpoint_every="5clocks", **options) as cluster:
        cluster.run(counting)
    for number in Series(Store(str(tmp_path))).numbers():
        with ps.LocalCluster(2, workers, resume=str(number), **options) as cluster:
            cluster.run(counting)
            twice = cluster.pull()["w"] - EPOCHS
        assert twice.min() == 0 and twice.sum() <= (9 * BATCH if "downpour" in model else 0), f"checkpoint {number}"


@pytest.mark.parametrize(("share", "workers"), [(1.0, 2), (1.0, 4), (1.0, 6), (0.6, 3)])
def test_parts_of_data_go_on_where_they_were(share: float, workers: int, tmp_path: Path) -> None:
    """Also cut for more or fewer workers, who compute less than a step twice; and where epochs have ended early."""

    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros(EXAMPLES)})
        for (indices,) in ps.data.shard((np.arange(EXAMPLES),), client, batch=BATCH, epochs=EPOCHS):
            client.pull()
            client.spend(0.02 * (1 + client.rank))
            client.push({"w": np.bincount(indices, minlength=EXAMPLES).astype(float)})
            client.tick()

    options: dict[str, Any] = {"optimizer": "add", "checkpoint_dir": str(tmp_path), "epoch_share": share, "seed": 1}
    options["consistency"] = "bsp" if share == 1 else "async"
    with ps.LocalCluster(2, 3, checkpoint_every="5clocks", **options) as cluster:
        cluster.run(train)
    for number in Series(Store(str(tmp_path))).numbers():
        with ps.LocalCluster(2, workers, resume=str(number), **options) as cluster:
            cluster.run(train)
            more = cluster.pull()["w"] - EPOCHS
        if share == 1:
            assert more.min() == 0 and more.sum() <= BATCH * workers, f"checkpoint {number}"
        else:
            assert more.max() == 0, f"checkpoint {number}"


def test_training_goes_on_where_a_checkpoint_cannot_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    put, left = Store.put, [1, 1]

    def full(store: Store, name: str, chunks: Any) -> tuple[int, int]:
        if "shard" in name and left:
            raise OSError(f"{name}: No space left on device {left.pop()}")
        return put(store, name, chunks)

    monkeypatch.setattr(Store, "put", full)
    options: dict[str, Any] = {"optimizer": "add", "checkpoint_dir": str(tmp_path), "checkpoint_every": "5clocks"}
    errors = set()

    def train(client: ps.Client) -> None:
        summing(40, 1)(client)

    with ps.LocalCluster(2, 3, seed=1, **options) as cluster:
        cluster.start(train)
        while cluster.status()["checkpoint"] is None:
            errors.add(cluster.status()["checkpoint_error"])
        cluster.results()
        assert np.unique(cluster.pull()["b"]).tolist() == [3 * 40 * 41 / 2]
    assert any("shard" in error and "No space left on device" in error for error in errors)
    assert kept(tmp_path) > 0
    assert all((folder / "manifest.json").exists() for folder in tmp_path.iterdir() if len(list(folder.iterdir())) > 1)


def test_a_run_that_was_replaced_writes_no_more_and_says_so(tmp_path: Path) -> None:
    """Somebody has started it again elsewhere, while this one still lives."""
    errors, folder = list[str](), {"checkpoint_dir": str(tmp_path), "checkpoint_every": "2clocks"}

    def replaced(client: ps.Client) -> None:
        client.register({"w": np.zeros(3, np.float32)})
        for clock in range(12):
            if clock == 6:
                run(until(4), **folder, resume="never")
            client.spend(0.1)
            client.push_pull({"w": np.ones(3, np.float32)})
        errors.append(cluster.status()["checkpoint_error"])

    with ps.LocalCluster(workers=1, seed=1, **folder) as cluster:
        cluster.run(replaced)
    assert "began later; this run writes none any more" in errors[0]
    newest, _ = Series(Store(str(tmp_path))).newest()
    assert newest is not None and newest.config["workers"] == 3


def refused(words: str, **options: Any) -> None:
    with pytest.raises(ps.ConfigError, match=words):
        run(until(40), **options)


def test_what_is_another_run_is_refused_by_name(tmp_path: Path) -> None:
    place: dict[str, Any] = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks"}
    refused("resume: expected a whole checkpoint, got none in", **place, resume="must")
    run(until(30), optimizer="sgd:lr=0.1", **place)
    refused("consistency: expected bsp as in checkpoint .*, got async; or begin anew: --resume never",
            consistency="async", optimizer="sgd:lr=0.1", **place)  # fmt: skip
    refused("optimizer: expected sgd as in checkpoint .*, got adam", optimizer="adam:lr=0.1", **place)
    refused("record: expected a run from its beginning", optimizer="sgd:lr=0.1", record=tmp_path / "r", **place)
    refused(r"resume: expected auto, never, must or the number of a checkpoint, got 'yes'", **place, resume="yes")
    refused(r"resume: .*--resume must.* without a checkpoint directory", resume="must")
    refused(r"checkpoint_every: expected a time or a number of clocks, as 10min or 500clocks, got '10'",
            **place | {"checkpoint_every": "10"})  # fmt: skip

    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros((40, 31), np.float32)})

    with (
        pytest.raises(ps.ConfigError, match=r"parameter 'w': expected shape \(40, 30\).* as in checkpoint \d+, got"),
        ps.LocalCluster(2, 3, seed=3, optimizer="sgd:lr=0.1", **place) as cluster,
    ):
        cluster.run(train)
    assert run(until(40), optimizer="sgd:lr=0.05", **place, resume="never")[0]


def test_a_damaged_one_is_passed_over_and_said(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place: dict[str, Any] = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks", "optimizer": "sgd:lr=0.1"}
    expected = run(until(36), optimizer="sgd:lr=0.1")
    run(until(31), **place)
    newest = max(tmp_path.glob("*/manifest.json")).parent
    [part] = newest.glob("shard-0.safetensors")
    part.write_bytes(part.read_bytes()[:-9])
    assert run(until(36), **place) == expected
    said = capsys.readouterr().err
    assert f"{newest.name}/shard-0.safetensors: expected" in said and "goes on from checkpoint" in said
