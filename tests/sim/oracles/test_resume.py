"""Resuming from a checkpoint loses and duplicates no update, and is bitwise exact for synchronous models."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from ps.checkpoint.background_writer import CheckpointWriter
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from tests.cases import sampled_product
from tests.sim.helpers import restart, simulate

pytestmark = pytest.mark.usefixtures("killed_at_end")

SHAPES = {"w": (40, 30), "b": (7,), "x": (2500,)}  # a matrix, a bundle member and a multi-slice vector
Train = Callable[[ps.Client], Any]


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable fsync, which would dominate the run time and matters only on power loss."""
    monkeypatch.setattr(os, "fsync", lambda handle: None)


def train_until(clocks: int) -> Train:
    """Return a deterministic training function whose random generator is part of the worker's checkpoint state."""

    def train(client: ps.Client) -> float:
        random = np.random.default_rng(client.rank)

        def restore(state: Any) -> None:
            random.bit_generator.state = state

        client.register({name: np.full(shape, 0.5, np.float32) for name, shape in SHAPES.items()})
        client.register_state("random", lambda: random.bit_generator.state, restore)
        while client.clock < clocks:
            values = client.pull()
            client.spend(0.05)
            client.push({name: (array + random.normal(size=array.shape)) / 8 for name, array in values.items()})
            client.tick()
        return float(random.random())

    return train


def run(train: Train, **options: Any) -> tuple[str, list[Any]]:
    defaults: dict[str, Any] = {"servers": 2, "workers": 3, "seed": 3, "slice_elements": 1024}
    with ps.LocalCluster(**(defaults | options)) as cluster:
        results = cluster.run(train)
        return cluster.checksum(), results


def newest_clock(folder: Path) -> int:
    """Return the clock of the newest checkpoint."""
    manifest, problems = CheckpointSeries(CheckpointStore(str(folder))).newest()
    assert manifest is not None and not problems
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
def test_resumed_run_matches_uninterrupted_run_bitwise(options: dict[str, Any], tmp_path: Path) -> None:
    expected = run(train_until(32), **options)
    options |= {"checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks"}
    run(train_until(21), **options)
    assert 0 < newest_clock(tmp_path) < 21 and newest_clock(tmp_path) % 4 == 0
    assert run(train_until(32), **options) == expected


def test_resume_with_different_server_count(tmp_path: Path) -> None:
    options: dict[str, Any] = {"optimizer": "adam:lr=0.01"}
    expected = run(train_until(32), **options, servers=1)[1]
    run(train_until(21), **options, checkpoint_every="4clocks", checkpoint_dir=str(tmp_path))
    with ps.LocalCluster(5, 3, seed=3, slice_elements=1024, **options, checkpoint_dir=str(tmp_path)) as cluster:
        assert cluster.run(train_until(32)) == expected
        values = cluster.pull()
    with ps.LocalCluster(1, 3, seed=3, slice_elements=1024, optimizer="adam:lr=0.01") as baseline:
        baseline.run(train_until(32))
        for name, array in baseline.pull().items():
            np.testing.assert_array_equal(values[name], array)


MODELS = ["async", "ssp:staleness=2", "downpour:push_every=2,pull_every=3", "bsp"]


def make_summing_train(clocks: int, seed: int) -> Train:
    """Return a training function that adds 1 + clock to every element at each clock, with random delays."""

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
def test_resume_counts_each_worker_clock_once(model: str, seed: int, tmp_path: Path) -> None:
    """Slices are checkpointed at different times, while workers are at different clocks."""
    options: dict[str, Any] = {"consistency": model, "optimizer": "add", "seed": seed, "slice_elements": 1024}
    options |= {"workers": 3, "checkpoint_dir": str(tmp_path), "checkpoint_every": "6clocks"}
    with ps.LocalCluster(2, **options) as cluster:
        cluster.run(make_summing_train(24, seed))
    assert 0 < newest_clock(tmp_path) <= 24
    with ps.LocalCluster(1 + seed % 3, **options) as cluster:
        cluster.run(make_summing_train(40, seed))
        for name, array in cluster.pull().items():
            np.testing.assert_array_equal(array, 3 * 40 * 41 / 2, err_msg=name)


@pytest.mark.parametrize("model", ["async", "ssp:staleness=2", "bsp"])
def test_resume_preserves_error_feedback_residuals(model: str, tmp_path: Path) -> None:
    """This includes clocks that a worker repeats although some slices already contain them."""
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
        residuals = client.state()["ps.compression"]
        return np.concatenate(
            [residuals[name]["arrays"]["residual"] for name in sorted(residuals, key=lambda n: (len(n), n))]
        )

    with ps.LocalCluster(2, checkpoint_every="5clocks", **options) as cluster:
        cluster.run(train)
    first, *_ = CheckpointSeries(CheckpointStore(str(tmp_path))).numbers()
    with ps.LocalCluster(2, resume=str(first), **options) as cluster:
        residuals = cluster.run(train)
        arrived = cluster.pull()["x"]
    total = sum(grad(rank, clock) for rank in range(workers) for clock in range(20))
    np.testing.assert_allclose(arrived + sum(residuals), total, atol=1e-4)


def test_finished_worker_repeats_no_work(tmp_path: Path) -> None:
    start_clocks: dict[int, int] = {}

    def train(client: ps.Client) -> None:
        start_clocks[client.rank] = client.clock
        client.register({"w": np.zeros(3)})
        while client.clock < 20:
            client.pull()
            client.spend(0.01 if client.rank else 0.1)
            client.push({"w": np.ones(3)})
            client.tick()

    options: dict[str, Any] = {"consistency": "async", "optimizer": "add", "checkpoint_dir": str(tmp_path), "seed": 1}
    with ps.LocalCluster(1, 2, checkpoint_every="4clocks", **options) as cluster:
        cluster.run(train)
    manifest, _ = CheckpointSeries(CheckpointStore(str(tmp_path))).newest()
    assert manifest is not None and list(manifest.clocks) == [0]
    with ps.LocalCluster(1, 2, **options) as cluster:
        cluster.run(train)
        assert cluster.pull()["w"].tolist() == [40] * 3
    assert start_clocks == {0: manifest.clock, 1: 20}


@pytest.mark.parametrize(("workers", "model"), sampled_product(2, [2, 5], MODELS))
def test_resume_with_different_worker_count(model: str, workers: int, tmp_path: Path) -> None:
    """New ranks start at the checkpoint's clock, and the updates of removed ranks are preserved."""
    options: dict[str, Any] = {"consistency": model, "optimizer": "add", "seed": 1}
    options |= {"checkpoint_dir": str(tmp_path), "checkpoint_every": "6clocks"}
    with ps.LocalCluster(2, 3, **options) as cluster:
        cluster.run(make_summing_train(24, 1))
    clocks: dict[int, int] = {}

    def train(client: ps.Client) -> None:
        clocks[client.rank] = client.clock
        make_summing_train(40, 1)(client)

    with ps.LocalCluster(2, workers, **options) as cluster:
        cluster.run(train)
        [value] = np.unique(cluster.pull()["b"])
    assert all(0 < clock <= 24 for clock in clocks.values()) and len(clocks) == workers
    new = sum(sum(range(clock + 1, 41)) for rank, clock in clocks.items() if rank >= 3)
    total = sum(sum(range(1, 41)) for rank in range(min(workers, 3)))
    removed = value - new - total  # contribution of the removed ranks
    assert removed == 0 if workers > 2 else 0 < removed <= sum(range(1, 25))


def register_twice(clocks: int, second: int) -> Train:
    """Return a training function that registers its last parameter at clock `second`."""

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
def test_resume_with_mid_run_registration(second: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The registration may happen during a checkpoint whose server files do not contain the new parameter."""
    take_done = CheckpointWriter.take_finished
    monkeypatch.setattr(CheckpointWriter, "take_finished", lambda writer: take_done(writer) if should_report() else [])
    calls = iter(range(10**9))

    def should_report() -> bool:  # delay the reports of finished writes
        return next(calls) % 7 == 0

    options = {"optimizer": "adam:lr=0.01", "checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks"}
    expected = run(register_twice(30, second), optimizer="adam:lr=0.01")
    run(register_twice(27, second), **options)
    assert newest_clock(tmp_path) > second
    for number in CheckpointSeries(CheckpointStore(str(tmp_path))).numbers():
        assert run(register_twice(30, second), **options | {"checkpoint_every": "1h"}, resume=str(number)) == expected


def test_checkpoint_survives_restart_of_only_worker(tmp_path: Path) -> None:
    checkpointing = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "0.3s"}

    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros(3)})
        while client.clock < 20:
            client.spend(1.0)
            client.push({"w": np.ones(3)})
            client.tick()

    simulate(train, seed=1, workers=1, on_worker_loss="wait", optimizer="add", **checkpointing,
             plan=lambda sim: restart(sim, 0, train, at=1.75, after=0.1))  # fmt: skip
    manifest, _ = CheckpointSeries(CheckpointStore(str(tmp_path))).newest()
    assert manifest is not None and manifest.clocks[0] > 10 and list(manifest.workers) == [0]


def test_checkpoints_continue_after_failover(tmp_path: Path) -> None:
    """The primary may fail before it writes a file that the checkpoint is waiting for."""
    options: dict[str, Any] = {"on_worker_loss": "wait", "optimizer": "adam:lr=0.01", "seed": 3, "slice_elements": 1024}
    for clock in (6, 9, 12):
        checkpointing = {"checkpoint_dir": str(tmp_path / str(clock)), "checkpoint_every": "4clocks"}
        with ps.LocalCluster(2, 3, replicas=2, **options, **checkpointing) as cluster:
            cluster.start(train_until(32))
            while min(worker["clock"] for worker in cluster.status()["workers"]) < clock:
                pass
            cluster.kill("server:0")
            cluster.results()
        assert newest_clock(tmp_path / str(clock)) >= 24


@pytest.mark.parametrize("last", [False, True])
def test_worker_states_are_captured_between_same_barriers(last: bool, tmp_path: Path) -> None:
    """Otherwise a resumed worker would wait at a barrier that the others have passed.

    `last` puts the barrier at the end of every tenth step instead of at its start.
    """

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

    options: dict[str, Any] = {"consistency": "ssp:staleness=3", "optimizer": "add", "checkpoint_dir": str(tmp_path)}
    options["checkpoint_keep"] = 100
    run(train, **options, checkpoint_every="1clocks")
    numbers = CheckpointSeries(CheckpointStore(str(tmp_path))).numbers()
    assert len(numbers) > 5
    for number in numbers:
        run(train, **options, resume=str(number))


def test_unrestored_state_causes_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def train(late: int, client: ps.Client) -> None:
        client.register({"w": np.zeros((40, 30), np.float32)})
        if not late:
            client.register_state("mine", lambda: 1, lambda state: None)
        start_clock, grads = client.clock, {"w": np.ones((40, 30), np.float32)}
        while client.clock < 20 + late:
            if client.clock == start_clock + late:
                client.register({"v": np.zeros((40, 30), np.float32)})
                grads["v"] = grads["w"]
            client.push(grads)
            client.tick()

    options: dict[str, Any] = {"checkpoint_dir": str(tmp_path), "compression": "onebit:min_elements=0"}
    run(partial(train, 0), **options, checkpoint_every="5clocks")
    run(partial(train, 0), **options, checkpoint_every="1h")
    assert "without:" not in caplog.text
    run(partial(train, 1), **options, checkpoint_every="1h")
    assert "worker 0: Ignoring checkpoint state that the script did not register" in caplog.text
    assert "first tick: mine, ps.compression" in caplog.text


def test_chdir_does_not_move_checkpoint_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def train(client: ps.Client) -> None:
        monkeypatch.chdir(tmp_path / "elsewhere")
        make_summing_train(20, 1)(client)

    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path)
    run(train, optimizer="add", checkpoint_dir="here", checkpoint_every="5clocks", resume="never")
    assert newest_clock(tmp_path / "here") >= 5 and not list((tmp_path / "elsewhere").iterdir())


EXAMPLES, EPOCHS, BATCH = 100, 3, 4


def count_examples(client: ps.Client) -> None:
    """Train on leased examples, each of which increments its own element."""
    client.register({"w": np.zeros(EXAMPLES)})
    for indices in ps.data.leased(EXAMPLES, client, batch=BATCH, epochs=EPOCHS):
        client.pull()
        client.spend(0.02 * (1 + 2 * client.rank))
        client.push({"w": np.bincount(indices, minlength=EXAMPLES).astype(float)})
        client.tick()


@pytest.mark.parametrize(
    ("model", "workers"), [("bsp", 3), ("bsp", 2), ("ssp:staleness=2", 4), ("downpour:push_every=2,pull_every=2", 3)]
)
def test_completed_examples_are_not_leased_again(model: str, workers: int, tmp_path: Path) -> None:
    """This includes the examples of workers that had finished."""
    options: dict[str, Any] = {"consistency": model, "optimizer": "add", "seed": 1, "checkpoint_dir": str(tmp_path)}
    with ps.LocalCluster(2, 3, checkpoint_every="5clocks", **options) as cluster:
        cluster.run(count_examples)
    for number in CheckpointSeries(CheckpointStore(str(tmp_path))).numbers():
        with ps.LocalCluster(2, workers, resume=str(number), **options) as cluster:
            cluster.run(count_examples)
            repeats = cluster.pull()["w"] - EPOCHS
        assert not repeats.any(), f"checkpoint {number}"


@pytest.mark.parametrize(("share", "workers"), [(1.0, 2), (1.0, 4), (1.0, 6), (0.6, 3)])
def test_data_shards_resume_at_saved_position(share: float, workers: int, tmp_path: Path) -> None:
    """Resharding for another worker count repeats at most one step. Epochs that ended early are covered too."""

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
    for number in CheckpointSeries(CheckpointStore(str(tmp_path))).numbers():
        with ps.LocalCluster(2, workers, resume=str(number), **options) as cluster:
            cluster.run(train)
            repeats = cluster.pull()["w"] - EPOCHS
        if share == 1:
            assert repeats.min() == 0 and repeats.sum() <= BATCH * workers, f"checkpoint {number}"
        else:
            assert repeats.max() == 0, f"checkpoint {number}"


def test_training_continues_after_checkpoint_write_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    put, failures_left = CheckpointStore.put, [1, 1]

    def failing_put(store: CheckpointStore, name: str, chunks: Any) -> tuple[int, int]:
        if "shard" in name and failures_left:
            raise OSError(f"{name}: No space left on device {failures_left.pop()}")
        return put(store, name, chunks)

    monkeypatch.setattr(CheckpointStore, "put", failing_put)
    options: dict[str, Any] = {"optimizer": "add", "checkpoint_dir": str(tmp_path), "checkpoint_every": "5clocks"}
    errors = set()

    def train(client: ps.Client) -> None:
        make_summing_train(40, 1)(client)

    with ps.LocalCluster(2, 3, seed=1, **options) as cluster:
        cluster.start(train)
        while cluster.status()["checkpoint"] is None:
            errors.add(cluster.status()["checkpoint_error"])
        cluster.results()
        assert np.unique(cluster.pull()["b"]).tolist() == [3 * 40 * 41 / 2]
    assert any("shard" in error and "No space left on device" in error for error in errors)
    assert newest_clock(tmp_path) > 0
    assert all((folder / "manifest.json").exists() for folder in tmp_path.iterdir() if len(list(folder.iterdir())) > 1)


def test_superseded_run_stops_checkpointing_and_reports_it(tmp_path: Path) -> None:
    """A second run starts in the same checkpoint directory while the first is still alive."""
    errors, folder = list[str](), {"checkpoint_dir": str(tmp_path), "checkpoint_every": "2clocks"}

    def replaced(client: ps.Client) -> None:
        client.register({"w": np.zeros(3, np.float32)})
        for clock in range(12):
            if clock == 6:
                run(train_until(4), **folder, resume="never")
            client.spend(0.1)
            client.push_pull({"w": np.ones(3, np.float32)})
        errors.append(cluster.status()["checkpoint_error"])

    with ps.LocalCluster(workers=1, seed=1, **folder) as cluster:
        cluster.run(replaced)
    assert "here, so this run will write no more checkpoints" in errors[0]
    newest, _ = CheckpointSeries(CheckpointStore(str(tmp_path))).newest()
    assert newest is not None and newest.config["workers"] == 3


def assert_rejected(pattern: str, **options: Any) -> None:
    with pytest.raises(ps.ConfigError, match=pattern):
        run(train_until(40), **options)


def test_incompatible_resume_raises_descriptive_error(tmp_path: Path) -> None:
    checkpointing: dict[str, Any] = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks"}
    assert_rejected(r"resume: No usable checkpoint \(none found in", **checkpointing, resume="must")
    run(train_until(30), optimizer="sgd:lr=0.1", **checkpointing)
    assert_rejected("optimizer: expected sgd as in checkpoint .*, got adam", optimizer="adam:lr=0.1", **checkpointing)
    assert_rejected(
        "record: Cannot record a run that resumes", optimizer="sgd:lr=0.1", record=tmp_path / "r", **checkpointing
    )
    assert_rejected(
        r"resume: expected auto, never, must or a checkpoint number, got 'yes'", **checkpointing, resume="yes"
    )
    assert_rejected(r"resume: .*--resume must.* without a checkpoint directory", resume="must")
    assert_rejected(r"checkpoint_every: expected a time or a number of clocks, such as 10min or 500clocks, got '10'",
            **checkpointing | {"checkpoint_every": "10"})  # fmt: skip

    def train(client: ps.Client) -> None:
        client.register({"w": np.zeros((40, 31), np.float32)})

    with (
        pytest.raises(ps.ConfigError, match=r"parameter 'w': expected shape \(40, 30\).* as in checkpoint \d+, got"),
        ps.LocalCluster(2, 3, seed=3, optimizer="sgd:lr=0.1", **checkpointing) as cluster,
    ):
        cluster.run(train)
    assert run(train_until(40), optimizer="sgd:lr=0.05", **checkpointing, resume="never")[0]


def test_resume_skips_corrupt_checkpoint_and_warns(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    checkpointing: dict[str, Any] = {
        "checkpoint_dir": str(tmp_path),
        "checkpoint_every": "4clocks",
        "optimizer": "sgd:lr=0.1",
    }
    expected = run(train_until(36), optimizer="sgd:lr=0.1")
    run(train_until(31), **checkpointing)
    newest = max(tmp_path.glob("*/manifest.json")).parent
    [shard_file] = newest.glob("shard-0.safetensors")
    shard_file.write_bytes(shard_file.read_bytes()[:-9])
    assert run(train_until(36), **checkpointing) == expected
    stderr = capsys.readouterr().err
    assert f"{newest.name}/shard-0.safetensors: expected" in stderr and "Resuming from checkpoint" in stderr


def test_switch_to_rotated_onebit_discards_undelivered_error(tmp_path: Path) -> None:
    """With zero gradients after the switch, any change in the pulled values is a late update from the other codec."""

    def train(client: ps.Client) -> list[bytes]:
        client.register({"w": np.zeros((32, 64), np.float32)})
        random, scale, pulled = np.random.default_rng(0), float(client.clock == 0), []
        for _ in range(8):
            pulled.append(client.pull()["w"].tobytes())
            client.spend(0.05)
            client.push({"w": scale * random.standard_t(2, (32, 64)) * (1 + client.rank * random.random(64))})
            client.tick()
        return pulled

    options: dict[str, Any] = {"checkpoint_dir": str(tmp_path), "optimizer": "sgd:lr=0.1"}
    _, [before, *_] = run(train, compression="onebit:rotate=false", checkpoint_every="6clocks", **options)
    _, [after, *_] = run(train, compression="onebit", resume="must", **options)
    assert set(after) == {before[6]}


def test_resume_rejects_codecs_that_split_a_bundle(tmp_path: Path) -> None:
    def train(client: ps.Client) -> None:
        values = {name: np.zeros(4, np.float32) for name in "ab"}
        client.register(values, dict.fromkeys(values, ps.Options(push_compression="onebit")))
        while client.clock < 8:
            client.spend(0.05)
            client.push_pull(values)

    run(train, checkpoint_dir=str(tmp_path), checkpoint_every="6clocks")
    rule = {"match": "a", "push_compression": "onebit:rotate=false"}
    with pytest.raises(ps.ConfigError, match="Add rotate=false to every use of onebit"):
        run(train, checkpoint_dir=str(tmp_path), parameters=(rule,))
