"""Tests for the controller field from which the launcher learns which process failed a job."""

from __future__ import annotations

from ps.controller.core.controller import Controller


def test_first_failure_determines_culprit() -> None:
    core = Controller(workers=1, shards=2, config="{}")
    core.server_lost(1, "killed", now=0.0)
    core.worker_lost(0, "killed", now=1.0)
    assert core.context.culprit == "server:1"


def test_lost_worker_is_culprit_only_if_its_loss_stops_the_job() -> None:
    core = Controller(workers=2, shards=1, config="{}")
    core.worker_lost(0, "killed", now=0.0)
    assert core.context.culprit is None
    core.worker_lost(1, "killed", now=1.0)
    assert core.context.culprit == "worker:1"


def test_stop_reason_that_mentions_a_worker_has_no_culprit() -> None:
    core = Controller(workers=1, shards=1, config="{}")
    core.context.stop("worker 0 is too slow", failed=True)
    assert core.context.culprit is None
