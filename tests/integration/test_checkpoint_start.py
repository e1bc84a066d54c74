"""How a job starts on its checkpoint store: the notices, its lineage and the check of every host."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import ps
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.errors import ConfigError
from tests.fake_s3 import s3_environment, serve_s3
from tests.integration.controller.test_reconnect import RestartableJob
from tests.unit.checkpoint.helpers import write_checkpoint

CHECKOUT = Path(__file__).resolve().parents[2]


def train(folder, until, **options):
    """Run a simulated job and return the clock at which it began."""

    def script(client):
        client.register({"w": np.zeros(1, np.float32)})
        began = client.clock
        while client.clock < until:
            client.push_pull({"w": np.ones(1, np.float32)})
            client.spend(0.2)
        return began

    with ps.LocalCluster(seed=1, checkpoint_dir=str(folder), checkpoint_every="5clocks", **options) as cluster:
        return cluster.run(script)[0]


def start_and_vanish(folder, resume):
    """Start a job that never gets to write a checkpoint."""
    ps.LocalCluster(seed=1, checkpoint_dir=str(folder), resume=resume).close()


def test_rollback_holds_after_a_preemption(tmp_path, capsys):
    assert train(tmp_path, 12) == 0 and f"No checkpoint to resume in {tmp_path}." in capsys.readouterr().err
    start_and_vanish(tmp_path, "1")
    assert train(tmp_path, 0) == 5 and "which a later job abandoned" in capsys.readouterr().err
    start_and_vanish(tmp_path, "never")
    with pytest.raises(ConfigError, match=r"No usable checkpoint .*abandoned"):
        train(tmp_path, 0, resume="must")


def test_recovered_controller_keeps_its_jobs_checkpoints(tmp_path):
    job = RestartableJob(tmp_path, checkpoint_dir=str(tmp_path / "kept"), resume="never")
    try:
        series = CheckpointSeries(CheckpointStore(str(tmp_path / "kept")))
        written = write_checkpoint(series, {"w": np.zeros(1, np.float32)})
        job.restart()
        assert series.newest() == (written, []) and series.last_reserved_by(job.server.job) > written.number
    finally:
        job.close()


def test_job_fails_before_training_if_a_host_sees_another_store(tmp_path):
    (tmp_path / "train.py").write_text("import ps\nwith ps.connect():\n    open('connected', 'w').close()\n")
    flags = ["--on", "ssh", "--hosts", "h1", "--checkpoint-dir", "s3://runs/a", "--env", "AWS_ACCESS_KEY_ID"]
    with serve_s3() as s3, serve_s3() as other:
        host = f"AWS_ACCESS_KEY_ID=rejected AWS_ENDPOINT_URL=http://127.0.0.1:{other.server_port}"
        (tmp_path / "ssh").write_text(f'#!/bin/sh\nfor last; do :; done\n{host} exec sh -c "$last"\n')
        (tmp_path / "ssh").chmod(0o755)
        env = s3_environment(s3.server_port) | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHONPATH": str(CHECKOUT)}
        command = [sys.executable, "-m", "ps.cli.main", "run", *flags, "train.py"]
        result = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=100)
    assert result.returncode and "s3://runs/a is not shared" in result.stderr, result.stderr
    assert not (tmp_path / "connected").exists()
