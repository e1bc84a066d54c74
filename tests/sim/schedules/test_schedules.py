"""Random fault schedules: 80 per consistency model by default and 10,000 in `make soak`, spread over its variants.

A failure reports the seed and a shrunk schedule. Add that schedule to `test_regressions.py`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from ps.testing.fault_injection import check_schedules

SEEDS, SOAK_SEEDS = 500, 10_000
CHUNK = 50  # seeds per test, so that xdist can distribute them
QUICK_SEEDS = 8  # seeds per test outside `make soak`

MODELS: dict[str, tuple[str, dict[str, Any]]] = {
    "bsp, wait": ("bsp", {"on_worker_loss": "wait"}),
    "bsp, drop": ("bsp", {"on_worker_loss": "drop"}),
    "ssp": ("ssp:staleness=2", {}),
    "ssp, lockstep": ("ssp:staleness=0", {}),
    "async": ("async", {}),
    "downpour": ("downpour:push_every=2,pull_every=3,local_lr=0.5,warm_start=2", {}),
    "quorum": ("quorum:n=2", {}),
    "quorum, refunds": ("quorum:n=2", {"push": "none:error_feedback=true"}),
    "local": ("local:every=2,local_lr=0.5", {}),
    "local, fragments": ("local:every=4,local_lr=0.5,fragments=2", {}),
    "local, a fragment per clock": ("local:every=3,local_lr=0.5,fragments=3,mix=0.5", {}),
    "local, overlap": ("local:every=4,local_lr=0.5,fragments=2,overlap=1", {}),
    "local, overlap of one fragment": ("local:every=3,local_lr=0.5,overlap=2,mix=0.25", {}),
    "async_local": ("async_local:every=2,local_lr=0.5", {}),
    "easgd": ("easgd:alpha=0.3,every=2,local_lr=0.5", {}),
    "async_local, delayed": ("async_local:every=2,local_lr=0.5", {"optimizer": "delayed_nesterov:lr=0.5,period=2"}),
}


def seed_ranges(seeds: int) -> Iterator[tuple[str, int]]:
    """Yield (variant, first seed) pairs, assigning each model's seed ranges to its variants round-robin."""
    variants: dict[str, list[str]] = {}
    for name, (model, _) in MODELS.items():
        variants.setdefault(model.partition(":")[0], []).append(name)
    for names in variants.values():
        yield from ((names[index % len(names)], index * CHUNK) for index in range(seeds // CHUNK))


@pytest.mark.parametrize(("name", "first"), list(seed_ranges(SEEDS)))
def test_random_schedules(name: str, first: int) -> None:
    model, options = MODELS[name]
    check_schedules(model, range(first, first + QUICK_SEEDS), **options)


@pytest.mark.soak
@pytest.mark.parametrize(("name", "first"), list(seed_ranges(SOAK_SEEDS)))
def test_random_schedules_soak(name: str, first: int) -> None:
    model, options = MODELS[name]
    check_schedules(model, range(first, first + CHUNK), **options)
