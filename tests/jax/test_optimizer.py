"""The JAX optimizer: consistency models, array ownership, checkpoint state and usage errors."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import ps
from ps.errors import ConfigError
from ps.jax import DistributedOptimizer
from tests.jax.models import flat, full_loss, gradient, initial_params, loss, make_batch, run, train_distributed
from tests.run_configs import MODELS

LOCAL = {"consistency": "local:every=4", "optimizer": "sgd:lr=1"}


@partial(jax.tree_util.register_dataclass, data_fields=["weight", "bias"], meta_fields=["name"])
@dataclass
class Layer:
    weight: Any
    bias: Any
    name: str


def assert_rejected(message: str, spec: Any = "sgd:lr=0.1", params: Any = None, **options: Any) -> None:
    """Assert that constructing the optimizer in a cluster with `options` raises `message`."""

    def train(client: ps.Client) -> None:
        with pytest.raises(ConfigError, match=re.escape(message)):
            DistributedOptimizer(spec, {"w": np.zeros(3, np.float32)} if params is None else params, client)

    run(train, **options)


@pytest.mark.parametrize("options", MODELS, ids=lambda options: ",".join(options.values()))
def test_same_script_trains_under_every_consistency_model(options: dict[str, Any]) -> None:
    values = train_distributed("momentum:lr=0.1,decay=0.5", 2, 50, seed=1, **options)
    before = full_loss(initial_params())
    assert all(full_loss(result) < 0.5 * before for result in values)


def test_local_lr_is_used_when_script_has_no_optimizer() -> None:
    options: dict[str, Any] = {"consistency": "local:every=4,local_lr=0.1", "optimizer": "sgd:lr=1"}
    for result in train_distributed(None, 2, 80, seed=1, **options):
        assert full_loss(result) < 0.7 * full_loss(initial_params())


@pytest.mark.parametrize("options", [{}, LOCAL], ids=["bsp", "local"])
def test_jitted_function_is_traced_once(options: dict[str, Any]) -> None:
    """Includes a Python scalar leaf, which JAX treats as weakly typed."""
    traces = []

    @jax.jit
    def traced_loss(params: Any, x: Any, y: Any) -> Any:
        traces.append(1)
        return jax.value_and_grad(lambda params: params["gain"] * loss(params["net"], x, y))(params)

    def train(client: ps.Client) -> None:
        optimizer = DistributedOptimizer("adam:lr=0.01", {"net": initial_params(), "gain": 1.0}, client)
        for step in range(10):
            _, grads = traced_loss(optimizer.params, *make_batch(step, 0))
            optimizer.step(grads)

    run(train, **options)
    assert len(traces) == 1


@pytest.mark.parametrize("options", [{}, LOCAL], ids=["bsp", "local"])
def test_returned_params_are_never_overwritten(options: dict[str, Any]) -> None:
    """JAX aliases aligned NumPy memory, so later pulls must not reuse those buffers."""
    params = {f"w{i}": np.zeros(5000 + i, np.float32) for i in range(16)}

    def train(client: ps.Client) -> None:
        optimizer, history = DistributedOptimizer("sgd:lr=1", params, client), []
        for _ in range(6):
            history.append(optimizer.params)
            optimizer.step(jax.tree.map(lambda leaf: -jnp.ones_like(leaf), history[-1]))
        history.append(optimizer.params)
        for steps, result in enumerate(history):
            np.testing.assert_allclose(flat(result), steps, rtol=1e-6)

    run(train, **options)


def test_structure_shapes_and_dtypes_are_preserved() -> None:
    params = {
        "a": Layer(jnp.ones((2, 3), jnp.bfloat16), jnp.zeros(3, jnp.float16), "kept"),
        "b": [jnp.float32(1), None, (jnp.ones((0, 2)),)],
        "c": 0.5,
    }

    def train(client: ps.Client) -> Any:
        optimizer = DistributedOptimizer("sgd:lr=0.5", params, client)
        optimizer.step(jax.tree.map(lambda leaf: jnp.ones_like(leaf), optimizer.params))
        return optimizer.params, sorted(client.pull())

    ((after, names),) = run(train)
    assert names == ["a/bias", "a/weight", "b/0", "b/2/0", "c"]
    assert str(jax.tree.structure(after)) == str(jax.tree.structure(params))
    for leaf, before in zip(jax.tree.leaves(after), jax.tree.leaves(params), strict=True):
        assert isinstance(leaf, jax.Array) and not leaf.weak_type
        assert leaf.shape == np.shape(before) and leaf.dtype == jnp.asarray(before).dtype
        np.testing.assert_array_equal(np.asarray(leaf, np.float32), np.asarray(before, np.float32) - 0.5)


def test_params_can_be_a_single_array() -> None:
    def train(client: ps.Client) -> Any:
        optimizer = DistributedOptimizer("sgd:lr=1", jnp.zeros(3), client)
        optimizer.step(jnp.arange(3.0))
        return optimizer.params

    np.testing.assert_array_equal(run(train)[0], [0, -1, -2])


def test_bfloat16_updates_accumulate_in_float32_on_servers() -> None:
    """Add 2^-12 to 1, 1024 times. With bfloat16's 8 bits of precision, each update alone would be lost."""

    def train(client: ps.Client) -> Any:
        optimizer = DistributedOptimizer(f"sgd:lr={2.0**-12!r}", {"w": jnp.ones(3, jnp.bfloat16)}, client)
        for _ in range(1024):
            optimizer.step({"w": -jnp.ones(3, jnp.bfloat16)})
        return optimizer.params["w"]

    np.testing.assert_array_equal(np.asarray(run(train)[0], np.float32), 1.25)


def test_leaves_stay_on_their_devices() -> None:
    mesh = Mesh(np.array(jax.devices("cpu")), ("part",))
    sharding = NamedSharding(mesh, PartitionSpec("part"))

    def train(client: ps.Client) -> Any:
        params = {"spread": jax.device_put(jnp.zeros((8, 2)), sharding), "one": jnp.zeros(2)}
        optimizer = DistributedOptimizer("sgd:lr=1", params, client)
        optimizer.step(jax.tree.map(jnp.ones_like, optimizer.params))
        return optimizer.params

    (after,) = run(train)
    assert after["spread"].sharding == sharding and not after["one"].committed
    np.testing.assert_array_equal(after["spread"], -np.ones((8, 2)))


def test_params_stay_current_during_idle_clocks() -> None:
    def train(client: ps.Client) -> Any:
        optimizer, steps = DistributedOptimizer("sgd:lr=0.1", initial_params(), client), 0
        for x, y in ps.data.leased(make_batch(0, 0, 56), client, batch=8, epochs=1, lease=16):
            optimizer.step(gradient(optimizer.params, x, y), weight=len(x))
            steps += 1
        return client.clock - steps, flat(optimizer.params), flat(optimizer.pull())

    idle, followed, pulled = zip(*run(train, 2, seed=1), strict=True)
    assert max(idle) > 0
    np.testing.assert_array_equal(followed, pulled)


@pytest.mark.parametrize("options", [{}, LOCAL], ids=["bsp", "local"])
def test_parameters_frozen_by_run_do_not_change(options: dict[str, Any]) -> None:
    def train(client: ps.Client) -> Any:
        optimizer = DistributedOptimizer("adamw:lr=0.1", initial_params(), client)
        for step in range(6):
            optimizer.step(gradient(optimizer.params, *make_batch(step, 0)))
        return optimizer.params

    (after,) = run(train, parameters=({"match": "layers/0/*", "frozen": True},), **options)
    np.testing.assert_array_equal(after["layers"][0]["w"], initial_params()["layers"][0]["w"])
    assert not np.array_equal(after["layers"][1]["w"], initial_params()["layers"][1]["w"])


def test_local_moments_are_part_of_worker_state() -> None:
    """Adam's update depends only on gradients and moments, so restoring the state must repeat the update."""

    def train(client: ps.Client) -> Any:
        optimizer = DistributedOptimizer("adam:lr=0.1", initial_params(), client)
        history = [flat(optimizer.params)]

        def step(number: int) -> None:
            optimizer.step(gradient(initial_params(), *make_batch(number, 0)))
            history.append(flat(optimizer.params))

        step(0)
        saved = client.state()
        assert all(type(leaf) is np.ndarray for leaf in saved["ps.jax"].values())
        step(1)
        client.load_state(saved)
        step(1)
        step(1)
        with pytest.raises(ConfigError, match=r"^load_state: 'ps\.jax': expected .*mu.*, got count$"):
            client.load_state({"ps.jax": {"count": np.zeros(())}})
        return np.diff(history, axis=0)

    ((_, first, repeated, following),) = run(train, consistency="local:every=100")
    np.testing.assert_allclose(first, repeated, atol=1e-6)
    assert np.abs(following - repeated).max() > 1e-3


@pytest.mark.parametrize(
    ("change", "got"),
    [
        (lambda leaf: leaf[:, :1], "float32 of shape (3, 1)"),
        (lambda leaf: leaf[0], "float32 of shape (4,)"),
        (lambda leaf: leaf.astype(np.float64), "float64 of shape (3, 4)"),
        (lambda leaf: leaf.astype(np.int32), "int32 of shape (3, 4)"),
    ],
)
def test_mismatched_state_is_rejected_by_name(change: Any, got: str) -> None:
    def train(client: ps.Client) -> None:
        optimizer = DistributedOptimizer("adam:lr=0.1", {"w": np.ones((3, 4), np.float32)}, client)
        optimizer.step({"w": np.ones((3, 4), np.float32)})
        saved = client.state()["ps.jax"]
        (name,) = (name for name in saved if name.endswith("mu/w"))
        message = f"load_state: 'ps.jax': {name}: expected float32 of shape (3, 4), got {got}"
        with pytest.raises(ConfigError, match=f"^{re.escape(message)}$"):
            client.load_state({"ps.jax": {**saved, name: change(saved[name])}})
        for name, leaf in client.state()["ps.jax"].items():
            np.testing.assert_array_equal(leaf, saved[name])

    run(train, consistency="local:every=4", optimizer="sgd:lr=1")


# ---- usage errors ---------------------------------------------------------------------------------------------------
def test_optax_transformation_requires_local_consistency() -> None:
    for consistency in ("bsp", "ssp:staleness=3", "async"):
        assert_rejected(
            f"optimizer: expected a spec string such as 'adamw:lr=3e-4' under --consistency {consistency}, "
            f"got an optax transformation",
            optax.adam(1e-3), consistency=consistency,
        )  # fmt: skip


def test_invalid_optimizer_is_rejected() -> None:
    assert_rejected("expected a spec string such as 'adamw:lr=3e-4' under --consistency bsp, got 0.1", 0.1)
    assert_rejected("expected a spec string such as 'adamw:lr=3e-4' or an optax transformation", None, **LOCAL)
    assert_rejected(
        "expected one of sgd, momentum, nesterov, rmsprop, adam, adamw under --consistency local", "ftrl:lr=1", **LOCAL
    )
    assert_rejected("optimizer: The script uses sgd:lr=0.1, but the run sets adam", optimizer="adam:lr=1")


@pytest.mark.parametrize(
    ("leaf", "got"),
    [
        (np.arange(3), "int32"),
        (np.ones(3, bool), "bool"),
        (np.ones(3, complex), "complex64"),
        (jnp.zeros(3, jnp.float8_e4m3fn), "float8_e4m3fn"),
        (lambda x: x, "function"),
        ("tanh", "str"),
    ],
)
def test_non_trainable_leaf_is_rejected(leaf: Any, got: str) -> None:
    message = (
        f"parameter 'a/0': expected one of float16, bfloat16, float32, float64, got {got}. Keep non-trainable leaves"
    )
    assert_rejected(message, params={"a": [leaf], "w": np.zeros(3)})


def test_prng_key_empty_tree_and_duplicate_path_are_rejected() -> None:
    assert_rejected("parameter 'key': A PRNG key cannot be trained", params={"key": jax.random.key(0)})
    assert_rejected("params: expected a pytree with arrays as leaves, got one without leaves", params={"a": None})
    assert_rejected("params: Two leaves have the path 'a/b'", params={"a": {"b": np.ones(1)}, "a/b": np.ones(1)})


@pytest.mark.parametrize(
    ("grads", "message"),
    [
        ({"a": [np.ones(3)]}, "gradient of 'a/1' is missing. Pass one for every leaf of params."),
        ({"a": [np.ones(3), None]}, "gradient of 'a/1' is missing. Pass one for every leaf of params."),
        (
            {"a": [np.ones(3)] * 2, "b": np.ones(1)},
            "gradient of 'b' has no matching leaf in params",
        ),
        ({"a": [np.ones(3), np.ones(4)]}, "gradient of 'a/1': expected shape (3,), got (4,)"),
    ],
)
@pytest.mark.parametrize("options", [{}, LOCAL], ids=["bsp", "local"])
def test_mismatched_gradient_tree_is_rejected(grads: Any, message: str, options: dict[str, Any]) -> None:
    def train(client: ps.Client) -> None:
        optimizer = DistributedOptimizer("sgd:lr=0.1", {"a": [np.zeros(3), np.zeros(3)]}, client)
        with pytest.raises(ConfigError, match=re.escape(message)):
            optimizer.step(grads)
        optimizer.step({"a": [np.ones(3), np.ones(3)]})  # training can continue
        np.testing.assert_allclose(optimizer.params["a"][1], -0.1, rtol=1e-6)

    run(train, **options)


def test_nan_gradient_is_dropped() -> None:
    def train(client: ps.Client) -> Any:
        optimizer = DistributedOptimizer("sgd:lr=0.1", {"w": np.ones(3)}, client)
        optimizer.step({"w": jnp.array([0.0, jnp.nan, 0.0])})
        return optimizer.params["w"], client.clock

    ((w, clock),) = run(train)
    np.testing.assert_array_equal(w, np.ones(3))
    assert clock == 1


@pytest.mark.parametrize("is_nan", [True, False])
def test_rejected_local_step_leaves_state_unchanged(is_nan: bool) -> None:
    """Adam's moments are unchanged too, so the next step equals optax's second step."""

    def train(client: ps.Client) -> None:
        optimizer = DistributedOptimizer("adam:lr=0.1", {"w": np.ones(3, np.float32)}, client)
        optimizer.step({"w": jnp.array([1.0, 2.0, 3.0])})
        before = optimizer.params["w"]
        if is_nan:
            optimizer.step({"w": jnp.array([0.0, jnp.nan, 0.0])})
        else:
            with pytest.raises(ConfigError, match="push: weight: expected a number"):
                optimizer.step({"w": jnp.array([0.0, 0.5, 0.0])}, 0.0)
        np.testing.assert_array_equal(optimizer.params["w"], before)
        assert (client.clock, client.metrics.snapshot().total("skipped_steps")) == (1 + is_nan, is_nan)
        optimizer.step({"w": jnp.array([-1.0, 0.0, 1.0])})
        inner, reference = optax.adam(0.1), {"w": jnp.ones(3)}
        state = inner.init(reference)
        for grad in ([1.0, 2.0, 3.0], [-1.0, 0.0, 1.0]):
            updates, state = inner.update({"w": jnp.array(grad)}, state)
            reference = optax.apply_updates(reference, updates)
        np.testing.assert_allclose(optimizer.params["w"], reference["w"], rtol=1e-5)

    run(train, consistency="local:every=100")


@pytest.mark.parametrize(
    ("inner", "grad", "expected"),
    [(optax.lion(1.0), jnp.inf, [1, 1]), (optax.chain(optax.zero_nans(), optax.sgd(1.0)), jnp.nan, [1, 0])],
)
def test_nonfinite_gradient_is_skipped_unless_optax_handles_it(inner: Any, grad: float, expected: list[int]) -> None:
    """Lion's update is a sign and stays finite, but its momentum would not."""

    def train(client: ps.Client) -> list[float]:
        optimizer = DistributedOptimizer(inner, {"w": np.ones(2, np.float32)}, client)
        optimizer.step({"w": jnp.array([grad, 1.0])})
        return optimizer.params["w"].tolist()

    assert run(train, consistency="local:every=100") == [expected]


def test_step_without_reading_params_warns(caplog: pytest.LogCaptureFixture) -> None:
    def train(client: ps.Client) -> None:
        params = initial_params()
        optimizer = DistributedOptimizer("sgd:lr=0.1", params, client)
        for clock in range(4):
            optimizer.step(gradient(params, *make_batch(clock, 0)))  # deliberately not optimizer.params

    run(train)
    assert [record.getMessage() for record in caplog.records if "optimizer.params" in record.getMessage()] == [
        "worker 0: step at clock 1: optimizer.params was not read since the last step, so the gradients may be stale. "
        "Read it in every step; your own variables are not updated."
    ]
