"""A small test network, with a distributed training loop and a single-process optax reference."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import ps
import ps.jax

BATCH = 8  # examples per worker and step
Array = np.ndarray[Any, Any]


def float64_mode(enabled: bool) -> AbstractContextManager[None]:
    """Enable or disable float64. The setting is thread-local, so each worker must apply it."""
    context: AbstractContextManager[None] = jax.enable_x64(enabled)
    return context


def initial_params(dtype: Any = np.float32) -> Any:
    """Return a two-layer network as a pytree that mixes dicts, lists, tuples and None."""
    random = np.random.default_rng(0)

    def layer(rows: int, columns: int) -> dict[str, Array]:
        w = random.standard_normal((rows, columns)) / np.sqrt(rows)
        return {"w": w.astype(dtype), "b": np.zeros(columns, dtype)}

    return {"layers": [layer(12, 48), layer(48, 4)], "scales": (np.ones(4, dtype), np.ones((), dtype)), "head": None}


def data(dtype: Any = np.float32) -> tuple[Array, Array]:
    """Return examples with 12 features, labeled with the argmax of the first four."""
    x = np.random.default_rng(1).standard_normal((64, 12))
    return x.astype(dtype), x[:, :4].argmax(1)


def loss(params: Any, x: Any, y: Any) -> jax.Array:
    first, second = params["layers"]
    scores = (jnp.tanh(x @ first["w"] + first["b"]) @ second["w"] + second["b"]) * params["scales"][0]
    scores = scores * params["scales"][1]
    return -jnp.take_along_axis(jax.nn.log_softmax(scores), y[:, None], axis=1).mean()


gradient = jax.jit(jax.grad(loss))


def make_batch(step: int, worker: int, rows: int = BATCH, dtype: Any = np.float32) -> tuple[Array, Array]:
    """Return a worker's batch for one step."""
    x, y = data(dtype)
    indices = (np.arange(rows) + BATCH * (3 * step + worker)) % len(x)
    return x[indices], y[indices]


def full_loss(params: Any) -> float:
    return float(loss(params, *data()))


def run(train: Callable[[ps.Client], Any], workers: int = 1, **options: Any) -> list[Any]:
    """Run `train` on every worker of an in-process cluster and return the results."""
    with ps.LocalCluster(workers=workers, **options) as cluster:
        return cluster.run(train)


def train_distributed(
    spec: str | optax.GradientTransformation | None,
    workers: int,
    steps: int,
    *,
    dtype: Any = np.float32,
    batches: Sequence[int] = (),
    **options: Any,
) -> list[Any]:
    """Train on a cluster with `options`, and return each worker's final parameters."""

    def train(client: ps.Client) -> Any:
        with float64_mode(dtype == np.float64):
            params = initial_params(dtype)
            if client.rank:  # must be replaced by rank 0's values
                params = jax.tree.map(lambda leaf: leaf + 1, params)
            optimizer = ps.jax.DistributedOptimizer(spec, params, client)
            rows = batches[client.rank] if batches else BATCH
            for step in range(steps):
                grads = gradient(optimizer.params, *make_batch(step, client.rank, rows, dtype))
                optimizer.step(grads, weight=rows)
            client.barrier()  # while a pull is in flight
            return jax.tree.map(np.array, optimizer.params)

    return run(train, workers, **{"servers": 2, **options})


def train_reference(
    make: Callable[[], optax.GradientTransformation],
    workers: int,
    steps: int,
    *,
    dtype: Any = np.float32,
    batches: Sequence[int] = (),
) -> Any:
    """Train in one process with optax, using the example-weighted mean of all workers' gradients."""
    rows = list(batches) or [BATCH] * workers
    with float64_mode(dtype == np.float64):
        inner, params = make(), initial_params(dtype)
        params = jax.tree.map(jnp.asarray, params)
        state = inner.init(params)

        @jax.jit
        def update(grads: Any, state: Any, params: Any) -> tuple[Any, Any]:
            mean = jax.tree.map(
                lambda *leaves: sum(n * g for n, g in zip(rows, leaves, strict=True)) / sum(rows), *grads
            )
            updates, state = inner.update(mean, state, params)
            return optax.apply_updates(params, updates), state

        for step in range(steps):
            grads = [gradient(params, *make_batch(step, worker, n, dtype)) for worker, n in enumerate(rows)]
            params, state = update(grads, state, params)
        return jax.tree.map(np.array, params)


def flat(params: Any) -> Array:
    return np.concatenate([np.ravel(leaf).astype(np.float64) for leaf in jax.tree.leaves(params)])


def distance(actual: Any, expected: Any) -> float:
    """Return the relative L2 distance over all parameters."""
    return float(np.linalg.norm(flat(actual) - flat(expected)) / np.linalg.norm(flat(expected)))
