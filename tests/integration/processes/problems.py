"""Workloads and their expected results, shared by the scripts and the tests."""

from __future__ import annotations

from typing import Any

import numpy as np

from tests.sim.oracles.problem import BUNDLE, DOUBLE, LARGE, Problem

Array = np.ndarray[Any, Any]

SEED = 5
CLOCKS = 4
WIDE: dict[str, tuple[int, ...]] = {"wide": (1100, 1000)}  # 4.4 MB in two slices, so messages are chunked


def bsp_problem(workers: int) -> Problem:
    """Return a problem with varied parameters, value-dependent gradients, uneven weights and repeated pushes."""
    return Problem(SEED, workers, CLOCKS, repeated=True, groups=(BUNDLE, DOUBLE, LARGE, WIDE))


SHAPES: dict[str, tuple[int, ...]] = {"w": (3, 4), "b": (5,), "whole": (41, 100), "wide": (1100, 1000)}


def start_values() -> dict[str, Array]:
    """Return all-zero initial parameters."""
    return {name: np.zeros(shape, np.float32) for name, shape in SHAPES.items()}


def integer_update(rank: int, clock: int) -> dict[str, Array]:
    """Return a worker's update for one clock. Small integers sum exactly in any order."""
    rng = np.random.default_rng([SEED, rank, clock])
    return {name: rng.integers(-8, 9, shape).astype(np.float32) for name, shape in SHAPES.items()}


def expected_sum(clocks: dict[int, int]) -> dict[str, Array]:
    """Return the expected parameters after each rank has completed the given number of clocks."""
    values = start_values()
    for rank, count in clocks.items():
        for clock in range(count):
            for name, update in integer_update(rank, clock).items():
                values[name] += update
    return values
