"""The write-ahead log file: validation, locking, partial entries and a full disk."""

from __future__ import annotations

from pathlib import Path

import pytest

from ps.config import RunConfig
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
