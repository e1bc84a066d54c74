"""Storage operations end when they stop making progress, and only then."""

import errno
import os
import threading
import time

import pytest

from ps.checkpoint import store as stores
from ps.checkpoint import watchdog
from ps.checkpoint.background_writer import CheckpointWriter
from ps.checkpoint.filesystem_store import DirectoryBackend
from ps.checkpoint.process_files import write_checkpoint_file
from ps.checkpoint.store import CheckpointStore
from ps.checkpoint.watchdog import Watchdog


@pytest.fixture
def mount(monkeypatch):
    """Return an event on which patched calls block, like those into a hung mount until it recovers."""
    monkeypatch.setattr(stores, "TIMEOUT_MIN_S", 0.0)
    recovered = threading.Event()
    yield recovered
    recovered.set()


def impatient_store(path):
    store = CheckpointStore(str(path))
    store._timeout_s = 0.02  # opening is not meant to time out
    return store


@pytest.mark.parametrize(
    ("method", "call"),
    [
        ("put", lambda store: store.put("a", [b"x"])),
        ("create", lambda store: store.create("b", b"x")),
        ("get", lambda store: store.get("a")),
        ("get", lambda store: store.read_into("a", [(0, memoryview(bytearray(1)))])),
        ("get", lambda store: store.checksum("a")),
        ("sizes", lambda store: store.names()),
        ("delete", lambda store: store.delete(["a"])),
        ("__init__", lambda store: CheckpointStore(store.url, timeout_s=0.02)),
    ],
)
def test_hung_operation_times_out(tmp_path, monkeypatch, mount, method, call):
    (tmp_path / "a").write_bytes(b"x")
    store = impatient_store(tmp_path)
    monkeypatch.setattr(DirectoryBackend, method, lambda *args: mount.wait())
    with pytest.raises(TimeoutError, match=rf"^{tmp_path}.*: The storage made no progress"):
        call(store)


def test_progress_renews_the_deadline(monkeypatch):
    """The task advances once per poll, for much longer than the timeout."""
    guard, polls, finish = Watchdog("a", timeout_s=1.0), [], threading.Event()

    class VirtualEvent(threading.Event):
        def wait(self, timeout):
            polls.append(timeout)
            guard.progress()
            if len(polls) == 100:
                finish.set()
                return super().wait()
            return False

    monkeypatch.setattr(watchdog, "Event", VirtualEvent)
    assert guard.run([finish.wait]) == [True] and sum(polls) == 25


def test_abandoned_write_cannot_replace_a_later_one(tmp_path, monkeypatch, mount):
    store = impatient_store(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", lambda handle: mount.wait())
        with pytest.raises(TimeoutError, match="made no progress"):
            store.put("a", [b"old"])
        with pytest.raises(TimeoutError, match="still not responding"):
            store.put("a", [b"new"])
    mount.set()
    store._stalled_put._timeout_s = store._timeout_s = 60
    store.put("a", [b"new"])
    assert bytes(store.get("a")) == b"new"


def test_writer_reports_a_hung_write_and_closes(tmp_path, monkeypatch, mount):
    monkeypatch.setattr(os, "fsync", lambda handle: mount.wait())
    writer = CheckpointWriter(str(tmp_path), timeout_s=0.02)
    writer.write(1, "a", lambda store, name: write_checkpoint_file(store, name, {}))
    while not (results := writer.take_finished()):
        time.sleep(0.01)
    writer.close()
    assert "made no progress" in results[0].error


@pytest.mark.parametrize(("code", "is_retried"), [(errno.ESTALE, True), (errno.EACCES, False), (errno.ENOSPC, False)])
def test_only_transient_errors_are_retried(tmp_path, monkeypatch, code, is_retried):
    store, link, errors = CheckpointStore(str(tmp_path)), DirectoryBackend.create, [OSError(code, "injected")]

    def create_and_fail(*args):
        link(*args)
        if errors:
            raise errors.pop()

    monkeypatch.setattr(DirectoryBackend, "create", create_and_fail)
    if is_retried:
        store.create("a", b"mine")
        assert bytes(store.get("a")) == b"mine" and not errors
    else:
        with pytest.raises(OSError, match="injected"):
            store.create("a", b"mine")
