"""Checkpoint stores write files atomically, and make them durable before they become visible."""

from __future__ import annotations

import errno
import os
import re
import zlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from obstore.exceptions import GenericError

from ps.checkpoint import object_store
from ps.checkpoint import store as stores
from ps.checkpoint.store import CheckpointStore
from ps.errors import ConfigError


def test_file_is_read_whole_and_in_ranges(store: CheckpointStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores, "BLOCK_BYTES", 7)  # forces split blocks and multipart uploads
    monkeypatch.setattr(object_store, "UPLOAD_CHUNK_BYTES", 10)
    data = bytes(range(100))
    chunks: list[bytes | memoryview] = [data[:3], b"", memoryview(data)[3:60], np.frombuffer(data, np.uint8)[60:].data]
    assert store.put("00000001/a b.x", chunks) == (100, zlib.crc32(data))
    assert bytes(store.get("00000001/a b.x")) == data
    for start, stop in [(0, 8), (8, 8), (90, 200), (100, 108), (300, 400)]:
        assert bytes(store.get("00000001/a b.x", start, stop)) == data[start:stop]


def test_listing_returns_sizes_sorted_by_name(store: CheckpointStore) -> None:
    for name in ("2/b", "10/ü ~.json", "2/a", "top"):
        store.put(name, [name.encode()])
    assert list(store.names().items()) == [(name, len(name.encode())) for name in ("10/ü ~.json", "2/a", "2/b", "top")]
    assert list(store.names("2/")) == ["2/a", "2/b"]
    store.delete(["2/a", "2/never", "10/ü ~.json"])
    assert list(store.names()) == ["2/b", "top"]


def test_empty_file_round_trips(store: CheckpointStore) -> None:
    assert store.put("a", []) == (0, 0)
    assert store.names() == {"a": 0} and bytes(store.get("a")) == bytes(store.get("a", 0, 8)) == b""


def test_create_never_replaces(store: CheckpointStore) -> None:
    store.create("1/manifest.json", b"first")
    with pytest.raises(FileExistsError, match=r"1/manifest.json already exists."):
        store.create("1/manifest.json", b"second")
    assert store.names() == {"1/manifest.json": 5} and bytes(store.get("1/manifest.json")) == b"first"


def test_put_replaces_atomically(store: CheckpointStore) -> None:
    def failing_chunks() -> Iterator[bytes]:
        yield b"half"
        raise OSError("the source is gone")

    store.put("a", [b"old and long"])
    with pytest.raises(OSError, match="the source is gone"):
        store.put("a", failing_chunks())
    assert store.names() == {"a": 12} and bytes(store.get("a")) == b"old and long"
    store.put("a", [b"new"])
    assert bytes(store.get("a")) == b"new"


def test_missing_file_error_names_the_file(store: CheckpointStore) -> None:
    with pytest.raises(FileNotFoundError, match="1/nothing"):
        store.get("1/nothing", 0, 8)


def test_file_is_synced_before_it_becomes_visible(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = CheckpointStore(str(tmp_path))
    calls = []
    real = {name: getattr(os, name) for name in ("fsync", "replace", "link")}

    def record_sync(handle: int) -> None:
        calls.append(f"sync {Path(os.readlink(f'/proc/self/fd/{handle}')).name.partition('.part')[0][:3]}")
        real["fsync"](handle)

    monkeypatch.setattr(os, "fsync", record_sync)

    def record_call(name: str, *paths: Path) -> None:
        calls.append(name)
        real[name](*paths)

    for name in ("replace", "link"):
        monkeypatch.setattr(os, name, partial(record_call, name))
    store.put("0001/a", [b"x"])
    store.create("0001/b", b"x")
    parent_sync = f"sync {tmp_path.name[:3]}"  # makes the new directory's entry durable
    assert calls == [parent_sync, "sync .a.", "replace", "sync 000", "sync .b.", "link", "sync 000"]


def test_create_works_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*paths: Path) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", fail)
    store = CheckpointStore(str(tmp_path))
    store.create("a", b"first")
    with pytest.raises(FileExistsError):
        store.create("a", b"second")
    assert bytes(store.get("a")) == b"first" and [path.name for path in tmp_path.iterdir()] == ["a"]


def test_listing_skips_unreadable_unrelated_directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An unreadable lost+found is normal at a mount point, but an unreadable checkpoint is an error."""
    store, scandir = CheckpointStore(str(tmp_path)), os.scandir
    for name in ("lost+found/#1", "00000001/a", "b"):
        store.put(name, [b""])

    def restricted_scandir(path: Any) -> Any:
        if os.path.basename(path) in unreadable:
            raise PermissionError(errno.EACCES, "Permission denied", os.fspath(path))
        return scandir(path)

    unreadable = ["lost+found"]
    monkeypatch.setattr(os, "scandir", restricted_scandir)
    assert list(store.names()) == ["00000001/a", "b"]
    unreadable = ["00000001"]
    with pytest.raises(PermissionError, match="00000001"):
        store.names()


def test_unsupported_directory_sync_is_tolerated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some network mounts cannot sync directories. Any other sync failure is an error."""
    real = os.fsync

    def fail(handle: int) -> None:
        if os.path.isdir(f"/proc/self/fd/{handle}"):
            raise OSError(code, os.strerror(code))
        real(handle)

    code = errno.EINVAL
    monkeypatch.setattr(os, "fsync", fail)
    store = CheckpointStore(str(tmp_path))
    store.put("1/a", [b"x"])
    assert store.names() == {"1/a": 1}
    code = errno.EIO
    with pytest.raises(OSError, match="Input/output error"):
        store.put("1/b", [b"x"])


def test_full_disk_error_names_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_with_full_disk(handle: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    store = CheckpointStore(str(tmp_path))
    monkeypatch.setattr(os, "fsync", fail_with_full_disk)
    with pytest.raises(OSError, match=rf"No space left on device: '{tmp_path}/a'$"):
        store.put("a", [b"x"])
    assert store.names() == {}


def test_directory_is_removed_with_its_last_file(tmp_path: Path) -> None:
    store = CheckpointStore(str(tmp_path))
    store.put("1/a", [b""])
    store.put("1/b", [b""])
    store.delete(["1/a"])
    assert (tmp_path / "1/b").exists()
    store.delete(["1/b"])
    assert tmp_path.exists() and not (tmp_path / "1").exists()


def test_file_url_is_decoded_to_path(tmp_path: Path) -> None:
    CheckpointStore(f"file://{tmp_path}/a%20b").put("x", [b"1"])
    assert (tmp_path / "a b/x").read_bytes() == b"1"


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("s4://bucket/a", "expected a path, file:///PATH, s3://BUCKET/PATH"),
        ("s3:/bucket/a", "expected a path, file:///PATH, s3://BUCKET/PATH"),
        ("http://127.0.0.1/a", "got a http URL"),
        ("memory:///", "got a memory URL"),  # each process would have its own
        ("file://runs/a", "expected file:///PATH with three slashes, got the host 'runs'"),
    ],
)
def test_invalid_url_error_is_one_line(url: str, expected: str) -> None:
    with pytest.raises(ConfigError, match=f"^{re.escape(url)}: .*{re.escape(expected)}") as error:
        CheckpointStore(url)
    assert "\n" not in str(error.value)


def test_unusable_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(
        ConfigError, match=r"file/a: Cannot create or write to the checkpoint directory \(File exists: .*/file\)\.$"
    ):
        CheckpointStore(str(tmp_path / "file/a"))
    with pytest.raises(ConfigError, match="The checkpoint location is empty"):
        CheckpointStore("")
    with pytest.raises(ConfigError, match=r"none: The checkpoint directory does not exist"):
        CheckpointStore(str(tmp_path / "none"), create=False)
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_object_store_error_is_one_line_with_url(bucket: CheckpointStore, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*args: object, **options: object) -> None:
        raise GenericError("Generic S3 error: 503\n\nDebug source:\nGeneric {...}")

    monkeypatch.setattr("obstore.put", fail)
    with pytest.raises(OSError, match=r"^s3://bucket/runs/a/1/x: Generic S3 error: 503$"):
        bucket.put("1/x", [b""])
