"""Tests for restart limits and for the point from which a restarted job continues."""

import numpy as np
import pytest

from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.config import RunConfig
from ps.errors import ConfigError
from ps.launch.job.restarts import RestartBudget, select_start
from tests.unit.checkpoint.helpers import write_checkpoint

ELASTIC = RunConfig(workers=1, workers_max=2)


def test_progress_renews_only_the_default_budget_of_an_elastic_job():
    default, explicit = RestartBudget(None, ELASTIC), RestartBudget(1, ELASTIC)
    assert [bool(default.take(progress)) for progress in (False,) * 4 + (True,)] == [True, True, True, False, True]
    assert [explicit.take(True), explicit.take(True)] == ["restart 1 of 1", ""]
    assert RestartBudget(None, RunConfig()).take(True) == ""


@pytest.mark.parametrize("resume", ["never", "1"])
@pytest.mark.parametrize(("may_recover", "restart"), [(False, None), (True, "auto")], ids=["run", "controller"])
def test_resume_option_holds_only_for_the_first_start(tmp_path, resume, may_recover, restart):
    series, state = CheckpointSeries(CheckpointStore(str(tmp_path / "kept"))), str(tmp_path / "state")
    write_checkpoint(series, {"w": np.zeros(3)}, clock=5)
    requested = RunConfig(checkpoint_dir=str(tmp_path / "kept"), resume=resume)
    config, log, _ = select_start(requested, state, None, may_recover=may_recover)
    assert config.resume == resume
    log.write_header(config, bytes(16), "127.0.0.1:1")
    with pytest.raises(ConfigError, match="in use by another controller"):
        select_start(requested, state, None, may_recover=may_recover)
    write_checkpoint(series, {"w": np.zeros(3)}, clock=9)
    log.close()  # as in a crash
    config, log, _ = select_start(requested, state, restart, may_recover=may_recover)
    assert config.resume == "2" and log.is_new
    log.close()
