"""Tests for freezing startup objects in the garbage collector."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from ps.launch.gc_freeze import freeze_allocations


@pytest.fixture(autouse=True)
def unfreeze_afterward() -> Iterator[None]:
    yield
    gc.unfreeze()


def test_objects_created_in_context_are_frozen() -> None:
    before = gc.get_freeze_count()
    with freeze_allocations():
        assert not gc.isenabled()
        objects = [[] for _ in range(10)]  # type: ignore[var-annotated]
    assert gc.isenabled() and gc.get_freeze_count() >= before + len(objects)


def test_collector_is_reenabled_after_exception() -> None:
    with pytest.raises(ModuleNotFoundError), freeze_allocations():
        raise ModuleNotFoundError
    assert gc.isenabled()
