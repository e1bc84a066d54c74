"""`--resume never` and `--resume N` apply only to the first start of a job that a scheduler restarts."""

import numpy as np
import pytest

import ps
from ps.config import RunConfig
from ps.launch.requeue import resolve_resume_once

SLURM = {"SLURM_JOB_ID": "7"}
REQUEUED = SLURM | {"SLURM_RESTART_COUNT": "1"}
POD = {"PS_LAUNCH_ID": "uid-1"}


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a job in an environment, trains three clocks and returns the first one."""

    def train(client):
        client.register({"w": np.zeros(2, np.float32)})
        first = client.clock
        for _ in range(3):
            client.push({"w": np.ones(2, np.float32)})
            client.tick()
        return first

    def start(resume, environ, dies_early=False):
        for name in REQUEUED | POD:
            monkeypatch.delenv(name, raising=False)
        for name, value in environ.items():
            monkeypatch.setenv(name, value)
        config, _ = resolve_resume_once(RunConfig(checkpoint_dir=str(tmp_path), resume=resume))
        if dies_early:
            return None
        with ps.LocalCluster(workers=1, seed=1, checkpoint_dir=str(tmp_path), resume=config.resume) as cluster:
            return cluster.run(train)[0]

    assert [start("auto", {}), start("auto", {})] == [0, 3]  # checkpoints of earlier jobs
    return start


@pytest.mark.parametrize(("first", "later"), [(SLURM, REQUEUED), (POD, POD)])
@pytest.mark.parametrize(("resume", "clock"), [("never", 0), ("1", 3)])
def test_restart_continues_from_its_own_checkpoint(start, first, later, resume, clock):
    assert [start(resume, first), start(resume, later), start(resume, later)] == [clock, clock + 3, clock + 6]


@pytest.mark.parametrize("has_started", [False, True])
def test_restart_before_the_first_checkpoint_ignores_older_ones(start, has_started):
    if has_started:
        start("never", SLURM, dies_early=True)
    assert [start("never", REQUEUED), start("never", REQUEUED)] == [0, 3]


@pytest.mark.parametrize(("first", "second"), [({}, {}), (SLURM, SLURM), (POD, {"PS_LAUNCH_ID": "uid-2"})])
def test_new_launch_starts_over(start, first, second):
    assert [start("never", first), start("never", second)] == [0, 0]
