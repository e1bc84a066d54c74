"""A process refuses to start unless it can read and write its controller's checkpoint store."""

import errno

import pytest

from ps.checkpoint import access_check
from ps.checkpoint.access_check import check_access
from ps.checkpoint.filesystem_store import DirectoryBackend
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.errors import ConfigError

JOB = b"this job"


@pytest.fixture
def series(tmp_path, monkeypatch):
    monkeypatch.setattr(access_check, "LOOKUP_PAUSES_S", (0.0,))
    series = CheckpointSeries(CheckpointStore(str(tmp_path / "shared")), JOB)
    series.reserve_number()
    return series


def fail_with(monkeypatch, method, code):
    def fail(*args):
        raise OSError(code, errno.errorcode[code])

    monkeypatch.setattr(DirectoryBackend, method, fail)


def test_shared_store_passes_and_stays_unchanged(series):
    check_access(series.store.url, JOB, 60)
    assert list(series.store.names()) == ["00000001/begun"]


@pytest.mark.parametrize("tolerates_outage", [False, True])
def test_copy_with_an_earlier_jobs_files_is_not_shared(series, tmp_path, tolerates_outage):
    copy = CheckpointStore(str(tmp_path / "copy"))
    CheckpointSeries(copy, b"earlier job").reserve_number()
    with pytest.raises(ConfigError, match=r"copy is not shared: host .* Mount one shared"):
        check_access(copy.url, JOB, 60, tolerates_outage)


@pytest.mark.parametrize("tolerates_outage", [False, True])
def test_missing_write_permission_is_refused(series, monkeypatch, tolerates_outage):
    fail_with(monkeypatch, "put", errno.EACCES)
    with pytest.raises(ConfigError, match=r"cannot use the checkpoint location .*EACCES"):
        check_access(series.store.url, JOB, 60, tolerates_outage)


def test_replacement_joins_during_an_outage(series, monkeypatch, caplog):
    fail_with(monkeypatch, "put", errno.ETIMEDOUT)
    check_access(series.store.url, JOB, 60, tolerates_outage=True)
    assert "ETIMEDOUT" in caplog.text
    with pytest.raises(ConfigError, match="ETIMEDOUT"):
        check_access(series.store.url, JOB, 60)


def test_probe_that_cannot_be_deleted_is_no_checkpoint(series, monkeypatch):
    fail_with(monkeypatch, "delete", errno.EACCES)
    check_access(series.store.url, JOB, 60)
    assert len(series.store.names()) == 2 and series.unfinished() == []
