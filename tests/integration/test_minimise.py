"""`client.minimise` in threads as in virtual time, and what it refuses."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pytest

import ps
from ps.types import Array
from tests.integration.helpers import DEADLINE_S, run
from tests.minimising import ROWS, SIZE, by_name, flat, logistic

loss = logistic(8)


def gradient(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
    total, grad = loss(flat(values), rows)
    return total, by_name(grad)


def train(client: ps.Client) -> tuple[Any, bytes]:
    client.register(by_name(np.zeros(SIZE)))
    found = client.minimize(gradient, ROWS, steps=5, portion=20)
    return found, flat(client.pull()).tobytes()


def test_threads_give_the_same_bytes_as_virtual_time() -> None:
    results = [one for seed in (None, 1) for one in run(seed, train, workers=3, servers=2)]
    assert results == results[:1] * 6


def test_each_step_logs_its_loss() -> None:
    with ps.LocalCluster(workers=2, seed=3) as cluster:
        [(found, _), _] = cluster.run(train, timeout=DEADLINE_S)
        assert [worker["logged"] for worker in cluster.status()["workers"]] == [{"loss": found.loss}] * 2


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"consistency": "ssp:staleness=1"}, "other than the built-in bsp .ssp:staleness=1"),
        ({"replicas": 2}, "--replicas 2"),
        ({"parts": 2}, "--pipeline-stages 2"),
        ({"clip_norm": 1.0}, "--clip-norm 1.0"),
        ({"compression": "onebit"}, "compression"),
    ],
)
def test_a_run_that_it_does_not_go_with_is_refused(options: dict[str, Any], words: str) -> None:
    def small(client: ps.Client) -> None:
        client.register({f"w{client.rank * (client.config.parts > 1)}": np.zeros(2000, np.float32)})
        client.minimize(gradient, ROWS)

    with pytest.raises(ps.ConfigError, match=f"minimize: L-BFGS cannot be combined with .*{words}"):
        run(1, small, **options)


def test_a_table_is_refused() -> None:
    def table(client: ps.Client) -> None:
        client.register({"words": ps.Table(4)})
        client.minimize(gradient, ROWS)

    with pytest.raises(ps.ConfigError, match=r"minimize: .* with embedding tables \('words'\)"):
        run(1, table, optimizer="sgd:lr=1")


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"examples": 0}, "examples: expected an integer from 1 to .*, got 0"),
        ({"steps": 1.5}, "steps: expected an integer from 1 to .*, got 1.5"),
        ({"memory": 101}, "memory: expected an integer from 1 to 100, got 101"),
        ({"portion": -1}, "portion: expected an integer from 1 to .*, got -1"),
        ({"tolerance": float("nan")}, "tolerance: expected a finite number >= 0, got nan"),
        ({"gradient": lambda values, rows: 1.0}, r"gradient: expected \(loss, gradients by name\), got float"),
        ({"gradient": lambda values, rows: (1.0, {"w": 0})}, r"gradient: expected gradients of \['b', 'w'\], got"),
        ({"gradient": lambda values, rows: (1.0, values | {"b": 0})}, r"gradient of 'b': expected shape \(2, 3\)"),
        ({"gradient": lambda values, rows: (np.inf, values)}, "gradient: expected finite numbers at the values that"),
    ],
)
def test_a_bad_argument_is_named(given: dict[str, Any], words: str) -> None:
    def wrong(client: ps.Client) -> None:
        client.register(by_name(np.zeros(SIZE)))
        client.minimize(**{"gradient": gradient, "examples": ROWS, **given})

    with pytest.raises(ps.ConfigError, match=f"minimize: {words}"):
        run(1, wrong)


def test_a_mean_in_place_of_a_sum_is_named() -> None:
    """Of the loss, as torch gives it, or of the gradients alone."""

    def mean(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        total, grads = gradient(values, rows)
        return total / len(rows), grads

    def mean_gradient(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        total, grads = gradient(values, rows)
        return total, {name: grad / len(rows) for name, grad in grads.items()}

    def wrong(client: ps.Client, function: Any) -> None:
        client.register(by_name(np.zeros(SIZE)))
        client.minimize(function, ROWS)

    for function, what in ((mean, "loss"), (mean_gradient, "gradient of 'w'")):
        with pytest.raises(ps.ConfigError, match=f"{what}: expected the sum over the given rows, got their mean"):
            run(1, partial(wrong, function=function))


def test_a_gradient_that_points_upwards_is_not_called_a_minimum() -> None:
    def upwards(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        total, grads = gradient(values, rows)
        return total, {name: -grad for name, grad in grads.items()}

    def wrong(client: ps.Client) -> tuple[int, str]:
        client.register(by_name(np.zeros(SIZE)))
        found = client.minimize(upwards, ROWS)
        return found.steps, found.why

    for steps, why in run(1, wrong):
        assert steps == 0 and "the gradient is not that of this loss" in why


def test_a_push_that_waits_for_its_tick_is_not_mixed_with_the_minimum() -> None:
    def wrong(client: ps.Client) -> None:
        client.register(by_name(np.zeros(SIZE)))
        client.push(by_name(np.ones(SIZE)))
        client.minimize(gradient, ROWS)

    with pytest.raises(ps.ConfigError, match=r"already pushed in the current clock. Call client.tick\(\) first"):
        run(1, wrong)


def test_half_floats_are_refused() -> None:
    def wrong(client: ps.Client) -> None:
        client.register({"w": np.zeros(3, np.float16)})
        client.minimize(gradient, ROWS)

    with pytest.raises(ps.ConfigError, match=r"cannot be combined with 16-bit parameters \('w'\)"):
        run(1, wrong)


def test_workers_that_say_different_things_are_told() -> None:
    def wrong(client: ps.Client) -> None:
        client.register(by_name(np.zeros(SIZE)))
        client.minimize(gradient, ROWS, memory=5 + client.rank)

    with pytest.raises(ps.ConfigError, match=r"minimise: memory: expected \d like the other workers, got \d"):
        run(1, wrong)


def test_values_are_for_reading_only() -> None:
    def writes(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        values["b"] += 1
        return gradient(values, rows)

    def wrong(client: ps.Client) -> None:
        client.register(by_name(np.zeros(SIZE)))
        client.minimize(writes, ROWS)

    with pytest.raises(ValueError, match="read-only"):
        run(1, wrong)


def test_workers_with_data_of_their_own_are_told() -> None:
    """Of equal length, so that nothing else shows it."""

    def train(client: ps.Client) -> None:
        x = np.random.default_rng(client.rank).standard_normal((40, 3))
        client.register({"w": np.zeros(3)})

        def gradient(values: dict[str, np.ndarray], rows: np.ndarray) -> tuple[float, dict[str, np.ndarray]]:
            error = x[rows] @ values["w"] - x[rows].sum(1)
            return float(error @ error) / 2, {"w": x[rows].T @ error}

        client.minimize(gradient, len(x))

    with pytest.raises(ps.ConfigError, match="expected that of the same data in the same order on every worker"):
        run(1, train, workers=3)
