"""Tables in a pytree train like dense embedding matrices in plain JAX and optax."""

from __future__ import annotations

import re
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ps
from ps.jax import DistributedOptimizer
from tests.jax.models import run

ROWS, WIDTH, STEPS, WORKERS = 40, 3, 6, 2
ALL = np.arange(ROWS)
OPTAX = {
    "sgd:lr=0.1": lambda: optax.sgd(0.1),
    "adagrad:lr=0.1": lambda: optax.adagrad(0.1, initial_accumulator_value=0, eps=1e-20),
}


def params() -> dict[str, Any]:
    return {"t": [ps.Table(WIDTH, "normal:std=0.5"), ps.Table(1, "zeros")], "top": np.ones(WIDTH, np.float32)}


def loss(values: Any, y: Any) -> Any:
    """Compute the loss from parameters in which each table is replaced by its looked-up rows."""
    vectors, biases = values["t"]
    return jnp.square(vectors.prod(1) @ values["top"] + biases.sum((1, 2)) - y).mean()


def batch(step: int, worker: int) -> tuple[Any, Any]:
    """Return id pairs, some repeated, and their targets. The batch size differs between workers."""
    ids = np.random.default_rng((step, worker)).integers(0, ROWS, (6 + 4 * worker, 2))
    return ids, (ids.sum(1) / ROWS).astype(np.float32)


def train_reference(spec: str, dense: Any) -> Any:
    """Train the reference in one process, starting from parameters with dense embedding matrices."""

    @jax.jit
    @jax.grad
    def gradient(dense: Any, ids: Any, y: Any) -> Any:
        return loss({"t": [matrix[ids] for matrix in dense["t"]], "top": dense["top"]}, y)

    inner = OPTAX[spec]()
    update, state = jax.jit(inner.update), inner.init(dense)
    for step in range(STEPS):
        ids, y = (np.concatenate(parts) for parts in zip(*(batch(step, w) for w in range(WORKERS)), strict=True))
        updates, state = update(gradient(dense, ids, y), state)
        dense = optax.apply_updates(dense, updates)
    return dense


@pytest.mark.parametrize("spec", OPTAX)
def test_tables_match_dense_matrices_in_plain_jax(spec: str) -> None:
    traces = []

    @jax.jit
    def gradient(values: Any, y: Any) -> Any:
        traces.append(len(y))
        return jax.grad(loss)(values, y)

    def train(client: ps.Client) -> Any:
        optimizer = DistributedOptimizer(spec, params(), client)
        all_rows = {"t/0": ALL, "t/1": ALL}
        before = optimizer.params_with(all_rows)
        for step in range(STEPS):
            ids, y = batch(step, client.rank)
            rows = {"t/0": ids, "t/1": ids}
            grads = gradient(optimizer.params_with(rows), y)
            optimizer.params_with(all_rows)  # an extra lookup has no effect
            optimizer.step(grads, weight=len(y), rows=rows)
        return before, optimizer.params_with(all_rows)

    with ps.LocalCluster(workers=WORKERS, servers=2, seed=1) as cluster:
        (before, first), (_, second) = cluster.run(train)
        trained, _ = cluster.table("t/0")
    jax.tree.map(np.testing.assert_array_equal, first, second)
    jax.tree.map(partial(np.testing.assert_allclose, atol=2e-6), first, train_reference(spec, before))
    assert {*trained.tolist()} == {id for step in range(STEPS) for w in range(WORKERS) for id in batch(step, w)[0].flat}
    assert sorted(traces) == [6, 10]  # compiled once per batch size


def test_model_with_only_tables_trains() -> None:
    """One worker runs out of leased data before the other."""

    def train(client: ps.Client) -> Any:
        optimizer = DistributedOptimizer("sgd:lr=1", ps.Table(1, "zeros"), client)
        assert optimizer.params is None
        for ids in ps.data.leased(56, client, batch=8, epochs=1, lease=16):
            rows = {"params": ids}
            optimizer.step(-jnp.ones_like(optimizer.params_with(rows)), weight=len(ids), rows=rows)
        client.barrier()
        return optimizer.params_with({"params": np.arange(57)})[:, 0]

    for values in run(train, 2, seed=1):
        assert (values[:56] > 0).all() and values[56] == 0


IDS = np.array([3, 4])


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda o: o.params_with({"top": IDS}), "params_with: rows: expected names of tables (t/0, t/1), got 'top'"),
        (lambda o: o.params_with(IDS), "params_with: rows: expected a dict name -> array, got ndarray"),
        (lambda o: o.params_with({"t/0": ["a"]}), "expected integers as ids, got <U1; hash text with ps.ids(column)"),
        (
            lambda o: o.step(o.params_with({"t/0": IDS})),
            "gradient of 't/0' needs the table's ids. Call step(grads, rows={'t/0': ids}).",
        ),
        (
            lambda o: o.step(o.params, rows={"t/0": IDS}),
            "gradient of 't/0' is missing. Pass one for every leaf of params_with(rows).",
        ),
        (
            lambda o: o.step(o.params_with({"t/0": IDS}), rows={"t/0": IDS[:1]}),
            "gradient of 't/0': expected shape (1, 3), got (2, 3)",
        ),
    ],
)  # fmt: skip
def test_usage_errors_name_the_table(call: Any, message: str) -> None:
    def train(client: ps.Client) -> None:
        optimizer = DistributedOptimizer("sgd:lr=1", params(), client)
        with pytest.raises(ps.ConfigError, match=re.escape(message)):
            call(optimizer)
        optimizer.step(optimizer.params)  # training can continue
        np.testing.assert_array_equal(optimizer.params["top"], np.zeros(WIDTH))

    run(train)


def test_id_buffer_can_be_refilled_right_after_step() -> None:
    def train(client: ps.Client) -> Any:
        optimizer = DistributedOptimizer("sgd:lr=1", ps.Table(1, "zeros"), client)
        rows = {"params": np.array([0])}
        for step in range(3):
            optimizer.step(optimizer.params_with(rows) - step - 1, rows=rows)
            rows["params"] += 1
        return optimizer.params_with({"params": np.arange(4)})[:, 0].tolist()

    assert run(train, seed=1) == [[1, 2, 3, 0]]
