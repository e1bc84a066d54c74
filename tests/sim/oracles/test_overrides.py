"""Parameter overrides (`step_by` and `write`) apply exactly once and in order over lossy links."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

import ps
from ps.record.reader import open_recordings
from ps.record.replay import Replay, ReplayOptions, final_values
from ps.sim.link_faults import LinkFaults
from ps.types import Array
from tests.recording_helpers import record, replay_all
from tests.sim.helpers import MODELS, SimulationResult, restart, simulate

SHAPES = {"a": (3,), "b": (2, 5), "c": (), "large": (40, 30)}
CLOCKS = 12
STEPPED_BY_SERVERS = [name for name in MODELS if not name.startswith(("local", "async_local", "easgd", "downpour"))]


def random_names(rng: np.random.Generator) -> list[str]:
    return [name for name in SHAPES if rng.random() < 0.5]


class Reference:
    """A single-process momentum optimizer with per-parameter settings."""

    def __init__(self) -> None:
        self.values = {name: np.ones(shape) for name, shape in SHAPES.items()}
        self.velocity = {name: np.zeros(shape) for name, shape in SHAPES.items()}
        self.rule = dict.fromkeys(SHAPES, (0.1, 0.9))

    def step(self, grads: dict[str, Array]) -> None:
        for name, grad in grads.items():
            lr, decay = self.rule[name]
            self.velocity[name] = decay * self.velocity[name] + grad
            self.values[name] = self.values[name] - lr * self.velocity[name]


@pytest.mark.parametrize("consistency", STEPPED_BY_SERVERS)
@pytest.mark.parametrize("seed", range(3))
def test_single_worker_overrides_match_reference(consistency: str, seed: int) -> None:
    def train(client: ps.Client) -> None:
        rng, reference = np.random.default_rng(seed), Reference()
        client.register({name: value.copy() for name, value in reference.values.items()})
        client.pull()
        for _ in range(CLOCKS):
            if names := random_names(rng):
                lr, decay = rng.choice([0.0, 0.01, 0.2]), rng.choice([0.0, 0.5])
                client.step_by(names, f"momentum:lr=1,decay={decay}", lr)
                reference.rule |= dict.fromkeys(names, (lr, decay))
            written = {
                name: np.where(rng.random(SHAPES[name]) < 0.3, rng.random(), np.nan) for name in random_names(rng)
            }
            if written:
                client.write(written)
            for name, array in written.items():
                reference.values[name] = np.where(np.isnan(array), reference.values[name], array)
            grads = {name: rng.standard_normal(SHAPES[name]) for name in random_names(rng)}
            if grads:
                client.push(grads)
            reference.step(grads)
            client.tick()
            for name, value in client.pull().items():
                np.testing.assert_allclose(
                    value, reference.values[name], rtol=1e-13, atol=1e-15, err_msg=f"seed {seed}"
                )

    run = simulate(train, seed=seed, workers=1, consistency=consistency, optimizer="momentum:lr=0.1,decay=0.9")
    assert run.all_commits


@pytest.mark.parametrize("consistency", STEPPED_BY_SERVERS)
@pytest.mark.parametrize("compression", ["none", "onebit"])
def test_concurrent_overrides_keep_followers_consistent(consistency: str, compression: str) -> None:
    """`simulate` compares the followers; this test adds that every server ends with the last learning rate."""

    def train(client: ps.Client) -> None:
        client.register({name: np.ones(shape, np.float32) for name, shape in SHAPES.items()})
        for clock in range(CLOCKS):
            client.pull()
            client.step_by(SHAPES, "sgd:lr=1", 0.1 / (1 + clock))
            client.push({name: np.ones(shape, np.float32) for name, shape in SHAPES.items()})
            client.tick()

    run = simulate(train, seed=5, consistency=consistency, compression=compression)
    rates = {
        rule.lr for server in run.servers for groups in server.values.param_groups.values() for rule in groups.rule_M
    }
    assert rates == {0.1 / CLOCKS}


def test_overrides_are_replayed(tmp_path: Path) -> None:
    def train(client: ps.Client) -> None:
        client.register({name: np.ones(shape, np.float32) for name, shape in SHAPES.items()})
        for clock in range(CLOCKS):
            client.pull()
            client.step_by(["b", "large"], "adam:lr=1", 0.01 * clock)
            client.write({"a": np.array([np.nan, clock, np.nan], np.float32)})
            client.push({name: np.full(shape, 0.5, np.float32) for name, shape in SHAPES.items()})
            client.tick()

    assert record(tmp_path / "tape", train) == replay_all(tmp_path / "tape")[1]


@pytest.mark.parametrize("changes", [ReplayOptions(lr=1.0), ReplayOptions(optimizer="sgd:lr=1")])
def test_replay_with_new_lr_scales_overrides(tmp_path: Path, changes: ReplayOptions) -> None:
    def train(client: ps.Client) -> None:
        client.register({"a": np.zeros(4)})
        for clock in range(3):
            client.step_by(["a"], "sgd:lr=1", 0.5 / (1 + clock))
            client.push_pull({"a": np.ones(4)})

    record(tmp_path / "tape", train, optimizer="sgd:lr=0.5", workers=1, servers=1)
    (recording,) = open_recordings(tmp_path / "tape")
    replay = Replay(recording, changes)
    replay.run()
    np.testing.assert_allclose(final_values([replay])["a"], -(1 + 1 / 2 + 1 / 3))


def final_learning_rates(run: SimulationResult) -> list[float]:
    """Return the overridden learning rates in effect at the end of a run."""
    return [
        rule.lr
        for server in run.servers
        for groups in server.values.param_groups.values()
        for rule in groups.rule_M
        if rule
    ]


@pytest.mark.parametrize("seed", range(6))
def test_late_override_does_not_replace_newer_one(seed: int) -> None:
    rates = np.random.default_rng(seed).permutation(8) + 1.0

    def train(client: ps.Client) -> None:
        client.register({"a": np.zeros(1)})
        for clock in range(10):
            client.pull()
            client.spend(0.02 * np.random.default_rng([seed, client.rank, clock]).random() * (1 + client.rank // 2))
            if client.rank == 2 and clock < len(rates):
                client.step_by(["a"], "sgd:lr=1", rates[clock])
            client.push({"a": np.ones(1)})
            client.tick()

    run = simulate(train, seed=seed, consistency="quorum:n=2", faults=LinkFaults())
    assert final_learning_rates(run) == [rates[-1]]


def test_lowest_rank_wins_conflicting_optimizer_overrides() -> None:
    def train(client: ps.Client) -> None:
        client.register({"a": np.zeros(1)})
        client.step_by(["a"], "sgd:lr=1", client.rank + 1.0)
        client.push_pull({"a": np.ones(1)})

    assert final_learning_rates(simulate(train, seed=1)) == [1.0]


def test_overrides_for_one_bundle_share_one_push() -> None:
    names = [f"p{index}" for index in range(100)]

    def train(client: ps.Client) -> None:
        client.register({name: np.zeros(2) for name in names})
        for clock in range(3):
            for index, name in enumerate(names):
                client.step_by([name], "sgd:lr=1", index + clock)
            values = client.push_pull({name: np.ones(2) for name in names})
        assert [value[0] for value in values.values()] == [-3.0 * index - 3 for index in range(100)]

    simulate(train, seed=1)


def test_write_conflict_is_detected_between_nonadjacent_ranks() -> None:
    """Workers 0 and 2 conflict, while worker 1 writes a different element."""

    def train(client: ps.Client) -> None:
        client.register({"a": np.zeros(2)})
        client.pull()
        client.write({"a": np.array([np.nan, 1.0] if client.rank == 1 else [client.rank, np.nan])})
        client.push_pull({"a": np.zeros(2)})

    with pytest.raises(AssertionError, match="got 0 from worker 0 and 2 from worker 2 at clock 0"):
        simulate(train, seed=1)


def test_residual_is_rescaled_when_override_changes_lr() -> None:
    def train(client: ps.Client) -> None:
        rng, total = np.random.default_rng(1), np.zeros(2048)
        client.register({"a": np.zeros(2048, np.float32)})
        client.pull()
        for lr in (0.1, 1.0, 0.01):
            grad = rng.standard_normal(2048).astype(np.float32)
            client.step_by(["a"], "sgd:lr=1", lr)
            total += lr * grad
            value = client.push_pull({"a": grad})["a"]
        (memory,) = client.state()["ps.compression"].values()
        np.testing.assert_allclose(value + total, 0.01 * memory["arrays"]["residual"], atol=1e-5)

    simulate(train, seed=1, workers=1, push_compression="onebit")


@pytest.mark.parametrize(
    ("optimizer", "override", "dip"),
    [
        ("momentum:lr=0.05", None, [1e-7] * 3),
        ("sgd:lr=0.05", "momentum:lr=1", [1e-7] * 3),
        ("sgd:lr=0.05", "adam:lr=1", [1e-7] * 3),
        ("sgd:lr=0.05", "sgd:lr=1", [1e-7, 0.0]),
    ],
)
def test_compressed_training_recovers_from_dip_in_lr(optimizer: str, override: str | None, dip: list[float]) -> None:
    def train(client: ps.Client) -> float:
        client.register({"a": np.random.default_rng(1).standard_normal(1024).astype(np.float32)})
        value = client.pull()["a"]
        for lr in [0.05] * 3 + dip + [0.05] * 40:
            if override is None:
                client.set_lr(lr)
            else:
                client.step_by(["a"], override, lr)
            value = client.push_pull({"a": value})["a"]
        return float(value.std())

    exact, compressed = (
        simulate(train, seed=1, workers=1, servers=1, optimizer=optimizer, push_compression=codec).results[0]
        for codec in ("none", "onebit")
    )
    assert compressed < 2 * exact


@pytest.mark.parametrize("seed", range(6))
def test_extra_override_after_restart_does_not_duplicate_gradients(seed: int) -> None:
    def train(client: ps.Client) -> float:
        client.register({"a": np.zeros(1)})
        client.step_by(["a"], "sgd:lr=1", 1.0)
        while client.clock < 8:
            client.pull()
            client.push({"a": np.ones(1)})
            client.spend(0.02)
            client.tick()
        client.barrier()
        return float(client.pull()["a"][0])

    run = simulate(
        train, seed=seed, workers=1, consistency="async", on_worker_loss="wait", faults=LinkFaults(),
        plan=lambda sim: restart(sim, 0, train, at=0.05 + 0.007 * seed, after=0.01),
    )  # fmt: skip
    assert run.results == [-8.0]


def test_overrides_do_not_increase_staleness() -> None:
    def train(client: ps.Client) -> None:
        client.register({"a": np.zeros(1)})
        for _ in range(6):
            client.pull()
            client.step_by(["a"], "sgd:lr=1", float(client.clock))
            client.push({"a": np.ones(1)})
            client.tick()

    run = simulate(train, seed=1, workers=2, consistency="async")
    commits = [commit for commit in run.commits(0) if commit.contributions]
    gradients = [commit for commit in commits if commit.contributions[0].weight]
    assert len(gradients) == 12 and len(commits) > len(gradients)
    for commit in gradients:
        assert commit.staleness == sum(commit.base < other.version < commit.version for other in gradients)
