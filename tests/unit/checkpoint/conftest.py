"""Stores of both kinds. No bucket of anybody's is ever asked: its place is taken by one in memory."""

from __future__ import annotations

from pathlib import Path

import pytest
from obstore.store import MemoryStore

from ps.checkpoint.store import Store


def bucket_in_memory() -> Store:
    """What s3:// gives."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ps.checkpoint.object_store.from_url", lambda url, **options: MemoryStore())
        return Store("s3://bucket/runs/a")


@pytest.fixture
def bucket() -> Store:
    """An empty one."""
    return bucket_in_memory()


@pytest.fixture(scope="module")
def scratch() -> Store:
    """For hundreds of examples, which no disk has to sync."""
    return bucket_in_memory()


@pytest.fixture(params=["folder", "bucket"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Store:
    """One of each kind."""
    if request.param == "folder":
        return Store(str(tmp_path / "größe 1/..b"))
    found: Store = request.getfixturevalue("bucket")
    return found
