"""Shared test helpers: sampling of expensive parameter grids, and RDMA without hardware."""

from __future__ import annotations

import importlib
import os
from collections.abc import Iterable
from itertools import product
from typing import Any

import pytest

from ps.transport.fabric import PROVIDER_ENV


def sampled_product(one_in: int, *axes: Iterable[Any]) -> list[Any]:
    """Return the product of the axes as pytest parameters, marking all but one in `one_in` as soak tests.

    The unmarked cases are on diagonals, so each value of an axis is covered if the other axes have at least `one_in`
    combinations.
    """
    cases = []
    for case in product(*map(enumerate, axes)):
        always_runs = sum(index for index, _ in case) % one_in == 0
        cases.append(pytest.param(*(value for _, value in case), marks=() if always_runs else pytest.mark.soak))
    return cases


def use_fabric(monkeypatch: pytest.MonkeyPatch) -> None:
    """Select a libfabric provider that needs no RDMA NIC, unless `make test-rdma` has set another one."""
    try:
        importlib.import_module("ps.transport._fabric")
    except ImportError:
        pytest.skip("libfabric support is missing. Run apt-get install libfabric-dev, then make native")
    monkeypatch.setenv(PROVIDER_ENV, os.environ.get(PROVIDER_ENV, "tcp;ofi_rxm"))
