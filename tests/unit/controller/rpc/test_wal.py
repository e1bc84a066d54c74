"""The write-ahead log file: validation, locking, partial entries, a full disk and compaction."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from ps.config import RunConfig
from ps.controller.rpc import wal
from ps.controller.rpc.recovery import Recovery
from ps.controller.rpc.wal import WriteAheadLog
from ps.errors import ConfigError


def test_log_rejects_foreign_files_and_truncates_partial_entry(tmp_path: Path) -> None:
    path, config = tmp_path / "deep" / "state", RunConfig(workers=3)
    log = WriteAheadLog(path, config)
    log.write_header(config, bytes(16), "127.0.0.1:7070")
    log.write(1.0, "timer")
    log.close()
    with pytest.raises(ConfigError, match=r"workers: expected 3 as in .*state, got 4"):
        WriteAheadLog(path, RunConfig(workers=4))
    with path.open("ab") as file:
        file.write(b"\x94\x01")  # a partial entry, as after a crash during a write
    reopened = WriteAheadLog(path, config)
    reopened.close()
    assert (reopened.entries, reopened.port, reopened.job) == ([[1.0, "timer"]], 7070, bytes(16))
    path.write_text("a letter")
    with pytest.raises(ConfigError, match="is not a controller state file"):
        WriteAheadLog(path, config)
    with pytest.raises(ConfigError, match="state: Cannot write"):
        WriteAheadLog(tmp_path, config)


def test_log_is_locked_against_second_controller(tmp_path: Path) -> None:
    log = WriteAheadLog(tmp_path / "state", RunConfig())
    with pytest.raises(ConfigError, match="is in use by another controller"):
        WriteAheadLog(tmp_path / "state", RunConfig())
    log.close()


def test_full_disk_disables_logging_with_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = WriteAheadLog(tmp_path / "state", RunConfig())
    log.write_header(RunConfig(), bytes(16), "127.0.0.1:7070")
    recovery, size = Recovery(log), log.path.stat().st_size
    with log._file as original, Path("/dev/full").open("ab", buffering=0) as full:
        monkeypatch.setattr(log, "_file", full)
        with recovery.event("timer"):
            pass
        assert original.tell() == size
    assert recovery.log is None and "No space left on device. The job continues but can no longer" in recovery.error


def start_log(path: Path) -> WriteAheadLog:
    log = WriteAheadLog(path, RunConfig())
    log.write_header(RunConfig(), bytes(16), "127.0.0.1:7070")
    log.write(1.0, "timer")
    return log


def read_back(log: WriteAheadLog) -> tuple[object, ...]:
    log.close()
    reopened = WriteAheadLog(log.path, RunConfig())
    reopened.close()
    return reopened.snapshot, reopened.entries, reopened.port


def test_compacted_log_keeps_its_lock_link_and_permissions(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(target := tmp_path / "state")
    log = start_log(tmp_path / "link")
    target.chmod(0o600)
    (tmp_path / ".state.part").write_text("left by a crash")
    log.compact(2.0, lambda: b"state")
    log.write(3.0, "hurry")
    with pytest.raises(ConfigError, match="is in use by another controller"):
        WriteAheadLog(target, RunConfig())
    assert read_back(log) == ((2.0, b"state"), [[3.0, "hurry"]], 7070)
    assert log.path.is_symlink() and target.stat().st_mode & 0o777 == 0o600 and len(list(tmp_path.iterdir())) == 2


def test_second_controller_cannot_lock_the_file_that_compaction_has_replaced(tmp_path, monkeypatch) -> None:
    def compact_then_lock(file, operation, flock=fcntl.flock):
        monkeypatch.undo()
        log.compact(2.0, lambda: b"state")
        flock(file, operation)

    log = start_log(tmp_path / "state")
    monkeypatch.setattr(fcntl, "flock", compact_then_lock)
    with pytest.raises(ConfigError, match="is in use by another controller"):
        WriteAheadLog(log.path, RunConfig())
    log.close()


def test_failed_compaction_keeps_the_log_and_warns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def log_event() -> None:
        with recovery.event("hurry"):
            pass
        await asyncio.sleep(0.001)

    monkeypatch.setattr(wal, "COMPACT_BYTES", 0)
    monkeypatch.setattr(os, "replace", Mock(side_effect=OSError(errno.EBUSY, "Device or resource busy")))
    recovery = Recovery(log := start_log(tmp_path / "state"))
    recovery.snapshots = Mock(save=lambda: b"state")
    asyncio.run(log_event())
    assert "Device or resource busy. The job can still be recovered" in recovery.error and not log.needs_compaction
    snapshot, entries, _ = read_back(log)
    assert snapshot is None and [name for _, name in entries] == ["timer", "hurry"]
    assert list(tmp_path.iterdir()) == [log.path]
