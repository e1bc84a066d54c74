"""Synthetic profiles for prediction tests."""

from __future__ import annotations

from typing import Any

from ps.predict.profile import CompressionOptions, Cost, Costs, Measured, ProfiledParameter


def cost(seconds: float) -> Cost:
    return Cost(median=seconds, low=seconds, high=seconds)


def profile(count: int = 1, compute_s: float = 0.1, **overrides: Any) -> Measured:
    """Return a profile of a 1 MB model that consists of `count` single-slice parameters."""
    costs = Costs(**{name: cost(seconds) for name, seconds in overrides.pop("costs", {}).items()})
    codec = CompressionOptions(compression=overrides.pop("compression", "none"))
    fields: dict[str, Any] = {"push_share": 1.0, "pull_share": 1.0, **overrides}
    tensors = [ProfiledParameter(name=f"w{i}", shape=[1000 // count, 250]) for i in range(count)]
    return Measured(script="train.py", codec=codec, parameters=tensors, compute_s=[compute_s], costs=costs, **fields)
