"""Input handling of `ps.ids`. The hash function is tested in tests/unit/tables."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import ps


def test_integer_ids_do_not_depend_on_container() -> None:
    expected = ps.ids(np.array([7, -5]), field="user").tolist()
    assert ps.ids([7, -5], field="user").tolist() == expected
    assert ps.ids(np.array([7, -5], object), field="user").tolist() == expected
    assert ps.ids(7, field="user") == expected[0]
    assert ps.ids(np.array([7, 2**63], object)).tolist() == [7, -(2**63)]
    assert ps.ids([]).tolist() == []


@pytest.mark.parametrize(
    ("column", "message"),
    [
        (["a", None], "got None at index 1; replace missing values"),
        (["a", float("nan")], "got nan at index 1"),
        (np.array([1, None], object), "got None at index 1"),
        (["1", 1], "got 1 at index 1"),
        ([True], "got True at index 0"),
        (np.array([1.0, np.nan]), "got float64; NumPy and pandas convert integers to floats if values are missing"),
        (np.ma.masked_array([1, 2], [0, 1]), "without masked values"),
        ([["a"], ["b", "c"]], "lists of several lengths"),
        ([2**63, -1], "integers from"),
    ],
)
def test_ambiguous_columns_are_rejected(column: Any, message: str) -> None:
    with pytest.raises(ps.ConfigError, match=message):
        ps.ids(column)
