"""Tables in a pytree train as matrices with all their rows do that plain JAX and optax step."""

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
    return {"of": [ps.Table(WIDTH, "normal:std=0.5"), ps.Table(1, "zeros")], "top": np.ones(WIDTH, np.float32)}


def loss(found: Any, y: Any) -> Any:
    """found: params with a row for each id."""
    vectors, biases = found["of"]
    return jnp.square(vectors.prod(1) @ found["top"] + biases.sum((1, 2)) - y).mean()


def batch(step: int, worker: int) -> tuple[Any, Any]:
    """Pairs of ids, among them some twice; workers have more or fewer of them."""
    ids = np.random.default_rng((step, worker)).integers(0, ROWS, (6 + 4 * worker, 2))
    return ids, (ids.sum(1) / ROWS).astype(np.float32)


def alone(spec: str, dense: Any) -> Any:
    """One process that has all rows: `dense`, params with matrices."""

    @jax.jit
    @jax.grad
    def gradient(dense: Any, ids: Any, y: Any) -> Any:
        return loss({"of": [matrix[ids] for matrix in dense["of"]], "top": dense["top"]}, y)

    inner = OPTAX[spec]()
    update, state = jax.jit(inner.update), inner.init(dense)
    for step in range(STEPS):
        ids, y = (np.concatenate(parts) for parts in zip(*(batch(step, w) for w in range(WORKERS)), strict=True))
        updates, state = update(gradient(dense, ids, y), state)
        dense = optax.apply_updates(dense, updates)
    return dense


@pytest.mark.parametrize("spec", OPTAX)
def test_workers_train_tables_as_plain_jax_trains_matrices(spec: str) -> None:
    traces = []

    @jax.jit
    def gradient(found: Any, y: Any) -> Any:
        traces.append(len(y))
        return jax.grad(loss)(found, y)

    def train(client: ps.Client) -> Any:
        optimizer = DistributedOptimizer(spec, params(), client)
        everything = {"of/0": ALL, "of/1": ALL}
        before = optimizer.params_with(everything)
        for step in range(STEPS):
            ids, y = batch(step, client.rank)
            rows = {"of/0": ids, "of/1": ids}
            grads = gradient(optimizer.params_with(rows), y)
            optimizer.params_with(everything)  # looking in between changes nothing
            optimizer.step(grads, weight=len(y), rows=rows)
        return before, optimizer.params_with(everything)

    with ps.LocalCluster(workers=WORKERS, servers=2, seed=1) as cluster:
        (before, first), (_, second) = cluster.run(train)
        trained, _ = cluster.table("of/0")
    jax.tree.map(np.testing.assert_array_equal, first, second)
    jax.tree.map(partial(np.testing.assert_allclose, atol=2e-6), first, alone(spec, before))
    assert {*trained.tolist()} == {id for step in range(STEPS) for w in range(WORKERS) for id in batch(step, w)[0].flat}
    assert sorted(traces) == [6, 10]  # once for each size of a batch


def test_a_model_may_be_tables_alone() -> None:
    """Also where a worker has no leased data left."""

    def train(client: ps.Client) -> Any:
        optimizer = DistributedOptimizer("sgd:lr=1", ps.Table(1, "zeros"), client)
        assert optimizer.params is None
        for ids in ps.data.leased(56, client, batch=8, epochs=1, lease=16):
            rows = {"params": ids}
            optimizer.step(-jnp.ones_like(optimizer.params_with(rows)), weight=len(ids), rows=rows)
        client.barrier()
        return optimizer.params_with({"params": np.arange(57)})[:, 0]

    for found in run(train, 2, seed=1):
        assert (found[:56] > 0).all() and found[56] == 0


IDS = np.array([3, 4])


@pytest.mark.parametrize(
    ("call", "why"),
    [
        (lambda o: o.params_with({"top": IDS}), "params_with: rows: expected names of tables (of/0, of/1), got 'top'"),
        (lambda o: o.params_with(IDS), "params_with: rows: expected a dict name -> array, got ndarray"),
        (lambda o: o.params_with({"of/0": ["a"]}), "expected integers as ids, got <U1; hash text with ps.ids(column)"),
        (
            lambda o: o.step(o.params_with({"of/0": IDS})),
            "gradient of 'of/0': expected step(grads, rows={'of/0': ids}), as it is a table's, got no ids",
        ),
        (
            lambda o: o.step(o.params, rows={"of/0": IDS}),
            "gradient of 'of/0': expected an array, as params_with(rows) has one there, got none",
        ),
        (
            lambda o: o.step(o.params_with({"of/0": IDS}), rows={"of/0": IDS[:1]}),
            "gradient of 'of/0': expected shape (1, 3), got (2, 3)",
        ),
    ],
)  # fmt: skip
def test_mistakes_name_the_table(call: Any, why: str) -> None:
    def train(client: ps.Client) -> None:
        optimizer = DistributedOptimizer("sgd:lr=1", params(), client)
        with pytest.raises(ps.ConfigError, match=re.escape(why)):
            call(optimizer)
        optimizer.step(optimizer.params)  # the job goes on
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
