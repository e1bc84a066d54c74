"""Conversion of lists, arrays and dataframe columns to integer ids for embedding tables."""

from __future__ import annotations

from typing import Any

import numpy as np

from ps.errors import ConfigError
from ps.tables.id_hashing import FLOAT_IDS_HINT, column_to_ids
from ps.types import Array, Int64

TEXT, INTEGERS = (str, bytes), (int, np.integer)
MISSING_VALUE_HINT = "replace missing values with a placeholder such as '' or -1"
RAGGED_MESSAGE = "expected a rectangular array, got lists of several lengths; concatenate them into one flat array"


def ids(column: Any, field: str = "") -> Int64:
    """Convert a column of integers or strings to embedding table ids.

    Args:
        column: An array-like of any shape. 7 and "7" get different ids.
        field: A namespace that is hashed into the ids, so that several fields can share one table. The probability of
            any collision among n ids is n^2 / 2^65. Without a field, integers are returned unchanged.

    Returns:
        An int64 array with the shape of `column`.

    Raises:
        ConfigError: The column has missing values, mixed types or an unsupported type.
    """
    array = as_rectangular_array("ids", column)
    if array.dtype.kind not in "iu" and not hasattr(column, "dtype"):
        array = np.asarray(column, object)  # NumPy would convert a mixed list to strings
    if array.dtype.kind in "OT":
        array = _to_uniform_type(array)
    if array.dtype.kind not in "iuUSOT" and array.size:
        remedy = f"; {FLOAT_IDS_HINT}" if array.dtype.kind == "f" else ""
        raise ConfigError(f"ids: expected a column of integers or text, got {array.dtype}{remedy}")
    return column_to_ids(array.reshape(-1), str(field)).reshape(array.shape)


def as_rectangular_array(label: str, values: Any) -> Array:
    """Convert `values` to an array. Ragged lists and masked values raise a ConfigError that starts with `label`."""
    if isinstance(values, np.ma.MaskedArray) and np.ma.is_masked(values):
        raise ConfigError(
            f"{label}: expected an array without masked values, got some; {MISSING_VALUE_HINT} using .filled(...)"
        )
    try:
        return np.asarray(values)
    except ValueError:
        raise ConfigError(f"{label}: {RAGGED_MESSAGE}") from None


def _to_uniform_type(array: Array) -> Array:
    """Check that an object array holds only strings or only integers, and convert integers to an integer dtype."""
    values = array.ravel().tolist()
    allowed_types = TEXT if values and isinstance(values[0], TEXT) else INTEGERS
    for index, value in enumerate(values):
        if isinstance(value, list | tuple | np.ndarray):
            raise ConfigError(f"ids: {RAGGED_MESSAGE}")
        if not isinstance(value, allowed_types) or isinstance(value, bool):
            remedy = "convert all values to strings" if isinstance(value, TEXT + INTEGERS) else MISSING_VALUE_HINT
            raise ConfigError(f"ids: expected a column of integers or text, got {value!r} at index {index}; {remedy}")
    if allowed_types is TEXT or not values:
        return array
    numbers = [int(value) for value in values]
    try:
        return np.array(numbers, np.int64 if min(numbers) < 0 else np.uint64).reshape(array.shape)
    except OverflowError:
        got = f"{min(numbers)} to {max(numbers)}"
        raise ConfigError(f"ids: expected integers from -2^63 to 2^63 - 1, or 0 to 2^64 - 1, got {got}") from None
