"""Replay reproduces a run bitwise and, with changed options, matches a reference run that used those options."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import ps
from ps.config import RunConfig
from ps.errors import ConfigError
from ps.metrics import series
from ps.record.reader import open_recordings
from ps.record.replay import Replay, ReplayOptions, final_values
from ps.server.core.log_records import ClockFinished, Commit, LrChanged, Record, WorkerJoined
from ps.sim.simulator import Simulator
from ps.types import Array
from tests.recording_helpers import (
    CLOCKS,
    MOMENTUM,
    SHAPES,
    Train,
    gradients,
    initial_values,
    record,
    replay_all,
    train,
    train_one_slice,
)
from tests.sim.helpers import end_scripts, restart

MODELS = ["bsp", "ssp:staleness=1", "async", "quorum:n=2", "local:every=2,local_lr=0.1", "downpour:local_lr=0.1"]


@pytest.fixture
def record_dir(tmp_path: Path) -> Path:
    """Return the path of a recording directory that does not exist yet."""
    return tmp_path / "tape"


# ---- exact replay ----


@pytest.mark.parametrize("compression", ["none", "onebit"])
@pytest.mark.parametrize("consistency", MODELS)
def test_replay_is_bitwise_identical_to_run(record_dir: Path, consistency: str, compression: str) -> None:
    checksum = record(record_dir, consistency=consistency, compression=compression, schedule="step:every=3,decay=0.5")
    outcomes, replay_checksum = replay_all(record_dir)
    assert replay_checksum == checksum
    assert [outcome.is_equal for outcome in outcomes] == [True, True]
    assert all(outcome.commits >= CLOCKS // 2 and outcome.seconds > 0.0 for outcome in outcomes)


@pytest.mark.parametrize("optimizer", ["staleness:kind=sqrt+dcasgd:lam=0.04+momentum:lr=0.1,decay=0.5", "adam:lr=0.01"])
def test_optimizer_state_is_replayed(record_dir: Path, optimizer: str) -> None:
    checksum = record(record_dir, consistency="async", optimizer=optimizer)
    assert replay_all(record_dir)[1] == checksum


@pytest.mark.parametrize("consistency", MODELS)
def test_partial_pushes_to_bundled_slice_are_replayed(record_dir: Path, consistency: str) -> None:
    def train(client: ps.Client) -> None:
        client.register({name: np.ones(size, np.float32) for size, name in enumerate("abcdef", 1)})
        for clock in range(CLOCKS):
            values = client.pull()
            client.push({name: values[name] for name in "abcdef"[(clock + client.rank) % 5 :]}, weight=clock + 1)
            client.tick()

    checksum = record(record_dir, train, consistency=consistency, optimizer="adamw:lr=0.01,weight_decay=0.1")
    assert replay_all(record_dir)[1] == checksum


def test_threaded_cluster_is_replayed(record_dir: Path) -> None:
    """The push order differs in every threaded run, so only the recording can reproduce this checksum."""
    assert record(record_dir, consistency="async", seed=None) == replay_all(record_dir)[1]


def test_factored_gradients_and_late_registration_are_replayed(record_dir: Path) -> None:
    def train(client: ps.Client) -> None:
        client.register({"w": np.ones((40, 60), np.float32)})
        rng = np.random.default_rng(client.rank)
        for clock in range(CLOCKS):
            if clock == 3:
                client.register({"late": np.ones((40, 50), np.float32)})
            pushed = rng.standard_normal((2, 40)), rng.standard_normal((2, 60))
            client.pull()
            client.push({"w": ps.Factors(*(part.astype(np.float32) for part in pushed))})
            client.tick()

    assert record(record_dir, train, consistency="async") == replay_all(record_dir)[1]


def test_script_optimizer_and_learning_rates_are_replayed(record_dir: Path) -> None:
    def train(client: ps.Client) -> None:
        client.register(initial_values(), optimizer=MOMENTUM)
        for clock in range(CLOCKS):
            client.pull()
            client.push(gradients(client.rank, clock))
            if clock == 3 and client.rank == 0:
                client.set_lr(0.02)
            client.tick()

    assert record(record_dir, train, optimizer=None) == replay_all(record_dir)[1]


def test_staleness_and_commit_counts_match_run_metrics(record_dir: Path) -> None:
    with ps.LocalCluster(servers=2, workers=3, consistency="async", seed=1, record=record_dir) as cluster:
        cluster.run(train)
        staleness = [dict(cluster.metrics())[f"server:{shard}"].histograms for shard in range(2)]
    for outcome, histograms in zip(replay_all(record_dir)[0], staleness, strict=True):
        assert tuple(sorted(outcome.staleness.items())) == histograms[series("staleness")].buckets
        assert outcome.commits == histograms[series("staleness")].n


# ---- changed options ----


def record_simulation(
    record_dir: Path, train: Train, plan: Callable[[Simulator], object] = lambda _: None, **options: Any
) -> list[list[Record]]:
    """Record a simulated run and return each shard's log. `plan` is called before the run starts."""
    config = RunConfig.check({"servers": 1, "workers": 3, "optimizer": MOMENTUM, **options})
    log: list[list[Record]] = [[] for _ in range(config.servers)]
    record_dir.mkdir()
    sim = Simulator(config, seed=1, watch=lambda shard, record: log[shard].append(record), record=record_dir)
    try:
        for rank in range(config.workers):
            sim.run_worker(rank, train)
        plan(sim)
        sim.run()
    finally:
        end_scripts(sim)
        sim.close()
    return log


def reference_momentum(log: list[Record], lr: float, set_lr: float) -> Array:
    """Apply the logged pushes of three workers with momentum in plain NumPy.

    The learning rate halves every 3 clocks until the script sets it.
    """
    w_N, v_N = initial_values()["w"], np.zeros(SHAPES["w"], np.float32)
    finished, rates = [0, 0, 0], {0: lr, 3: lr / 2, 6: lr / 4}
    for entry in log:
        if isinstance(entry, LrChanged):
            rates = {clock: rate for clock, rate in rates.items() if clock < entry.at_clock}
            rates[entry.at_clock] = set_lr
        if isinstance(entry, ClockFinished):
            finished[entry.worker] = entry.clock
        if isinstance(entry, Commit):
            (push,) = entry.contributions
            least = max(clock for clock in rates if clock <= min(finished))
            v_N = np.float32(0.9) * v_N + gradients(push.worker, push.clock)["w"]
            w_N = w_N - np.float32(rates[least] / 3) * v_N
    return w_N


@pytest.mark.parametrize(("lr", "set_lr"), [(None, 0.2), (0.05, 0.1)])
def test_changed_lr_matches_numpy_reference(record_dir: Path, lr: float | None, set_lr: float) -> None:
    (log,) = record_simulation(record_dir, train_one_slice, consistency="async", schedule="step:every=3,decay=0.5")
    commits = [record for record in log if isinstance(record, Commit)]
    assert len(commits) == 3 * CLOCKS and any(record.staleness for record in commits)
    (recording,) = open_recordings(record_dir)
    replay = Replay(recording, ReplayOptions(lr=lr))
    replay.run()
    actual = final_values([replay])["w"]
    np.testing.assert_allclose(actual, reference_momentum(log, lr or 0.1, set_lr), rtol=2e-6, atol=2e-6)


def test_pipeline_run_scales_lr_by_number_of_pipelines(record_dir: Path) -> None:
    """Passing the run's own learning rate forces it to be recomputed, which must not change the result."""

    def split(client: ps.Client) -> None:
        own = client.register({f"p{client.part}": np.ones(4)})
        for _ in range(CLOCKS):
            client.push_pull(own)

    checksum = record(record_dir, split, workers=4, parts=2, consistency="async", optimizer="sgd:lr=0.1")
    assert replay_all(record_dir, lr=0.1)[1] == checksum


@pytest.mark.parametrize(
    ("changes", "options"),
    [
        ({"compression": "onebit"}, {"compression": "onebit"}),
        ({"compression": "qsgd"}, {"compression": "qsgd"}),
        ({"compression": "topk:ratio=0.1,warmup=2"}, {"compression": "topk:ratio=0.1,warmup=2"}),
        ({"optimizer": "adam:lr=0.01"}, {"optimizer": "adam:lr=0.01"}),
        ({"lr": 0.03, "schedule": "cosine:clocks=8"}, {"optimizer": MOMENTUM.replace("0.1", "0.03", 1)}),
        ({"schedule": "cosine:clocks=8"}, {}),
    ],
)
@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=1"])
def test_changed_options_match_run_with_those_options(
    record_dir: Path, tmp_path: Path, consistency: str, changes: dict[str, Any], options: dict[str, Any]
) -> None:
    """The gradients do not depend on the parameters, so the reference run applies the same ones in the same order."""

    def train(client: ps.Client) -> None:
        client.register(initial_values())
        for clock in range(CLOCKS):
            client.pull()
            client.push(gradients(client.rank, clock), weight=1.0 + client.rank)
            client.tick()

    schedule = {"schedule": changes["schedule"]} if "schedule" in changes else {}
    recorded = record(record_dir, train, consistency=consistency)
    reference = record(tmp_path / "reference", train, consistency=consistency, **options, **schedule)
    outcomes, replay_checksum = replay_all(record_dir, **changes)
    assert replay_checksum == reference != recorded
    assert not any(outcome.is_equal for outcome in outcomes)


def test_reencoding_drops_residual_of_restarted_worker(record_dir: Path, tmp_path: Path) -> None:
    """The worker dies while computing, and its next incarnation repeats the clock with an empty residual."""

    def plan(sim: Simulator) -> None:
        restart(sim, 1, train, at=0.07)

    options = dict(on_worker_loss="wait", servers=2)
    logs = record_simulation(record_dir, train, plan, **options)
    assert any(isinstance(record, WorkerJoined) and record.incarnation == 2 for record in logs[0])
    record_simulation(tmp_path / "reference", train, plan, **options, compression="onebit")
    assert replay_all(record_dir, compression="onebit")[1] == replay_all(tmp_path / "reference")[1]


def test_changed_schedule_uses_first_clock_of_round(record_dir: Path, tmp_path: Path) -> None:
    """Pseudo-gradients are differences of parameter values, so the reference run matches only up to rounding."""
    schedule = "step:every=3,decay=0.5"
    record(record_dir, consistency="local:every=2,local_lr=0.1")
    replays = [Replay(recording, ReplayOptions(schedule=schedule)) for recording in open_recordings(record_dir)]
    for replay in replays:
        replay.run()
    record(tmp_path / "reference", consistency="local:every=2,local_lr=0.1", schedule=schedule)
    references = [Replay(recording) for recording in open_recordings(tmp_path / "reference")]
    assert all(replay.run().is_equal for replay in references)
    expected = final_values(references)
    for name, value in final_values(replays).items():
        np.testing.assert_allclose(value, expected[name], rtol=1e-5, atol=1e-5)


def test_schedule_uses_round_clocks_of_each_fragment(record_dir: Path) -> None:
    """Fragments are staggered, so their rounds begin at different clocks."""
    schedule = "inverse_sqrt:warmup=2"
    checksum = record(record_dir, consistency="local:every=4,fragments=2,local_lr=0.1", schedule=schedule)
    assert replay_all(record_dir, schedule=schedule)[1] == checksum


def test_compressed_recording_accepts_new_lr_but_not_new_codec(record_dir: Path) -> None:
    checksum = record(record_dir, consistency="async", compression="onebit")
    assert replay_all(record_dir, compression="onebit")[1] == checksum
    assert replay_all(record_dir, lr=0.01)[1] != checksum
    with pytest.raises(ConfigError, match="--compression: Cannot re-encode gradients recorded with onebit as topk"):
        replay_all(record_dir, compression="topk")
    with pytest.raises(ConfigError, match="--compression: Cannot re-encode gradients recorded with onebit as none"):
        replay_all(record_dir, compression="none")


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"lr": 0.0}, "--lr: expected a number > 0, got 0.0"),
        ({"lr": 0.1, "optimizer": "add"}, "--lr: The Add optimizer has no learning rate"),
        ({"optimizer": "momentun:lr=1"}, "--optimizer: expected one of "),
        ({"optimizer": "dcasgd+sgd:lr=0.1"}, "--optimizer: dcasgd+sgd:lr=0.1 needs the values that each worker"),
        ({"schedule": "cosine"}, "--schedule: "),
        ({"compression": "onebits"}, "--compression: expected one of "),
        ({"compression": "auto"}, "--compression: Cannot replace none with auto"),
    ],
)
def test_invalid_changes_are_rejected(record_dir: Path, changes: dict[str, Any], text: str) -> None:
    record(record_dir)
    with pytest.raises(ConfigError) as caught:
        replay_all(record_dir, **changes)
    assert str(caught.value).startswith(text)
