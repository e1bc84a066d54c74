"""`client.minimize`: reproducibility and argument validation."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pytest

import ps
from ps.types import Array
from tests.integration.helpers import DEADLINE_S, run
from tests.lbfgs_reference import ROWS, SIZE, flatten, logistic, unflatten

loss = logistic(8)


def gradient(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
    total, grad = loss(flatten(values), rows)
    return total, unflatten(grad)


def train(client: ps.Client) -> tuple[Any, bytes]:
    client.register(unflatten(np.zeros(SIZE)))
    result = client.minimize(gradient, ROWS, steps=5, portion=20)
    return result, flatten(client.pull()).tobytes()


def test_threads_and_simulator_are_bitwise_identical() -> None:
    results = [outcome for seed in (None, 1) for outcome in run(seed, train, workers=3, servers=2)]
    assert results == results[:1] * 6


def test_each_step_logs_its_loss() -> None:
    with ps.LocalCluster(workers=2, seed=3) as cluster:
        [(result, _), _] = cluster.run(train, timeout=DEADLINE_S)
        assert [worker["logged"] for worker in cluster.status()["workers"]] == [{"loss": result.loss}] * 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"consistency": "ssp:staleness=1"}, "other than the built-in bsp .ssp:staleness=1"),
        ({"replicas": 2}, "--replicas 2"),
        ({"parts": 2}, "--pipeline-stages 2"),
        ({"clip_norm": 1.0}, "--clip-norm 1.0"),
        ({"compression": "onebit"}, "compression"),
    ],
)
def test_conflicting_run_options_are_rejected(options: dict[str, Any], message: str) -> None:
    def script(client: ps.Client) -> None:
        client.register({f"w{client.rank * (client.config.parts > 1)}": np.zeros(2000, np.float32)})
        client.minimize(gradient, ROWS)

    with pytest.raises(ps.ConfigError, match=f"minimize: L-BFGS cannot be combined with .*{message}"):
        run(1, script, **options)


def test_tables_are_rejected() -> None:
    def script(client: ps.Client) -> None:
        client.register({"words": ps.Table(4)})
        client.minimize(gradient, ROWS)

    with pytest.raises(ps.ConfigError, match=r"minimize: .* with embedding tables \('words'\)"):
        run(1, script, optimizer="sgd:lr=1")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"examples": 0}, "examples: expected an integer from 1 to .*, got 0"),
        ({"steps": 1.5}, "steps: expected an integer from 1 to .*, got 1.5"),
        ({"memory": 101}, "memory: expected an integer from 1 to 100, got 101"),
        ({"portion": -1}, "portion: expected an integer from 1 to .*, got -1"),
        ({"tolerance": float("nan")}, "tolerance: expected a finite number >= 0, got nan"),
        ({"gradient": lambda values, rows: 1.0}, r"gradient: expected \(loss, gradients by name\), got float"),
        ({"gradient": lambda values, rows: (1.0, {"w": 0})}, r"gradient: expected gradients of \['b', 'w'\], got"),
        ({"gradient": lambda values, rows: (1.0, values | {"b": 0})}, r"gradient of 'b': expected shape \(2, 3\)"),
        ({"gradient": lambda values, rows: (np.inf, values)}, "gradient: .* is not finite at the initial values"),
    ],
)
def test_invalid_arguments_are_rejected(arguments: dict[str, Any], message: str) -> None:
    def script(client: ps.Client) -> None:
        client.register(unflatten(np.zeros(SIZE)))
        client.minimize(**{"gradient": gradient, "examples": ROWS, **arguments})

    with pytest.raises(ps.ConfigError, match=f"minimize: {message}"):
        run(1, script)


def test_mean_instead_of_sum_is_rejected() -> None:
    """Covers a mean loss, which is PyTorch's default, and mean gradients with a summed loss."""

    def mean(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        total, grads = gradient(values, rows)
        return total / len(rows), grads

    def mean_gradient(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        total, grads = gradient(values, rows)
        return total, {name: grad / len(rows) for name, grad in grads.items()}

    def script(client: ps.Client, function: Any) -> None:
        client.register(unflatten(np.zeros(SIZE)))
        client.minimize(function, ROWS)

    for function, quantity in ((mean, "loss"), (mean_gradient, "gradient of 'w'")):
        with pytest.raises(ps.ConfigError, match=f"{quantity}: expected the sum over the given rows, got their mean"):
            run(1, partial(script, function=function))


def test_wrong_gradient_sign_is_reported() -> None:
    def negated_gradient(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        total, grads = gradient(values, rows)
        return total, {name: -grad for name, grad in grads.items()}

    def script(client: ps.Client) -> tuple[int, str]:
        client.register(unflatten(np.zeros(SIZE)))
        result = client.minimize(negated_gradient, ROWS)
        return result.steps, result.why

    for steps, reason in run(1, script):
        assert steps == 0 and "the gradient does not match the loss" in reason


def test_push_in_same_clock_is_rejected() -> None:
    def script(client: ps.Client) -> None:
        client.register(unflatten(np.zeros(SIZE)))
        client.push(unflatten(np.ones(SIZE)))
        client.minimize(gradient, ROWS)

    with pytest.raises(ps.ConfigError, match=r"already pushed in the current clock. Call client.tick\(\) first"):
        run(1, script)


def test_half_precision_is_rejected() -> None:
    def script(client: ps.Client) -> None:
        client.register({"w": np.zeros(3, np.float16)})
        client.minimize(gradient, ROWS)

    with pytest.raises(ps.ConfigError, match=r"cannot be combined with 16-bit parameters \('w'\)"):
        run(1, script)


def test_argument_mismatch_between_workers_is_rejected() -> None:
    def script(client: ps.Client) -> None:
        client.register(unflatten(np.zeros(SIZE)))
        client.minimize(gradient, ROWS, memory=5 + client.rank)

    with pytest.raises(ps.ConfigError, match=r"minimize: memory: expected \d like the other workers, got \d"):
        run(1, script)


def test_values_are_read_only() -> None:
    def mutating_gradient(values: dict[str, Array], rows: Array) -> tuple[float, dict[str, Array]]:
        values["b"] += 1
        return gradient(values, rows)

    def script(client: ps.Client) -> None:
        client.register(unflatten(np.zeros(SIZE)))
        client.minimize(mutating_gradient, ROWS)

    with pytest.raises(ValueError, match="read-only"):
        run(1, script)


def test_data_mismatch_between_workers_is_rejected() -> None:
    """The datasets have equal lengths, so only the fingerprint can detect the mismatch."""

    def train(client: ps.Client) -> None:
        x = np.random.default_rng(client.rank).standard_normal((40, 3))
        client.register({"w": np.zeros(3)})

        def gradient(values: dict[str, np.ndarray], rows: np.ndarray) -> tuple[float, dict[str, np.ndarray]]:
            error = x[rows] @ values["w"] - x[rows].sum(1)
            return float(error @ error) / 2, {"w": x[rows].T @ error}

        client.minimize(gradient, len(x))

    with pytest.raises(ps.ConfigError, match="every worker must have the same data in the same order"):
        run(1, train, workers=3)
