"""Conversion between JAX pytrees and the named arrays that the client pushes and pulls."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ps.client.embedding_ids import as_rectangular_array
from ps.client.validation import checked_mapping
from ps.errors import ConfigError
from ps.tables.worker_table_api import Table
from ps.types import Array

DTYPES = ("float16", "bfloat16", "float32", "float64")  # trainable dtypes


def named_leaves(label: str, tree: Any) -> dict[str, Any]:
    """Flatten a pytree into a dict keyed by leaf path, such as `dense/w`, in tree order. None is not a leaf.

    Raises:
        ConfigError: Two leaves have the same path. The message starts with `label`.
    """
    leaves: dict[str, Any] = {}
    for path, leaf in jax.tree_util.tree_flatten_with_path(tree)[0]:
        name = jax.tree_util.keystr(path, simple=True, separator="/") or "params"  # a bare array has no path
        if name in leaves:
            raise ConfigError(f"{label}: Two leaves have the path {name!r}. Rename the key that contains a slash.")
        leaves[name] = leaf
    return leaves


def trainable_leaves(params: Any) -> dict[str, jax.Array | Table]:
    """Flatten parameters into a dict keyed by path. Raise ConfigError if a leaf is not trainable."""
    leaves = {name: _check_leaf(name, leaf) for name, leaf in named_leaves("params", params).items()}
    if not leaves:
        raise ConfigError("params: expected a pytree with arrays as leaves, got one without leaves")
    return leaves


class TreeLayout:
    """The fixed layout of a parameter pytree: its structure and the names, shapes and shardings of its leaves."""

    def __init__(self, leaves: Mapping[str, jax.Array | Table], structure: Any) -> None:
        self.tables = {name: leaf.columns for name, leaf in leaves.items() if isinstance(leaf, Table)}
        dense = {name: leaf for name, leaf in leaves.items() if not isinstance(leaf, Table)}
        self.shapes = {name: leaf.shape for name, leaf in dense.items()}
        self._names, self._structure = list(leaves), structure
        self._shardings = {name: leaf.sharding for name, leaf in dense.items() if leaf.committed}

    def unflatten(self, values: Mapping[str, Any]) -> Any:
        """Build a pytree from named leaves on their original devices. Tables absent from `values` become None.

        On the CPU, JAX may alias the NumPy arrays, so the caller must not modify them afterward.
        """
        values = {**dict.fromkeys(self.tables), **values}
        placed = jax.device_put({name: values[name] for name in self._names if name not in self._shardings})
        placed |= jax.device_put({name: values[name] for name in self._shardings}, self._shardings)
        return jax.tree_util.tree_unflatten(self._structure, [placed[name] for name in self._names])

    def check_ids(self, call: str, rows: Mapping[str, Any]) -> dict[str, Array]:
        """Convert each table's ids to an array. Raise ConfigError for a name that is not a table."""
        for name in checked_mapping(f"{call}: rows", rows):
            if name not in self.tables:
                tables = ", ".join(self.tables) or "none in these params"
                raise ConfigError(f"{call}: rows: expected names of tables ({tables}), got {name!r}")
        return {name: as_rectangular_array(f"{call}: rows[{name!r}]", ids) for name, ids in rows.items()}

    def flatten_gradients(self, grads: Any, ids: Mapping[str, Array]) -> dict[str, Any]:
        """Flatten gradients by path. Raise ConfigError unless they match the dense parameters and the table `ids`."""
        leaves = named_leaves("gradients", grads)
        shapes = self.shapes | {name: (*table_ids.shape, self.tables[name]) for name, table_ids in ids.items()}
        if absent := [name for name in shapes if name not in leaves]:
            source = "params_with(rows)" if absent[0] in ids else "params"
            raise ConfigError(f"The gradient of {absent[0]!r} is missing. Pass one for every leaf of {source}.")
        if unexpected := [name for name in leaves if name not in shapes]:
            problem = "has no matching leaf in params."
            if unexpected[0] in self.tables:
                problem = f"needs the table's ids. Call step(grads, rows={{{unexpected[0]!r}: ids}})."
            raise ConfigError(f"The gradient of {unexpected[0]!r} {problem}")
        for name, shape in shapes.items():
            if np.shape(leaves[name]) != shape:
                raise ConfigError(f"gradient of {name!r}: expected shape {shape}, got {np.shape(leaves[name])}")
        return leaves


def to_numpy(leaves: Mapping[str, Any]) -> dict[str, Array]:
    """Wait for JAX leaves and convert them to NumPy. CPU arrays share memory; arrays on other devices are copied."""
    return {name: np.asarray(leaf) for name, leaf in leaves.items()}


def _check_leaf(name: str, leaf: Any) -> jax.Array | Table:
    if isinstance(leaf, Table):
        return leaf
    dtype = getattr(leaf, "dtype", None)
    if dtype is not None and jnp.issubdtype(dtype, jax.dtypes.prng_key):
        raise ConfigError(
            f"parameter {name!r}: A PRNG key cannot be trained. Keep keys out of params, and derive one per worker "
            "with jax.random.fold_in(key, client.rank)."
        )
    try:
        array = jnp.asarray(leaf)
    except TypeError:
        array = None
    if array is None or array.dtype.name not in DTYPES:
        got = type(leaf).__name__ if array is None else array.dtype.name
        raise ConfigError(
            f"parameter {name!r}: expected one of {', '.join(DTYPES)}, got {got}. Keep non-trainable leaves out of "
            f"params (equinox: eqx.partition(model, eqx.is_inexact_array))."
        )
    return array
