"""Truncated, corrupt, missing and mismatched recordings, and how `psctl replay` reports them."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

import ps
from ps.cli.main import main
from ps.config import RunConfig
from ps.errors import ConfigError, Error
from ps.record.reader import Recording, open_recordings
from ps.record.replay import Replay
from ps.server.replay_log.format import RecordingEnd, encode_entry, encode_prefix, recording_path
from ps.sim.simulator import Simulator
from tests.recording_helpers import MOMENTUM, record, train, train_one_slice
from tests.sim.helpers import end_scripts


@pytest.fixture
def record_dir(tmp_path: Path) -> Path:
    """Return the path of a recording directory that does not exist yet."""
    return tmp_path / "tape"


def test_truncated_recording_replays_up_to_last_complete_entry(record_dir: Path) -> None:
    record(record_dir, train_one_slice, servers=1, consistency="async")
    path = recording_path(record_dir, 0)
    data, ends = path.read_bytes(), list[int]()
    begin = data.index(b"\n") + 1
    list(Recording(path).entries(ends.append))
    for offset in (begin, begin + 1, ends[0], ends[9] - 1, ends[9], ends[9] + 5, ends[-2], ends[-1] - 1):
        path.write_bytes(data[:offset])
        outcome = Replay(Recording(path)).run()
        assert outcome.recorded is None
        assert outcome.records == sum(end <= offset for end in ends), offset
    path.write_bytes(data[: begin - 1])
    with pytest.raises(ConfigError, match="header line is truncated or corrupt"):
        Recording(path)


def test_flipped_byte_is_always_detected(record_dir: Path) -> None:
    record(record_dir, servers=1, workers=1)
    path = recording_path(record_dir, 0)
    data = bytearray(path.read_bytes())
    for offset in [*range(0, 2000, 7), *range(2000, len(data), 997), len(data) - 1]:
        data[offset] ^= 0x10
        path.write_bytes(data)
        expected = r"(Entry \d+, before byte \d+, is corrupt|This file is not a recording|The recording's header line)"
        with pytest.raises(Error, match=rf"server-0\.record: {expected}"):
            Replay(Recording(path)).run()
        data[offset] ^= 0x10


def test_killed_server_recording_reproduces_its_last_state(record_dir: Path) -> None:
    config = RunConfig.check({"servers": 2, "workers": 2, "optimizer": MOMENTUM, "consistency": "async"})
    record_dir.mkdir()
    sim = Simulator(config, seed=1, record=record_dir)
    last_state: list[bytes] = []

    def kill() -> None:
        last_state.extend(sim.servers[1].values.contents())
        sim.kill_server(1)

    sim.at(0.06, kill)
    try:
        for rank in range(2):
            sim.run_worker(rank, train)
        sim.run()
    finally:
        end_scripts(sim)
        sim.close()
    replays = [Replay(recording) for recording in open_recordings(record_dir)]
    first, second = [replay.run() for replay in replays]
    assert first.is_equal
    assert second.recorded is None and second.commits > 0
    assert replays[1].values.contents() == last_state


@pytest.mark.parametrize(
    ("damage", "text"),
    [
        (
            lambda record_dir: recording_path(record_dir, 1).unlink(),
            "server-1.record: Cannot read the recording: No ",
        ),
        (
            lambda record_dir: recording_path(record_dir, 1).write_bytes(b"x" * 999),
            "server-1.record: This file is not a recording",
        ),
        (
            lambda record_dir: recording_path(record_dir, 0).write_bytes(recording_path(record_dir, 1).read_bytes()),
            "server-0.record: This file was not recorded by server 0 of this run",
        ),
    ],
)
def test_error_names_missing_or_mismatched_file(record_dir: Path, damage: Callable[[Path], Any], text: str) -> None:
    record(record_dir)
    damage(record_dir)
    with pytest.raises(ConfigError, match=text):
        open_recordings(record_dir)


def test_unknown_format_version_is_rejected(record_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    record(record_dir)
    monkeypatch.setattr("ps.server.replay_log.format.VERSION", 1)  # an older reader
    with pytest.raises(ConfigError, match=r"server-0\.record: .* version 2, but .* versions up to 1\."):
        open_recordings(record_dir)


def test_existing_directory_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("mine")
    with pytest.raises(ConfigError, match=r"^record: .* already exists\. Choose a new directory"):
        record(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
    with pytest.raises(ConfigError, match=r"^record: Cannot create directory .*: No such file"):
        record(tmp_path / "no" / "tape")


# ---- psctl replay ----


def psctl(*argv: str) -> int:
    with pytest.raises(SystemExit) as exit_info:
        main(["replay", *argv])
    return int(str(exit_info.value.code))


def test_command_compares_checksums_and_saves_model(
    record_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with ps.LocalCluster(
        servers=2, workers=3, consistency="async", optimizer=MOMENTUM, seed=1, record=record_dir
    ) as cluster:
        cluster.run(train)
        values, checksum = cluster.pull(), cluster.checksum()
    capsys.readouterr()
    assert psctl(str(record_dir), "--save", str(tmp_path / "end.safetensors")) == 0
    *servers, staleness, last = capsys.readouterr().out.splitlines()
    for shard, line in enumerate(servers):
        assert line.startswith(f"server {shard}: ") and line.endswith(": equal")
    assert len(servers) == 2
    assert staleness.startswith("staleness in commits: 0: ") and last == f"all servers: checksum {checksum}"
    saved = load_file(tmp_path / "end.safetensors")
    assert saved.keys() == values.keys()
    for name, value in values.items():
        np.testing.assert_array_equal(saved[name], value, strict=True)
    assert psctl(str(record_dir), "--lr", "0.01") == 0
    assert "not equal (expected with overrides)" in capsys.readouterr().out


def test_command_distinguishes_mismatch_truncation_and_corruption(
    record_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    record(record_dir, servers=1)
    path, ends = recording_path(record_dir, 0), list[int]()
    list(Recording(path).entries(ends.append))
    header, _ = encode_entry(RecordingEnd(7), 1.0, ())
    truncated = path.read_bytes()[: ends[-2]]
    path.write_bytes(truncated + encode_prefix(header, ()) + header)
    capsys.readouterr()
    assert psctl(str(record_dir)) == 1
    assert "checksum recorded 00000007, replayed " in capsys.readouterr().out
    path.write_bytes(truncated)
    assert psctl(str(record_dir)) == 0
    assert f"recording truncated after record {len(ends) - 1} (" in capsys.readouterr().out
    path.write_bytes(truncated[:-1] + b"?")
    assert psctl(str(record_dir)) == 1
    assert capsys.readouterr().err.startswith(f"psctl replay: {path}: Entry {len(ends) - 1}, before byte ")


def test_invalid_arguments_give_one_line_error(record_dir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    record(record_dir)
    capsys.readouterr()
    for argv, text in (
        ((str(record_dir / "no"),), "No such recording directory. Create one with `psctl run --record`."),
        ((str(record_dir / "server-0.record"),), f"This is a file. Pass the recording directory instead: {record_dir}"),
        ((str(record_dir), "--lr", "fast"), "Invalid value for '--lr': "),
        ((str(record_dir), "--save", str(record_dir)), "--save: expected a file to write, got the folder"),
        ((str(record_dir), "--optimizer", "sgd"), "--optimizer: "),
    ):
        assert psctl(*argv) == 2
        err = capsys.readouterr().err
        assert text in err and err.count("\n") == 1, err
