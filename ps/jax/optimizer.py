"""The distributed optimizer for JAX: pass gradients to `step`, and read the updated parameters from `params`."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import jax
import numpy as np

from ps.client.client import Client
from ps.errors import ConfigError
from ps.jax.trees import TreeLayout, named_leaves, to_numpy, trainable_leaves
from ps.tables.worker_table_api import Rows
from ps.types import Array
from ps.worker.ops.pull import PullFuture

if TYPE_CHECKING:
    import optax


log = logging.getLogger("ps")


class DistributedOptimizer:
    """An optimizer that trains a pytree of parameters together with the other workers of a run.

    Under `bsp`, `ssp`, `quorum` and `async`, the servers run the optimizer. Under `local` (local SGD, DiLoCo), each
    worker runs the equivalent optax optimizer, and the servers combine the pseudo-gradients every H steps.

    Example:
        optimizer = ps.jax.DistributedOptimizer("adamw:lr=3e-4", params, client)
        for x, y in ps.data.shard((X, Y), client, batch=64, epochs=5):
            loss, grads = value_and_grad(optimizer.params, x, y)
            optimizer.step(grads, weight=len(x))

    Args:
        optimizer: A spec string as for `--optimizer`, or None to use the run's optimizer. An optax transformation works
            only under `local`, because the servers cannot inspect it.
        params: A pytree of float16, bfloat16, float32 or float64 arrays and `ps.Table`s (see `params_with`). Each leaf
            is registered under its path, such as `dense/w`. All workers start from the lowest rank's values.
        client: The client from `ps.connect()`.

    Raises:
        ConfigError: A leaf is not trainable, or the optimizer does not suit the consistency model.
    """

    def __init__(self, optimizer: str | optax.GradientTransformation | None, params: Any, client: Client) -> None:
        cadence = client.config.model().cadence
        initial: dict[str, Any] = trainable_leaves(params)
        self.client, self._tree = client, TreeLayout(initial, jax.tree_util.tree_structure(params))
        self._steps_locally = cadence.carries == "delta" and not (optimizer is None and cadence.local_lr)
        inner = _local_transformation(optimizer) if self._steps_locally else None
        spec = "" if self._steps_locally else _server_spec(optimizer, client)
        self._params = self._tree.unflatten(client.register(initial, optimizer=spec))
        # excludes parameters frozen by the run
        self._trainable = {name for bundle in client.bundles for name in bundle}
        self._pending: PullFuture | None = None
        self._params_were_read, self._has_warned = True, False  # for the warning about a loop that never reads `params`
        self.state: Any = None  # the optax state under `local`
        if inner is not None:
            self.state = inner.init(self._params)
            self._update = _compile_update(inner)
            client.register_state("ps.jax", self._get_state, self._load_state, replicated=True)
        if self._tree.shapes:  # a model with only tables has no local copy to refresh
            client.idle_clock = self._idle_clock
            client._replicas.append(self)

    @property
    def params(self) -> Any:
        """The current parameters as a pytree of `jax.Array`, with None in place of tables.

        Reading it waits for the last step's pull. Later steps never modify the returned arrays. After
        `client.barrier()` or `client.close()`, these are the servers' exact values.

        Raises:
            DeadlineError: The pull timed out.
            StoppedError: The job was stopped.
        """
        self._params_were_read = True
        return self._await_params()

    def params_with(self, rows: Mapping[str, Any]) -> Any:
        """Return the current parameters with each requested table replaced by its rows for the given ids.

        Call this outside `jit`. A lookup does not create or train rows.

        Args:
            rows: Maps a table's path to integer ids of any shape. The leaf gets the shape `(*ids.shape, columns)`.

        Raises:
            ConfigError: A name is not a table, or its ids are invalid.
            DeadlineError: The pull timed out.
            StoppedError: The job was stopped.
        """
        table_rows = self.client.pull([], rows=self._tree.check_ids("params_with", rows))
        return self._tree.unflatten(named_leaves("params", self.params) | table_rows)

    def _await_params(self) -> Any:
        if self._pending is not None:
            self._params = self._tree.unflatten(self._pending.result())
            self._pending = None
        return self._params

    def step(self, grads: Any, weight: float = 1.0, rows: Mapping[str, Any] | None = None) -> None:
        """Apply gradients and end this worker's clock, without waiting for the updated parameters.

        A step with NaN or Inf is skipped, logged and counted. It changes neither `params` nor `state`.

        Args:
            grads: A pytree with the same structure as `params`.
            weight: The number of examples in the batch.
            rows: The ids passed to `params_with`, if `grads` includes table rows.

        Raises:
            ConfigError: `grads` does not match `params`. The message names the leaf.
            DeadlineError: A server did not respond in time.
            StoppedError: The job was stopped.
        """
        ids = self._tree.check_ids("step", {} if rows is None else rows)
        named_grads = self._tree.flatten_gradients(grads, ids)
        if not (self._params_were_read or self._has_warned):
            self._has_warned = True
            log.warning(
                "worker %d: step at clock %d: optimizer.params was not read since the last step, so the gradients "
                "may be stale. Read it in every step; your own variables are not updated.",
                self.client.rank, self.client.clock,
            )  # fmt: skip
        self._params_were_read = False
        if not self._steps_locally:
            pushed = {
                name: Rows(ids[name], grad) if name in ids else np.asarray(grad) for name, grad in named_grads.items()
            }
            trainable_grads = {name: grad for name, grad in pushed.items() if name in self._trainable}
            self._pending = self.client.push_pull_later(trainable_grads, weight)
            return
        before = self._await_params()
        if self.client._has_outdated_state:  # restoring it inside `step_to` would be too late
            self.client._begin_update()
        params, state, is_finite = self._update(self._tree.unflatten(named_grads), self.state, before)
        stepped = {name: leaf for name, leaf in named_leaves("params", params).items() if name in self._trainable}
        if not is_finite:
            self.client.skip_step("NaN or Inf in the gradients")
        elif self.client.step_to(to_numpy(stepped), weight):
            self._params, self.state = self._tree.unflatten(named_leaves("params", before) | stepped), state
        self._tick()

    def pull(self) -> Any:
        """Fetch and return the latest parameters. After a barrier, they include every worker's updates."""
        self._params, self._pending, self._params_were_read = self._tree.unflatten(self.client.pull()), None, True
        return self._params

    def refreshable(self, is_final: bool) -> list[str]:
        """Return the names of the trained arrays. Internal."""
        return [name for name in self._tree.shapes if name in self._trainable]

    def refresh(self, values: Mapping[str, Array]) -> None:
        """Replace the named leaves of `params`. Internal."""
        self._params = self._tree.unflatten({**named_leaves("params", self._await_params()), **values})

    def _tick(self) -> None:
        fetches = not self._steps_locally or self.client.fetches_next
        self.client.tick()
        if fetches:
            self._pending = self.client.pull_later()

    def _idle_clock(self, _: float) -> None:
        """End a clock without a gradient, while still receiving the other workers' updates."""
        self._tick()

    def _get_state(self) -> dict[str, Array]:
        return to_numpy(named_leaves("state", self.state))

    def _load_state(self, state: Mapping[str, Any]) -> None:
        current = self._get_state()
        if sorted(current) != sorted(state):
            raise ConfigError(f"expected {', '.join(current)}, got {', '.join(state)}")
        saved = to_numpy({name: state[name] for name in current})
        for name, leaf in current.items():
            if (saved[name].shape, saved[name].dtype) != (leaf.shape, leaf.dtype):
                raise ConfigError(f"{name}: expected {_describe_array(leaf)}, got {_describe_array(saved[name])}")
        if (source := self.client._restoring) is not None:  # optax schedules must follow this worker's clock
            lag = self.client.clock - source.clock
            saved |= {n: np.maximum(a + lag, 0).astype(a.dtype) for n, a in saved.items() if n.endswith("count")}
        leaves = [jax.numpy.array(array) for array in saved.values()]  # copy, because JAX may alias NumPy memory
        self.state = jax.tree_util.tree_unflatten(jax.tree_util.tree_structure(self.state), leaves)


def _describe_array(array: Array) -> str:
    return f"{array.dtype} of shape {array.shape}"


def _all_finite(tree: Any) -> jax.Array:
    leaves = [
        leaf
        for leaf in jax.tree_util.tree_leaves(tree)
        if jax.numpy.issubdtype(jax.numpy.result_type(leaf), jax.numpy.floating)
    ]
    return jax.numpy.array([jax.numpy.isfinite(leaf).all() for leaf in leaves], bool).all()


def _compile_update(inner: optax.GradientTransformation) -> Any:
    """Compile one optax step as a function (gradients, state, params) -> (params, state, state is usable)."""
    import optax

    def update(grads: Any, state: Any, params: Any) -> tuple[Any, Any, Any]:
        updates, state = inner.update(grads, state, params)
        # A transformation such as `optax.zero_nans` handles bad gradients itself and keeps its state finite.
        return optax.apply_updates(params, updates), state, _all_finite(grads) | _all_finite(state)

    return jax.jit(update)


def _local_transformation(optimizer: Any) -> optax.GradientTransformation:
    """Return the optax transformation that this worker runs for local steps."""
    if isinstance(optimizer, str):
        from ps.jax.optimizer_map import to_optax

        return to_optax(optimizer)
    if not _is_transformation(optimizer):
        raise ConfigError(
            f"optimizer: expected a spec string such as 'adamw:lr=3e-4' or an optax transformation under "
            f"--consistency local, got {optimizer!r}"
        )
    transformation: optax.GradientTransformation = optimizer
    return transformation


def _server_spec(optimizer: Any, client: Client) -> str:
    """Return the optimizer spec string to request from the servers, or an empty string to use the run's."""
    if optimizer is None or isinstance(optimizer, str):
        return optimizer or ""
    got = "an optax transformation" if _is_transformation(optimizer) else repr(optimizer)
    raise ConfigError(
        f"optimizer: expected a spec string such as 'adamw:lr=3e-4' under --consistency {client.config.consistency}, "
        f"got {got}. Servers cannot run optax transformations; those require --consistency local."
    )


def _is_transformation(optimizer: Any) -> bool:
    return callable(getattr(optimizer, "init", None)) and callable(getattr(optimizer, "update", None))
