"""Tests for `psctl run --record` and `psctl replay` with real processes."""

from __future__ import annotations

import os
import re
import signal
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from tests.integration.processes.helpers import CommandResult, ProcessHarness, descendants, environment, is_server
from tests.integration.processes.problems import CLOCKS
from tests.integration.processes.test_models import MOMENTUM

EQUAL = re.compile(
    r"server (\d): \d+ records, (\d+) commits in [\d.]+ s; checksum recorded (\w{8}), replayed (\w{8}): equal"
)


@pytest.fixture
def recording(harness: ProcessHarness) -> Path:
    return harness.folder / "tape"


def replay(harness: ProcessHarness, recording: Path, *flags: object) -> CommandResult:
    """Replay with the NumPy reference kernels, although the servers recorded with native kernels if available."""
    argv = [sys.executable, "-m", "ps.cli.main", "replay", recording, *flags]
    return harness.start("replay", argv, environment(PS_KERNELS="twin")).wait()


@pytest.mark.parametrize("compression", [pytest.param("none", marks=pytest.mark.soak), "onebit"])
def test_run_with_restarted_worker_replays_bitwise(harness: ProcessHarness, recording: Path, compression: str) -> None:
    """With asynchronous momentum updates, the result depends on an order that only the recording captures."""
    harness.create_gate("1")
    flags = dict(workers=2, servers=2, consistency="async", optimizer=MOMENTUM, compression=compression, max_restarts=1)
    saved = harness.folder / "run.safetensors"
    run = harness.psctl("sums.py", CLOCKS, "1:2:before", **flags, record=recording, save=saved)
    os.kill(int(harness.wait_for_event("held 1", run)[0]), signal.SIGKILL)
    code, _, err = run.wait()
    assert code == 0 and "restart 1 of 1" in err, err
    replayed = harness.folder / "again.safetensors"
    code, out, err = replay(harness, recording, "--save", replayed)
    assert (code, err) == (0, ""), out
    servers = EQUAL.findall(out)
    assert [shard for shard, *_ in servers] == ["0", "1"]
    assert sum(int(commits) for _, commits, *_ in servers) == 2 * CLOCKS * 4, "one commit per worker, clock and slice"
    expected = load_file(saved)
    for name, value in load_file(replayed).items():
        np.testing.assert_array_equal(value, expected.pop(name))
    assert not expected


def test_killed_server_leaves_replayable_prefix(harness: ProcessHarness, recording: Path) -> None:
    harness.create_gate("1")
    run = harness.psctl("sums.py", CLOCKS, "1:2:before", workers=2, servers=1, consistency="async", record=recording)
    harness.wait_for_event("held 1", run)
    harness.wait_for_event("0 finished", run)
    (server,) = [pid for pid in descendants(run.pid) if is_server(pid)]
    os.kill(server, signal.SIGKILL)
    assert run.wait().code == 128 + signal.SIGKILL
    code, out, err = replay(harness, recording)
    assert (code, err) == (0, ""), out
    assert re.search(r"server 0: .* commits in .*; recording truncated after record \d+", out), out


def test_full_disk_warns_once_and_training_continues(harness: ProcessHarness, recording: Path) -> None:
    """A 1 MiB file size limit emulates a full disk."""
    script = harness.folder / "train.py"
    script.write_text(
        "import ps, numpy as np\n"
        "with ps.connect() as client:\n"
        "    client.register({'w': np.zeros(1 << 16, np.float32)})\n"
        "    for _ in range(8):\n"
        "        client.pull(), client.push({'w': np.ones(1 << 16, np.float32)}), client.tick()\n"
        "    print('sum', float(client.pull()['w'].sum()))\n"
    )
    limited = ["bash", "-c", 'ulimit -f 1024; exec "$@"', "limited", sys.executable, "-m", "ps.cli.main", "run"]
    command = [*limited, "--timeout-s", 20, "--optimizer", "add", "--record", recording, script]
    code, out, err = harness.start("run", command, environment()).wait()
    assert code == 0 and f"sum {8.0 * (1 << 16)}" in out, err
    assert out.count("File too large. Training continues") == 1 and out.count(".record stopped after") == 1, out
    code, out, err = replay(harness, recording)
    assert code == 0 and "2 commits in" in out and "recording truncated" in out, out + err


def test_existing_directory_is_rejected_before_launch(harness: ProcessHarness, recording: Path) -> None:
    recording.mkdir()
    (recording / "server-0.record").write_text("existing")
    code, out, err = harness.psctl("sums.py", 1, record=recording).wait()
    assert (code, out) == (2, "")
    assert err == (f"psctl run: --record: '{recording}' already exists. Choose a new directory.\n")
    assert (recording / "server-0.record").read_text() == "existing"
