"""Tests for the standalone controller's reminders about missing processes."""

from __future__ import annotations

import pytest

from ps.launch.job.submitter_messages import MISSING_EVERY_S, MissingPeerReporter
from ps.launch.job.terminal import PlainView


def test_missing_processes_are_reported(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    status = {
        "servers": [{"shard": 0, "state": "running"}, {"shard": 1, "state": "expected"}],
        "workers": [{"rank": 0, "state": "expected"}],
        "stopped": None,
    }
    missing, view = MissingPeerReporter(), PlainView()
    now = missing._reported_at
    for later in (1.0, MISSING_EVERY_S, MISSING_EVERY_S + 1):
        missing.report(status, now + later, view)
    assert capsys.readouterr().err == "ps: Waiting for server 1, worker 0\n"
    status["stopped"] = "all workers are done"  # the whole job ran between two polls
    missing.report(status, now + 2 * MISSING_EVERY_S, view)
    assert capsys.readouterr().err == "", "no reminders after the job has ended"
    status["servers"][1]["state"] = status["workers"][0]["state"] = "done"  # type: ignore[index]
    for _ in range(2):
        missing.report(status, now + 100, view)
    assert capsys.readouterr().err == "ps: All servers and workers have joined.\n"
