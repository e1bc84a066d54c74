"""Least squares training and prediction functions for Spark executors. A stored model refers to this module."""

from __future__ import annotations

from typing import Any

import numpy as np

import ps


def train(client: ps.Client, data: dict[str, Any]) -> None:
    x, y = data["features"], data["y"]
    assert set(data) == {"x0", "x1", "features", "y"}, "string columns must be dropped"
    values = client.register({"w": np.zeros(2)})
    for _ in range(300):
        values = client.push_pull({"w": x.T @ (x @ values["w"] - y) / len(x)}, len(x), out=values)


def fit_mean(client: ps.Client, data: dict[str, Any]) -> None:
    values = client.register({"mean": np.zeros(1)})
    for (y,) in ps.data.shard((data["y"],), client, batch=10, epochs=2):
        values = client.push_pull({"mean": values["mean"] - y.mean()})


def predict(values: dict[str, Any], data: dict[str, Any]) -> Any:
    return data["features"] @ values["w"]


def fail(client: ps.Client, data: dict[str, Any]) -> None:
    raise ValueError("training failed")
