"""Distributed JAX training under `bsp` and `local` matches a single-process optax reference."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax
import pytest

from tests.jax.models import (
    distance,
    flat,
    float64_mode,
    gradient,
    initial_params,
    make_batch,
    train_distributed,
    train_reference,
)

STEPS = 30
OPTAX: dict[str, Callable[[], optax.GradientTransformation]] = {
    "sgd:lr=0.05": lambda: optax.sgd(0.05),
    "sgd:lr=0.05,weight_decay=0.001": lambda: optax.chain(optax.add_decayed_weights(1e-3), optax.sgd(0.05)),
    "momentum:lr=0.02,decay=0.8": lambda: optax.sgd(0.02, momentum=0.8),
    "nesterov:lr=0.02,decay=0.8": lambda: optax.sgd(0.02, momentum=0.8, nesterov=True),
    "rmsprop:lr=0.001,decay=0.95": lambda: optax.rmsprop(1e-3, 0.95, eps=1e-8, eps_in_sqrt=False),
    "adam:lr=0.002,beta1=0.8,beta2=0.99,eps=1e-6": lambda: optax.adam(2e-3, b1=0.8, b2=0.99, eps=1e-6),
    "adamw:lr=0.002,eps=1e-6,weight_decay=0.1": lambda: optax.adamw(2e-3, eps=1e-6, weight_decay=0.1),
}


@pytest.mark.parametrize("spec", OPTAX)
@pytest.mark.parametrize("workers", [1, 3])
def test_bsp_in_double_precision(spec: str, workers: int) -> None:
    values = train_distributed(spec, workers, STEPS, dtype=np.float64)
    assert all(np.array_equal(flat(values[0]), flat(other)) for other in values)
    assert distance(values[0], train_reference(OPTAX[spec], workers, STEPS, dtype=np.float64)) < 1e-12


@pytest.mark.parametrize("spec", OPTAX)
def test_bsp_in_single_precision(spec: str) -> None:
    """optax computes 1 - 0.999^t in float32, with an initial error of 3e-5. The servers use float64."""
    bound = 5e-6 if "adamw" in spec else 1e-6
    assert distance(train_distributed(spec, 2, STEPS)[0], train_reference(OPTAX[spec], 2, STEPS)) < bound


def test_gradients_are_weighted_by_example_count() -> None:
    """Batches of 12 and 4 examples give the same step as one batch of 16."""
    values = train_distributed("sgd:lr=0.05", 2, 10, dtype=np.float64, batches=(12, 4))
    assert distance(values[0], train_reference(OPTAX["sgd:lr=0.05"], 2, 10, dtype=np.float64, batches=(12, 4))) < 1e-12


def test_run_optimizer_is_used_when_script_has_none() -> None:
    values = train_distributed(None, 2, 10, dtype=np.float64, optimizer="momentum:lr=0.02,decay=0.8")
    assert distance(values[0], train_reference(OPTAX["momentum:lr=0.02,decay=0.8"], 2, 10, dtype=np.float64)) < 1e-12


@pytest.mark.parametrize("spec", OPTAX)
def test_single_worker_local_steps_match_optax(spec: str) -> None:
    """With one worker and the outer optimizer `sgd:lr=1`, the servers adopt the worker's parameters exactly."""
    values = train_distributed(spec, 1, 12, dtype=np.float64, consistency="local:every=4", optimizer="sgd:lr=1")
    assert distance(values[0], train_reference(OPTAX[spec], 1, 12, dtype=np.float64)) < 1e-12


def test_local_sgd_with_period_one_matches_bsp() -> None:
    values = train_distributed(
        "sgd:lr=0.05", 3, 20, dtype=np.float64, consistency="local:every=1", optimizer="sgd:lr=1"
    )
    assert distance(values[0], train_distributed("sgd:lr=0.05", 3, 20, dtype=np.float64)[0]) < 1e-12


def reference_diloco(workers: int, steps: int, every: int, fragments: int, overlap: int, mix: float) -> list[Any]:
    """Return each worker's final parameters under Streaming DiLoCo (Douillard et al., arXiv 2501.18512, algorithm 2).

    The inner optimizer is AdamW, and the outer one is Nesterov with lr 0.7 and momentum 0.9. One fragment without
    overlap is plain DiLoCo (arXiv 2311.08105, algorithm 1). The small parameters share the first slice, and the large
    weight has the second.
    """
    with float64_mode(True):
        inner, shared = optax.adamw(5e-3), initial_params(np.float64)
        update, structure = jax.jit(inner.update), jax.tree.structure(shared)
        states, worker_leaves = [inner.init(shared)] * workers, [jax.tree.leaves(shared)] * workers
        theta, velocity, in_flight = [*worker_leaves[0]], [np.zeros_like(leaf) for leaf in worker_leaves[0]], []
        anchor = [*theta]
        for clock in range(1, steps + 1):
            for worker, leaves in enumerate(worker_leaves):
                params = jax.tree.unflatten(structure, leaves)
                grads = gradient(params, *make_batch(clock - 1, worker, dtype=np.float64))
                updates, states[worker] = update(grads, states[worker], params)
                worker_leaves[worker] = jax.tree.leaves(optax.apply_updates(params, updates))
            for i, leaf in enumerate(theta):
                if (clock - (leaf.shape == (12, 48)) * every // fragments) % every == 0:
                    pseudo_grad = anchor[i] - sum(leaves[i] for leaves in worker_leaves) / workers
                    velocity[i] = 0.9 * velocity[i] + pseudo_grad
                    theta[i] = leaf - 0.7 * (pseudo_grad + 0.9 * velocity[i])
                    in_flight.append((clock + overlap, i, theta[i]))
            for due, i, values in in_flight:
                if due == clock:
                    anchor[i] = values
                    for leaves in worker_leaves:
                        leaves[i] = mix * leaves[i] + (1 - mix) * values
        return [np.concatenate([np.array(leaf).reshape(-1) for leaf in leaves]) for leaves in worker_leaves]


@pytest.mark.parametrize(
    ("every", "fragments", "overlap", "mix"), [(5, 1, 0, 0.0), (4, 2, 0, 0.0), (6, 2, 2, 0.5), (5, 1, 3, 0.25)]
)
def test_diloco_with_inner_adamw_matches_reference(every: int, fragments: int, overlap: int, mix: float) -> None:
    values = train_distributed(
        optax.adamw(5e-3), 3, 20, dtype=np.float64, optimizer="nesterov:lr=0.7,decay=0.9",
        consistency=f"local:every={every},fragments={fragments},overlap={overlap},mix={mix}",
    )  # fmt: skip
    for actual, expected in zip(values, reference_diloco(3, 20, every, fragments, overlap, mix), strict=True):
        assert distance(flat(actual), expected) < 1e-12
