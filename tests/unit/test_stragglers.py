"""Straggler models: distributions, reproducibility and their effect on step times."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import ps
from ps.config import RunConfig
from ps.errors import ConfigError
from ps.launch.options import validate_config
from ps.stragglers import slowdowns

COMPUTE_S = 0.25


def sample(spec: str, seed: int = 7, rank: int = 0, size: int = 4, clocks: int = 20_000) -> list[float]:
    slow = slowdowns(spec, seed)
    return [slow.of(rank, size, clock) for clock in range(clocks)]


def test_no_slowdown_by_default() -> None:
    assert set(sample("transient:chance=0", clocks=100)) == {1.0}
    assert set(sample("none", clocks=100)) == {1.0}
    assert slowdowns(None).of(3, 4, 0) == 1.0


def test_transient_frequency_matches_probability() -> None:
    samples = sample("transient:chance=0.05,factor=8")
    assert set(samples) == {1.0, 8.0}
    deviation = (0.05 * 0.95 / len(samples)) ** 0.5
    assert abs(samples.count(8.0) / len(samples) - 0.05) < 4 * deviation


def test_persistent_slows_highest_ranks() -> None:
    assert [sample("persistent:workers=2,factor=4", rank=rank, clocks=3) for rank in range(4)] == [
        [1.0] * 3,
        [1.0] * 3,
        [4.0] * 3,
        [4.0] * 3,
    ]


def test_speeds_are_assigned_by_rank() -> None:
    assert [sample("speeds:of=1/1/2/4", rank=rank, clocks=1)[0] for rank in range(5)] == [4.0, 4.0, 2.0, 1.0, 4.0]


@pytest.mark.parametrize(
    ("spec", "deviation"),
    [("exponential", 1.0), ("exponential:floor=0.5", 0.5), ("pareto:alpha=4", (4 * 2) ** -0.5)],
)
def test_random_models_have_expected_mean_and_deviation(spec: str, deviation: float) -> None:
    samples = np.array(sample(spec))
    assert samples.mean() == pytest.approx(1.0, abs=4 * deviation / len(samples) ** 0.5)
    assert samples.std() == pytest.approx(deviation, rel=0.2)


def test_chained_models_multiply() -> None:
    assert sample("persistent:workers=4,factor=3+speeds:of=1/2", clocks=1) == [6.0]


def test_slowdown_is_determined_by_seed_rank_and_clock() -> None:
    assert sample("exponential", clocks=50) == sample("exponential", clocks=50)
    assert sample("exponential", clocks=50) != sample("exponential", seed=8, clocks=50)
    assert sample("exponential", clocks=50) != sample("exponential", rank=1, clocks=50)


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("sometimes", "stragglers: expected one of exponential, none, pareto, persistent, speeds, transient"),
        ("transient:chance=2", "stragglers: transient: chance: "),
        ("speeds:of=fast", "stragglers: speeds: of: "),
        ("speeds:of=1/0", "stragglers: speeds: of: expected speeds > 0 as in 1/1/2/4, got '1/0'"),
        ("speeds", "stragglers: speeds: of: expected a value, got none"),
    ],
)
def test_invalid_spec_is_rejected(spec: str, message: str) -> None:
    with pytest.raises(ConfigError, match=f"^{message}"):
        ps.LocalCluster(stragglers=spec)


SHORTENING = ["exponential", "exponential:floor=0.9", "pareto", "transient:factor=0.5", "persistent:factor=0"]
SLOWING = ["exponential:floor=1", "transient", "persistent", "speeds:of=1/0.5/4", "transient:factor=1"]


@pytest.mark.parametrize("spec", SHORTENING + [f"speeds:of=1/2+{spec}" for spec in SHORTENING])
def test_model_that_shortens_steps_requires_compute_s(spec: str) -> None:
    RunConfig.check({"stragglers": spec, "compute_s": 0.1})
    with pytest.raises(ConfigError, match=r"^stragglers: .* Set a simulated step time with --compute-s\.$") as raised:
        RunConfig.check({"stragglers": spec})
    assert spec in str(raised.value) and "\n" not in str(raised.value)


@pytest.mark.parametrize("spec", SLOWING)
def test_model_that_only_slows_needs_no_compute_s(spec: str) -> None:
    RunConfig.check({"stragglers": spec})
    assert min(sample(spec, clocks=200)) >= 1.0


def test_unrelated_error_is_not_blamed_on_stragglers() -> None:
    with pytest.raises(ConfigError, match=r"^--consistency: "):
        validate_config({"stragglers": "pareto", "compute_s": 0.1, "consistency": "spp"})


def measure_steps(consistency: str, clocks: int, **options: Any) -> list[tuple[float, float]]:
    """Run a job and return each worker's busy time and reported compute time, in virtual seconds."""

    def train(client: ps.Client) -> tuple[float, float]:
        client.register({"w": np.zeros(4, np.float32)})
        client.barrier()
        start_s = client.busy_s
        for _ in range(clocks):
            client.pull()
            client.push({"w": np.ones(4, np.float32)})
            client.tick()
        [compute] = [h for (name, _), h in client.metrics.snapshot().histograms.items() if name == "compute"]
        assert compute.n == clocks
        return client.busy_s - start_s, compute.sum

    with ps.LocalCluster(workers=2, seed=3, consistency=consistency, **options) as cluster:
        return cluster.run(train)


@pytest.mark.parametrize("model", ["bsp", "async", "local:every=5,local_lr=0.1"])
def test_step_time_is_compute_s_times_slowdown(model: str) -> None:
    slow = slowdowns("transient:chance=0.3,factor=8", 3)
    samples = measure_steps(model, 40, compute_s=COMPUTE_S, stragglers="transient:chance=0.3,factor=8")
    for rank, (seconds, compute) in enumerate(samples):
        expected = COMPUTE_S * sum(slow.of(rank, 2, clock) for clock in range(40))
        assert seconds == pytest.approx(expected, rel=1e-9)
        assert compute == pytest.approx(expected, rel=1e-9)


def test_measured_step_time_is_scaled_without_compute_s() -> None:
    def train(client: ps.Client) -> float:
        client.register({"w": np.zeros(4, np.float32)})
        client.spend(100.0)  # setup time does not count toward a step
        client.barrier()
        start_s = client.busy_s
        for _ in range(10):
            client.pull()
            client.spend(0.5)
            for push_index in range(3):  # several pushes are one step
                client.push({"w": np.full(4, push_index, np.float32)})
            client.tick()
        return client.busy_s - start_s

    with ps.LocalCluster(workers=2, seed=3, consistency="async", stragglers="persistent:factor=3") as cluster:
        assert cluster.run(train) == pytest.approx([5.0, 15.0])
