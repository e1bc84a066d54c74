"""Uniform row indexing for arrays, sparse matrices, dataframes and file-backed datasets."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, ValuesView
from typing import Any

import numpy as np

from ps.errors import ConfigError
from ps.types import Array, Int64

RowGetter = Callable[[Array], Any]  # maps row indices to the rows, in the same order
ARRAYS_MAX = 1000
_REMEDY = "convert it to a NumPy array, or pass ps.data.leased the number of examples and a loader"


def rows_of(call: str, arrays: Iterable[Any]) -> tuple[int, tuple[RowGetter, ...]]:
    """Return the number of examples and a row-indexing function for each array.

    Args:
        call: The calling function's name, for error messages.
        arrays: As in `ps.data.shard`.

    Raises:
        ConfigError: The arrays differ in length or cannot be indexed by row. This is checked now, not during training.
    """
    prefix = f"data.{call}: arrays: expected"
    if hasattr(arrays, "shape"):
        raise ConfigError(f"{prefix} a tuple of arrays, got one array; write (array,)")
    if isinstance(arrays, Mapping):
        raise ConfigError(f"{prefix} a tuple of arrays, got a {type(arrays).__name__}; write tuple(arrays.values())")
    if not isinstance(arrays, Sequence | ValuesView | Iterator):
        raise ConfigError(f"{prefix} a tuple of arrays, got {type(arrays).__name__}; {_REMEDY}")
    columns: list[Any] = []
    for array in arrays:
        if not getattr(array, "shape", ()):
            raise ConfigError(f"{prefix} arrays with examples as rows, got {type(array).__name__}; {_REMEDY}")
        columns.append(array)
        if len(columns) > ARRAYS_MAX:  # probably a generator of batches, which may be infinite
            raise ConfigError(f"{prefix} at most {ARRAYS_MAX} arrays, got more; {_REMEDY}")
    lengths = [array.shape[0] for array in columns]  # a sparse matrix has no len
    if len(set(lengths)) != 1 or not isinstance(lengths[0], int | np.integer):
        raise ConfigError(f"{prefix} one or more arrays of equal length, got lengths {lengths}")
    return int(lengths[0]), tuple(_row_getter(prefix, array, int(lengths[0])) for array in columns)


def _row_getter(prefix: str, array: Any, examples: int) -> RowGetter:
    if isinstance(array, np.ndarray):
        return array.__getitem__
    if hasattr(array, "iloc"):  # in pandas, [] selects labels and columns
        return array.iloc.__getitem__  # type: ignore[no-any-return]
    if hasattr(array, "tocsr"):  # other SciPy formats index rows slowly or not at all
        return array.tocsr().__getitem__  # type: ignore[no-any-return]
    indices = np.arange(min(examples, 2))[::-1]
    try:
        array[indices]
    except Exception as error:
        try:
            _sorted_rows(array, indices)
        except Exception:
            got = f"{type(array).__name__}, which raised {type(error).__name__}: {error}"
            raise ConfigError(f"{prefix} arrays that support row indexing, got {got}; {_REMEDY}") from None
        return lambda indices: _sorted_rows(array, indices)
    return array.__getitem__  # type: ignore[no-any-return]


def _sorted_rows(array: Any, indices: Int64) -> Any:
    """Read rows from a dataset that requires increasing indices, such as HDF5, and restore the requested order."""
    order = np.argsort(indices)
    inverse = np.empty_like(order)
    inverse[order] = np.arange(len(order))
    return array[indices[order]][inverse]
