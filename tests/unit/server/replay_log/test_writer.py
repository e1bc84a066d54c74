"""The recording writer: on a full or stalled disk it warns once, releases frames and keeps earlier entries intact."""

from __future__ import annotations

import logging
import resource
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, get_args

import numpy as np
import pytest

from ps.compression.slice_codecs import RAW, Frame
from ps.config import RunConfig
from ps.errors import ConfigError
from ps.record.reader import Recording
from ps.server.core.log_records import Commit, Contribution, Record, SlicesRestored, WorkerLeft
from ps.server.replay_log import writer
from ps.server.replay_log.format import KINDS, ParametersRegistered, RecordingEnd, RecordingHeader, recording_path
from ps.server.replay_log.writer import Recorder

HEADER = RecordingHeader(0, "00", RunConfig.check({}))
FRAME = Frame(RAW, np.arange(4096, dtype=np.float32))


def commit(version: int) -> Commit:
    return Commit(0, version, 0.1, version, 0, version - 1, (Contribution(0, version, 1.0, version - 1),))


def read_entries(folder: Path) -> list[Any]:
    return [entry for entry, _, _ in Recording(recording_path(folder, 0)).entries(lambda _: None)]


@contextmanager
def file_size_limit(nbytes: int) -> Iterator[None]:
    """Make writes beyond `nbytes` fail, as they would on a full disk."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (nbytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_entries_round_trip_with_timestamps_and_frames(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path, HEADER)
    shared = np.arange(3, dtype=np.float32)
    recorder.add(WorkerLeft(2, 1, done=True), 5.0)
    recorder.add(commit(1), 5.5, [Frame(11, np.arange(9, dtype=np.uint8), shared), FRAME])
    recorder.end(77, 7.0)
    first, second, last = Recording(recording_path(tmp_path, 0)).entries(lambda _: None)
    assert (first, last) == ((WorkerLeft(2, 1, done=True), 0.0, []), (RecordingEnd(77), 2.0, []))
    entry, seconds, (frame, raw) = second
    assert (entry, seconds, frame.codec) == (commit(1), 0.5, 11) and frame.shared is not None
    np.testing.assert_array_equal(frame.data, np.arange(9, dtype=np.uint8))
    for array, expected in ((frame.shared, shared), (raw.data, FRAME.data)):
        assert array.view(np.float32).flags.aligned
        np.testing.assert_array_equal(array.view(np.float32), expected)


def test_every_log_record_type_can_be_recorded() -> None:
    """The exception is the checkpoint restore record, because resumed runs are not recorded."""
    assert set(get_args(Record)) - {SlicesRestored} == set(KINDS) - {ParametersRegistered, RecordingEnd}


def test_full_disk_warns_once_and_releases_frames(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    done: list[int] = []
    with file_size_limit(100 << 10), caplog.at_level(logging.WARNING, "ps"):
        recorder = Recorder(tmp_path, HEADER)
        for version in range(1, 200):
            recorder.add(commit(version), 0.0, [FRAME], [lambda version=version: done.append(version)])  # type: ignore[misc]
        recorder.end(0, 0.0)
    assert sorted(done) == list(range(1, 200))
    (warning,) = caplog.messages
    assert "stopped after " in warning and warning.endswith("File too large. Training continues.")
    written = read_entries(tmp_path)
    assert written == [commit(version) for version in range(1, len(written) + 1)] and len(written) == 6


def test_stalled_disk_stops_recording_after_timeout(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "QUEUE_BYTES", 2 * FRAME.data.nbytes)
    monkeypatch.setattr(writer, "BATCH_BYTES", 1)
    resume, stalled = threading.Event(), threading.Event()
    recorder = Recorder(tmp_path, HEADER)
    file = recorder._file

    class StallingFile:
        flush, close = file.flush, file.close

        @staticmethod
        def writelines(parts: Any) -> None:
            stalled.set()
            assert resume.wait(30.0)
            file.writelines(parts)

    monkeypatch.setattr(recorder, "_file", StallingFile)
    recorder.add(commit(1), 0.0, [FRAME])
    assert stalled.wait(30.0)
    monkeypatch.setattr(writer, "WAIT_S", 0.01)
    with caplog.at_level(logging.WARNING, "ps"):
        recorder.add(commit(2), 0.0, [FRAME])
        recorder.add(commit(3), 0.0, [FRAME])
    assert [message.partition(": ")[2] for message in caplog.messages] == [
        "the disk stalled for 0.01 s with 0 MiB queued. Training continues."
    ]
    monkeypatch.setattr(writer, "WAIT_S", 30.0)
    resume.set()
    recorder.end(0, 0.0)
    assert read_entries(tmp_path) == [commit(1)], "the file must have neither a gap nor an end entry"


def test_existing_file_is_not_overwritten(tmp_path: Path) -> None:
    recording_path(tmp_path, 0).write_bytes(b"mine")
    with pytest.raises(ConfigError, match=r"^record: Cannot create '.*server-0\.record': .*File exists"):
        Recorder(tmp_path, HEADER)
    assert recording_path(tmp_path, 0).read_bytes() == b"mine"
