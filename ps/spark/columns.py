"""Helpers for Spark executors: convert DataFrame columns to NumPy arrays, and import user functions by name."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ps.errors import ConfigError
from ps.types import Array


def columns_to_arrays(table: pa.Table | pa.RecordBatch) -> dict[str, Array]:
    """Convert each Arrow column to an array. A column of vectors becomes a matrix with one row per record.

    Raises:
        ConfigError: A column has nulls or vectors of different lengths.
    """
    return {name: _column_to_array(name, table.column(name)) for name in table.schema.names}


def _column_to_array(name: str, column: Any) -> Array:
    column = column.combine_chunks() if isinstance(column, pa.ChunkedArray) else column
    if isinstance(column, pa.ChunkedArray):
        column = pa.concat_arrays(column.chunks)
    if column.null_count:
        raise ConfigError(f"Column {name!r} contains {column.null_count} nulls. Fill or drop them first.")
    if not pa.types.is_list(column.type):
        return np.asarray(column.to_numpy(zero_copy_only=False))
    lengths = np.unique(pc.list_value_length(column).to_numpy(zero_copy_only=False))
    if len(lengths) > 1:
        raise ConfigError(
            f"column {name!r}: expected vectors of one length, got {lengths[0]} to {lengths[-1]} elements"
        )
    return np.asarray(column.flatten().to_numpy(zero_copy_only=False)).reshape(len(column), -1)


def import_function(argument: str, name: str) -> Callable[..., Any]:
    """Import the function named `package.module:function`, or raise a ConfigError that names `argument`."""
    module, _, attribute = name.partition(":")
    try:
        function: Callable[..., Any] = getattr(importlib.import_module(module), attribute)
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigError(
            f"{argument}: Cannot import {name!r} ({error}). Use the form package.module:function, and ship it to "
            "the executors with spark-submit --py-files."
        ) from None
    return function


def function_name(argument: str, function: str | Callable[..., Any]) -> str:
    """Return a function's `package.module:function` name. Raise ConfigError if executors could not import it."""
    if isinstance(function, str):
        return function
    module, name = function.__module__, function.__qualname__
    if module == "__main__" or "<" in name:
        raise ConfigError(
            f"{argument}: Executors cannot import {name} from {module}. Define it at the top level of its own module."
        )
    return f"{module}:{name}"


def check_columns(names: Sequence[str], columns: Sequence[str]) -> None:
    """Raise ConfigError if any of `columns` is not among the DataFrame's column `names`."""
    if missing := [name for name in columns if name not in names]:
        raise ConfigError(f"columns: expected some of {', '.join(names)}, got {missing[0]!r}")
