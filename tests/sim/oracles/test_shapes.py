"""Unusual array shapes, layouts, byte orders and dtypes, and buffers that are stored but not trained."""

from __future__ import annotations

from typing import Any

import ml_dtypes
import numpy as np
import pytest

from ps import keyspace
from ps.client.client import Client
from ps.errors import ConfigError
from ps.keyspace import Options
from ps.sim.link_faults import LinkFaults
from ps.types import Array
from ps.worker.ops.push_future import Applied
from tests.sim.helpers import MODELS, assert_bitwise_equal, simulate
from tests.sim.oracles.problem import SLICE_ELEMENTS, Values

BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
ARRAYS: dict[str, Array] = {
    "zero-d": np.array(2.5, np.float32),
    "empty": np.zeros((0,), np.float32),
    "empty rows": np.zeros((4, 0, 3), np.float32),
    "one": np.array([1.0], np.float32),
    "fortran": np.asfortranarray(np.arange(12, dtype=np.float32).reshape(3, 4)),
    "strided": np.arange(40, dtype=np.float32)[::4],
    "swapped": np.arange(5, dtype=">f4"),
    "half": np.linspace(-2, 2, 9).astype(np.float16),
    "bfloat": np.linspace(-2, 2, 9).astype(BFLOAT16),
    "double": np.linspace(-2, 2, 9),
    "large": np.ones((5, 1000), np.float32),
    "large double": np.ones(3000),
    "large half": np.ones(5000, np.float16),
}


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "SLICE_ELEMENTS_MAX", SLICE_ELEMENTS)


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("servers", [1, 3])
def test_shapes_and_dtypes_round_trip(servers: int, model: str) -> None:
    """Pulls return the registered shape and dtype. Pushes accept read-only arrays of other dtypes."""

    def train(client: Client) -> Values:
        client.register(ARRAYS)
        first = client.pull()
        for clock in range(2):
            grads: dict[str, Any] = {}
            for name, value in ARRAYS.items():
                grads[name] = np.ones(value.shape, np.float32 if clock else np.float64, order="F")
                grads[name].flags.writeable = False
            client.push(grads)
            client.tick()
            client.pull()
        return first

    run = simulate(train, seed=servers, workers=1, servers=servers, consistency=model, optimizer="add")
    for name, value in ARRAYS.items():
        want = value.astype(value.dtype.newbyteorder("="))
        assert_bitwise_equal(run, {name: run.results[0][name]}, {name: want}, "pulled")
    steps = 0.1 * 2  # local_lr times two gradients; elastic averaging applies 0.3 of that, with the opposite sign
    expected_change = {"local": steps, "async_local": steps, "easgd": -0.3 * steps}.get(model.partition(":")[0], 2.0)
    for name, got in run.final().items():
        error = np.abs(got - ARRAYS[name].astype(got.dtype) - expected_change).max(initial=0)
        assert error < 1e-5, run.describe(f"{name}: off by {error}")


@pytest.mark.parametrize("name", ["half", "bfloat", "large half"])
def test_half_precision_parameters_use_float32_master_copy(name: str) -> None:
    """Steps of 2^-12 would be rounded away if the server stored the parameter in its own dtype."""

    def train(client: Client) -> Array:
        client.register({name: np.ones_like(ARRAYS[name])})
        for _ in range(100):
            client.push({name: np.full(ARRAYS[name].shape, 2.0**-12, np.float32)})
            client.tick()
            client.pull()
        return client.pull()[name]

    run = simulate(train, seed=1, workers=1, optimizer="add", faults=LinkFaults(), apply_s=0.0)
    master = np.full(ARRAYS[name].shape, 1 + 100 * 2.0**-12, np.float32)
    assert run.results[0].dtype == ARRAYS[name].dtype
    assert run.results[0].tobytes() == master.astype(ARRAYS[name].dtype).tobytes(), run.describe(str(run.results[0]))
    assert_bitwise_equal(run, run.final(), {name: master}, "servers")


INTEGERS = {kind: np.arange(7).astype(kind) for n in (8, 16, 32, 64) for kind in (f"int{n}", f"uint{n}")}


@pytest.mark.parametrize("model", ["bsp", "async", "quorum:n=1"])
def test_integer_and_frozen_parameters_are_stored_but_reject_pushes(model: str) -> None:
    extreme = {"uint64 max": np.array([2**64 - 1], np.uint64), "int64 min": np.array([-(2**63)])}
    frozen = {"frozen": np.full(5, np.pi), "frozen nan": np.array([np.nan, np.inf], np.float32)}

    def train(client: Client) -> Values:
        stored = {**INTEGERS, **extreme, **frozen}
        initial = {n: v if client.rank == 0 else np.zeros_like(v) for n, v in stored.items()}
        client.register({**initial, "w": np.zeros(3, np.float32)}, {name: Options(frozen=True) for name in frozen})
        for name in ("int8", "uint64", "frozen"):
            with pytest.raises(ConfigError, match=name):
                client.push({name: stored[name]})
        for _ in range(3):
            client.pull(["w"])
            client.push({"w": np.ones(3, np.float32)})
            client.tick()
        return client.pull(list(stored))

    run = simulate(train, seed=2, workers=2, consistency=model, optimizer="adam:lr=0.1")
    for rank, got in enumerate(run.results):
        assert_bitwise_equal(run, got, {**INTEGERS, **extreme, **frozen}, f"worker {rank}")


@pytest.mark.parametrize("copy", [True, False])
@pytest.mark.parametrize("model", MODELS)
def test_push_does_not_modify_callers_arrays(model: str, copy: bool) -> None:
    """This also holds with copy=False under models that accumulate or send deltas, and for big-endian arrays."""

    def train(client: Client) -> list[Any]:
        client.register({"w": np.zeros(5000, np.float32), "swapped": np.zeros(5000, np.float32)})
        futures = []
        for _ in range(4):
            client.pull()
            grads = {"w": np.ones(5000, np.float32), "swapped": np.ones(5000, ">f4")}
            for grad in grads.values():
                grad.flags.writeable = False
            futures.append(client.push(grads, copy=copy))
            client.tick()
            assert all((grad == 1).all() for grad in grads.values())
        client.pull()
        return [list(future.result().values()) for future in futures]

    run = simulate(train, seed=5, workers=1, consistency=model, optimizer="sgd:lr=0.5")
    values = run.final()
    assert values["w"].tobytes() == values["swapped"].tobytes(), run.describe("the byte order was not converted")
    if model in ("bsp", "async"):
        assert (values["w"] == -2).all(), run.describe(f"values {values['w'][:3]}")
        for clock, results in enumerate(run.results[0]):
            assert set(results) == {Applied(clock + 1)}, run.describe(f"results of clock {clock}: {results}")
