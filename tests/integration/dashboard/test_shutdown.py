"""Tests for shutting down the dashboard server."""

from __future__ import annotations

import pytest

from ps.launch.dashboard.routes import serve_dashboard
from ps.launch.dashboard.state import DashboardState
from tests.unit.launch.test_dashboard import STARTED


def test_exit_waits_for_browser_only_if_run_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    """A controller that will be restarted must exit promptly, and Ctrl-C during the wait must not propagate."""
    waits: list[DashboardState] = []

    def interrupted_wait(dashboard: DashboardState) -> None:
        waits.append(dashboard)
        raise KeyboardInterrupt

    monkeypatch.setattr(DashboardState, "wait_for_browser", interrupted_wait)
    for outcome in ({}, {"reason": "done", "exit_code": 0}):
        with serve_dashboard("127.0.0.1:0", None) as page:
            assert page is not None
            page.state.start(STARTED)
            if outcome:
                page.state.end(outcome)
        assert bool(waits) == bool(outcome)
