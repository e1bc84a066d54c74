"""Row indexing for the supported containers, and errors for unsupported ones."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import scipy.sparse  # type: ignore[import-untyped]

from ps.data.row_indexing import rows_of
from ps.errors import ConfigError

X = np.arange(30, dtype=np.float32).reshape(10, 3)
INDICES = np.array([7, 2, 9])


class Table:
    """A stand-in for a pandas DataFrame, where [] selects the columns 0, 1 and 2."""

    shape = X.shape

    def __getitem__(self, columns: Any) -> Any:
        return X[:, columns]

    @property
    def iloc(self) -> Any:
        return X


class InOrder:
    """A stand-in for an HDF5 dataset, which requires increasing indices."""

    shape = X.shape

    def __getitem__(self, indices: Any) -> Any:
        if (np.diff(indices) <= 0).any():
            raise TypeError("Indexing elements must be in increasing order")
        return X[indices]


def dense(rows: Any) -> Any:
    return rows.toarray() if scipy.sparse.issparse(rows) else np.asarray(rows)


@pytest.mark.parametrize(
    "array",
    [
        X,
        scipy.sparse.csr_matrix(X),
        scipy.sparse.csr_array(X),
        scipy.sparse.csc_array(X),
        scipy.sparse.coo_matrix(X),
        Table(),
        InOrder(),
    ],
    ids=lambda array: type(array).__name__,
)
def test_rows_are_returned_in_requested_order(array: Any) -> None:
    for arrays in ((array, X), [array, X], iter((array, X)), {"x": array, "y": X}.values()):
        examples, (first, second) = rows_of("shard", arrays)
        assert examples == 10
        assert (dense(first(INDICES)) == X[INDICES]).all() and (second(INDICES) == X[INDICES]).all()


class Dataset:
    """A stand-in for a PyTorch Dataset."""

    def __len__(self) -> int:
        return 10

    def __getitem__(self, index: int) -> Any:
        return X[index]


class Loader:
    """A stand-in for a PyTorch DataLoader."""

    def __iter__(self) -> Iterator[Any]:
        return iter(X)


class NoRows:
    """A stand-in for an Arrow Table."""

    shape = X.shape

    def __getitem__(self, column: str) -> Any:
        raise TypeError("Index must either be string or integer")


def batches() -> Iterator[Any]:
    while True:
        yield X


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        (X, r"a tuple of arrays, got one array; write \(array,\)"),
        ({"x": X}, r"a tuple of arrays, got a dict; write tuple\(arrays.values\(\)\)"),
        (Dataset(), "a tuple of arrays, got Dataset; .* the number of examples and a loader"),
        (Loader(), "a tuple of arrays, got Loader"),
        (None, "a tuple of arrays, got NoneType"),
        ((X, X[:, 0].tolist()), "arrays with examples as rows, got list; convert it to a NumPy array"),
        ((Dataset(),), "arrays with examples as rows, got Dataset"),
        (((x, 1) for x in X), "arrays with examples as rows, got tuple"),
        (batches(), "at most 1000 arrays, got more"),
        ((X, X[:5]), r"one or more arrays of equal length, got lengths \[10, 5\]"),
        ((scipy.sparse.csr_array(X), X[:5]), r"one or more arrays of equal length, got lengths \[10, 5\]"),
        ((), r"one or more arrays of equal length, got lengths \[\]"),
        (
            (NoRows(),),
            "arrays that support row indexing, got NoRows, which raised TypeError: Index must either be",
        ),
    ],
)
def test_unsupported_containers_are_rejected_eagerly(arrays: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=f"data.shard: arrays: expected {message}"):
        rows_of("shard", arrays)
