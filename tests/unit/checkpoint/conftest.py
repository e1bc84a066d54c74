"""Directory and object store fixtures. The object store is in memory, so no cloud service is contacted."""

from __future__ import annotations

from pathlib import Path

import pytest
from obstore.store import MemoryStore

from ps.checkpoint.store import CheckpointStore


def bucket_in_memory() -> CheckpointStore:
    """Return an s3:// store that is backed by memory."""
    memory = MemoryStore()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ps.checkpoint.object_store.from_url", lambda url, **options: memory)
        return CheckpointStore("s3://bucket/runs/a")


@pytest.fixture
def bucket() -> CheckpointStore:
    """Return an empty in-memory object store."""
    return bucket_in_memory()


@pytest.fixture(scope="module")
def scratch() -> CheckpointStore:
    """Return a shared in-memory store, so that property tests do not sync hundreds of files to disk."""
    return bucket_in_memory()


@pytest.fixture(params=["folder", "bucket"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> CheckpointStore:
    """Run the test once with a directory and once with an object store."""
    if request.param == "folder":
        return CheckpointStore(str(tmp_path / "größe 1/..b"))
    object_store: CheckpointStore = request.getfixturevalue("bucket")
    return object_store
