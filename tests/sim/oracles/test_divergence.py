"""Skipped steps, the failure of a diverged job, and the checkpoints that it leaves."""

from functools import partial
from pathlib import Path

import numpy as np
import pytest

import ps
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore

LOCAL = "local:every=4,local_lr=0.1"
MODELS = ["bsp", "ssp:staleness=1", "async", "quorum:n=1", LOCAL]


def train(client, clocks, bad=(), idle=()):
    """Push NaN at the clocks in `bad` and nothing at those in `idle`. Return the first clock and the skipped steps."""
    client.register({"w": np.zeros(3, np.float32)})
    first = client.clock
    while client.clock < clocks:
        client.pull()
        client.spend(0.3)
        if client.clock not in idle:
            client.push({"w": np.full(3, np.nan if client.clock in bad else 1.0)})
        client.tick()
    return first, client.metrics.snapshot().total("skipped_steps")


def run(script, **options):
    with ps.LocalCluster(seed=1, **options) as cluster:
        return cluster.run(script)


def saved_clocks(folder: Path):
    series = CheckpointSeries(CheckpointStore(str(folder)))
    return [series.open(number).clock for number in series.numbers()]


@pytest.mark.parametrize("model", MODELS)
def test_job_fails_at_the_limit_and_not_before(model):
    options = {"workers": 2, "consistency": model, "max_skipped_steps": 5}
    bad = {2, 3, 4, 5, 7, 8, 9, 10}
    assert run(partial(train, clocks=12, bad=bad), **options) == [(0, 8)] * 2
    with pytest.raises(ps.DivergenceError, match=r"skipped 5 steps in a row \(NaN or Inf in w\).*lower learning rate"):
        run(partial(train, clocks=13, bad=bad | {11}), **options)


def test_idle_clocks_neither_count_nor_reset_the_count():
    assert run(partial(train, clocks=9, bad={0, 1}, idle=range(2, 8)), max_skipped_steps=3) == [(0, 2)]
    with pytest.raises(ps.DivergenceError):
        run(partial(train, clocks=10, bad={0, 1, 8}, idle=range(2, 8)), max_skipped_steps=3)


@pytest.mark.parametrize(("second", "skipped"), [("a", 0), ("b", 1)])
def test_dropped_push_counts_unless_it_is_replaced(second, skipped):
    def retry(client):
        client.register({"a": np.zeros(1), "b": np.zeros(1)})
        client.push({"a": np.full(1, np.inf)})
        client.push_pull({second: np.ones(1)})
        return client.metrics.snapshot().total("skipped_steps")

    assert run(retry) == [skipped]


def test_run_that_ends_with_skipped_steps_warns_or_fails(caplog):
    run(partial(train, clocks=12, bad=range(3, 12)))
    assert "Training ended with 9 skipped steps in a row" in caplog.text
    with pytest.raises(ps.DivergenceError, match=r"10 steps in a row .* until training ended"):
        run(partial(train, clocks=12, bad=range(2, 12)))


def test_limit_zero_only_warns_and_warnings_thin_out(caplog):
    assert run(partial(train, clocks=120, bad=range(120)), max_skipped_steps=0) == [(0, 120)]
    assert [record.args[2] for record in caplog.records if "dropped" in record.message] == [0, 1, 3, 7, 15, 31, 63]


def test_nonfinite_local_step_falls_back_to_the_last_values():
    def step(client):
        client.register({"w": np.zeros(1)})
        assert client.step_to({"w": np.ones(1)})
        client.tick()
        assert not client.step_to({"w": np.full(1, np.nan)})
        client.tick()
        return client.pull()["w"].tolist()

    assert run(step, consistency="local:every=4") == [[1.0]]


@pytest.mark.parametrize("model", ["bsp", "async", LOCAL])
def test_diverged_job_keeps_names_and_resumes_the_last_healthy_checkpoint(model, tmp_path, capsys):
    options = {"consistency": model, "checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks"}
    with pytest.raises(ps.DivergenceError) as caught:
        run(partial(train, clocks=60, bad=range(20, 60)), **options, max_skipped_steps=30)
    clocks, series = saved_clocks(tmp_path), CheckpointSeries(CheckpointStore(str(tmp_path)))
    assert [clock < 20 for clock in clocks] == [True, True, False, False, False] and clocks[1] >= 16
    number = series.numbers()[1]
    assert f"checkpoint is {number} (clock {clocks[1]})" in str(caught.value)
    assert f"--resume {number}." in str(caught.value) and series.unfinished() == []
    assert run(partial(train, clocks=40), **options) == [(clocks[1], 0)]
    assert "at which training had diverged" in capsys.readouterr().err
    assert run(partial(train, clocks=40), **options)[0][0] >= 36, "the new checkpoints are not marked"


def test_auto_resume_refuses_if_every_checkpoint_has_diverged(tmp_path):
    options = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks", "max_skipped_steps": 10}
    with pytest.raises(ps.DivergenceError, match=r"No checkpoint in .* is healthy"):
        run(partial(train, clocks=20, bad=range(20)), **options)
    with pytest.raises(ps.ConfigError, match=r"No usable checkpoint .* diverged"):
        run(partial(train, clocks=20), **options)


def test_count_continues_after_resume(tmp_path):
    options = {"checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks", "max_skipped_steps": 6}
    run(partial(train, clocks=9, bad=range(5, 9)), **options)
    with pytest.raises(ps.DivergenceError, match=r"6 steps in a row.*\(clock 4\)"):
        run(partial(train, clocks=12, bad=range(5, 11)), **options)


@pytest.mark.usefixtures("killed_at_end")
def test_checkpoint_with_infinite_moments_is_not_healthy(tmp_path, capsys):
    """The square of the gradient overflows in Adam's second moment. The frozen mask's -Inf does not count."""

    def spike(client):
        client.register({"w": np.zeros(3, np.float32), "mask": np.full(2, -np.inf)}, {"mask": ps.Options(frozen=True)})
        while client.clock < 30:
            client.spend(0.3)
            client.push_pull({"w": np.full(3, 1e30 if client.clock == 9 else 1.0)})

    options = {"optimizer": "adam:lr=0.1", "checkpoint_dir": str(tmp_path), "checkpoint_every": "4clocks"}
    with np.errstate(over="ignore"):
        run(spike, **options, checkpoint_keep=1)
        assert saved_clocks(tmp_path) == [8, 28]
        run(spike, **options)
    assert "has NaN or Inf in its values or moments" in capsys.readouterr().err


@pytest.mark.parametrize(("keep", "clocks"), [(1, [20, 24]), (2, [20, 24]), (5, [8, 12, 16, 20, 24])])
@pytest.mark.usefixtures("killed_at_end")
def test_checkpoint_keep(keep, clocks, tmp_path):
    run(partial(train, clocks=26), checkpoint_dir=str(tmp_path), checkpoint_every="4clocks", checkpoint_keep=keep)
    assert saved_clocks(tmp_path) == clocks
