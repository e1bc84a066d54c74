"""Pushing arbitrary subsets of parameters: bundled parameters train exactly as if each had its own slice."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from ps.client.client import Client
from ps.keyspace import SLICE_ELEMENTS_MIN, Options
from ps.types import Array
from tests.sim.helpers import MODELS, SimulationResult, assert_bitwise_equal, restart, simulate

COMPARABLE = [name for name in MODELS if "fragments" not in name]  # fragment schedules depend on the slicing
SHAPES = {"a": (3,), "b": (2, 5), "c": (), "d": (7,), "e": (1,), "large": (40, 30)}
CLOCKS = 7
ADAM = "adamw:lr=0.01,weight_decay=0.1"
STALE = "staleness:kind=sqrt+dcasgd:lam=0.04+momentum:lr=0.1,decay=0.9,weight_decay=0.1"
Arrays = dict[str, Array]


def initial() -> Arrays:
    rng = np.random.default_rng(5)
    return {name: rng.standard_normal(shape).astype(np.float32) for name, shape in SHAPES.items()}


def unbundled_options() -> dict[str, Options]:
    """Return distinct options for each parameter, which prevents bundling."""
    return {name: Options(slice_elements=2 * SLICE_ELEMENTS_MIN + index) for index, name in enumerate(SHAPES)}


def subsets(rng: np.random.Generator) -> list[list[str]]:
    """Draw one clock's pushes: a random subset in up to four groups, occasionally with one parameter repeated."""
    names = [name for name in SHAPES if rng.random() < 0.6]
    assignment = rng.integers(0, 4, len(names))
    groups = [[name for name, group in zip(names, assignment, strict=True) if group == number] for number in range(4)]
    return [group for group in groups if group] + ([[names[0]]] if names and rng.random() < 0.3 else [])


def make_train(options: dict[str, Options]) -> Callable[[Client], Arrays]:
    """Return a training function whose pushes do not depend on the bundling."""

    def train(client: Client) -> Arrays:
        client.register(initial(), options)
        while client.clock < CLOCKS:
            rng = np.random.default_rng([client.clock, client.rank])
            values = client.pull()
            for names in subsets(rng):
                grads = {n: np.asarray(values[n] + rng.standard_normal(SHAPES[n]), np.float32) for n in names}
                client.push(grads, weight=float(rng.integers(1, 5)))
            client.tick()
        return client.pull()

    return train


def assert_bundling_invariant(run: Callable[[dict[str, Options]], SimulationResult]) -> None:
    """Assert that bundled and unbundled runs end with bitwise identical values on workers and servers."""
    bundled, separate = run({}), run(unbundled_options())
    assert bundled.slices < separate.slices
    assert_bitwise_equal(bundled, bundled.final(), separate.final(), "servers")
    for rank, (got, want) in enumerate(zip(bundled.results, separate.results, strict=True)):
        assert_bitwise_equal(bundled, got, want, f"worker {rank}")


@pytest.mark.parametrize(
    ("consistency", "optimizer"), [*((name, ADAM) for name in COMPARABLE), ("async", STALE), ("ssp:staleness=1", STALE)]
)
def test_bundling_does_not_affect_single_worker(consistency: str, optimizer: str) -> None:
    config: dict[str, Any] = {"seed": 3, "workers": 1, "consistency": consistency, "optimizer": optimizer}
    assert_bundling_invariant(lambda options: simulate(make_train(options), **config))


@pytest.mark.parametrize("consistency", ["bsp", "local:every=3,local_lr=0.1"])
@pytest.mark.parametrize("optimizer", [ADAM, "delayed_nesterov:lr=0.7,decay=0.9,period=2"])
def test_bundling_does_not_affect_workers_with_different_subsets(consistency: str, optimizer: str) -> None:
    config: dict[str, Any] = {"seed": 4, "workers": 3, "consistency": consistency, "optimizer": optimizer}
    assert_bundling_invariant(lambda options: simulate(make_train(options), **config))


# Rotation is off because its random signs are seeded by the slice id, which depends on the bundling.
@pytest.mark.parametrize(
    "extra", [{"clip_norm": 1.0}, {"clip_value": 0.5}, {"push_compression": "onebit:rotate=false"}]
)
def test_bundling_does_not_affect_clipping_or_compression(extra: dict[str, Any]) -> None:
    assert_bundling_invariant(lambda options: simulate(make_train(options), seed=5, workers=2, optimizer=ADAM, **extra))


def test_restarted_worker_repeats_same_subsets() -> None:
    config: dict[str, Any] = {"seed": 6, "workers": 2, "optimizer": ADAM, "on_worker_loss": "wait"}
    baseline = simulate(make_train({}), **config)
    restarted = simulate(make_train({}), plan=lambda sim: restart(sim, 1, make_train({}), at=0.05), **config)
    assert_bitwise_equal(restarted, restarted.final(), baseline.final(), "after a restart")


@pytest.mark.parametrize("error_feedback", [False, True])
def test_rejected_partial_bundle_is_resent_with_same_members(error_feedback: bool) -> None:
    """Under quorum:n=1, the slow worker's gradient is late. With error feedback, it is eventually applied."""

    def train(client: Client) -> None:
        client.register({name: np.zeros(2, np.float32) for name in "ab"})
        client.pull()
        if client.rank:
            client.spend(5.0)
            client.push({"a": np.ones(2, np.float32)})  # based on version 0, which is already outdated
            client.tick()
            client.pull()
            client.push({"b": np.ones(2, np.float32)})
            client.tick()
            client.pull()
            client.push({"a": np.ones(2, np.float32)})
        else:
            client.push({"b": np.ones(2, np.float32)})
        client.tick()

    codec = f"none:error_feedback={str(error_feedback).lower()}"
    run = simulate(
        train, seed=7, workers=2, servers=1, consistency="quorum:n=1", push_compression=codec, optimizer="sgd:lr=1"
    )
    expected = {"a": np.full(2, -2.0 if error_feedback else -1.0, np.float32), "b": np.full(2, -2.0, np.float32)}
    assert_bitwise_equal(run, run.final(), expected, "servers")


@pytest.mark.parametrize("consistency", MODELS)
@pytest.mark.parametrize("pulls", [False, True])
def test_per_parameter_pushes_match_single_push(consistency: str, pulls: bool) -> None:
    """The bundle has more members than the per-slice limit on in-flight pushes."""
    grads = {f"w{number}": np.full(3, number, np.float32) for number in range(70)}

    def one_by_one(client: Client) -> None:
        for name, grad in grads.items():
            client.push({name: grad})
            if pulls:
                client.pull([name])

    def train(push: Callable[[Client], object]) -> Callable[[Client], Arrays]:
        def loop(client: Client) -> Arrays:
            client.register({name: np.zeros(3, np.float32) for name in grads})
            for _ in range(4):
                client.pull()
                push(client)
                client.tick()
            return client.pull()

        return loop

    if pulls and consistency.startswith("quorum"):
        pytest.skip("under quorum, each pull flushes the bundle, which exceeds the in-flight limit")
    config: dict[str, Any] = {"seed": 8, "workers": 1, "consistency": consistency}
    got, want = simulate(train(one_by_one), **config), simulate(train(lambda client: client.push(grads)), **config)
    assert_bitwise_equal(got, got.results[0], want.results[0], "pulled")
    assert_bitwise_equal(got, got.final(), want.final(), "servers")
