"""Ids as scripts have them, in lists, arrays and columns of tables: taken as integers, or refused in words."""

from __future__ import annotations

from typing import Any

import numpy as np

from ps.errors import ConfigError
from ps.tables.keys import FLOATS, ids_in
from ps.types import Array, Int64

TEXT, INTEGERS = (str, bytes), (int, np.integer)
FILL = "give what is missing a value of its own first, such as '' or -1"
RAGGED = "expected an array of one shape, got lists of several lengths; pass one flat array of them all"


def ids(column: Any, field: str = "") -> Int64:
    """Ids for a column of integers or text, so that several fields can share one table.

    column: array-like of any shape. field: ids of two fields meet by chance alone: that any two of n do has chance
    n^2 / 2^65. Without a field integers stay as they are. 7 and "7" are two ids. Raises: ConfigError, also for missing
    values.
    """
    array = one_shape("ids", column)
    if array.dtype.kind not in "iu" and not hasattr(column, "dtype"):
        array = np.asarray(column, object)  # NumPy would make text of all that stands beside text
    if array.dtype.kind in "OT":
        array = _of_one_kind(array)
    if array.dtype.kind not in "iuUSOT" and array.size:
        remedy = f"; {FLOATS}" if array.dtype.kind == "f" else ""
        raise ConfigError(f"ids: expected a column of integers or text, got {array.dtype}{remedy}")
    return ids_in(array.reshape(-1), str(field)).reshape(array.shape)


def one_shape(what: str, values: Any) -> Array:
    """As an array. Raises: ConfigError for lists of several lengths, and where a mask hides some."""
    if isinstance(values, np.ma.MaskedArray) and np.ma.is_masked(values):
        raise ConfigError(f"{what}: expected an array without masked values, got some; {FILL}, by .filled(...)")
    try:
        return np.asarray(values)
    except ValueError:
        raise ConfigError(f"{what}: {RAGGED}") from None


def _of_one_kind(array: Array) -> Array:
    """Integers as such, whatever held them: they have the ids of any other column of integers. Raises: ConfigError."""
    values = array.ravel().tolist()
    wanted = TEXT if values and isinstance(values[0], TEXT) else INTEGERS
    for place, one in enumerate(values):
        if isinstance(one, list | tuple | np.ndarray):
            raise ConfigError(f"ids: {RAGGED}")
        if not isinstance(one, wanted) or isinstance(one, bool):
            remedy = "make them all text" if isinstance(one, TEXT + INTEGERS) else FILL
            raise ConfigError(f"ids: expected a column of integers or of text, got {one!r} at place {place}; {remedy}")
    if wanted is TEXT or not values:
        return array
    numbers = [int(one) for one in values]
    try:
        return np.array(numbers, np.int64 if min(numbers) < 0 else np.uint64).reshape(array.shape)
    except OverflowError:
        got = f"{min(numbers)} to {max(numbers)}"
        raise ConfigError(f"ids: expected integers from -2^63 to 2^63 - 1, or 0 to 2^64 - 1, got {got}") from None
