"""Stop rules continue from the reports that were saved with a checkpoint."""

import pytest

from ps.checkpoint.manifest import Manifest
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from ps.checkpoint.store import CheckpointStore
from ps.config import RunConfig
from ps.launch.job.stop_rule_history import open_history
from ps.launch.stop_rules import EarlyStopping, MetricReport, RunProgress, StopAfter


def launch(folder, rule, resume="never", warn=pytest.fail):
    return open_history(RunConfig(checkpoint_dir=str(folder), resume=resume), [rule], warn)


def checkpoint(folder, clocks):
    series = CheckpointSeries(CheckpointStore(str(folder)))
    number, empty = series.reserve_number(), {"config": {}, "parameters": (), "slices": (), "parts": ()}
    series.finish(Manifest(number=number, clock=min(clocks), clocks=dict(enumerate(clocks)), **empty))
    return {"number": number}


def losses(values):
    return [MetricReport(0.0, 0, clock, "loss", value) for clock, value in values.items()]


@pytest.mark.parametrize(("resume", "best", "count"), [("1", 2.0, 1), ("2", 2.0, 3), ("3", 2.0, 3)])
def test_patience_continues_as_of_the_checkpoint(tmp_path, resume, best, count):
    history = launch(tmp_path, EarlyStopping("loss", 9))
    history.merge(losses({5: 3.0, 10: 2.0, 15: 2.5, 20: 2.0}))
    checkpoint(tmp_path, [15])
    history.flush(second := checkpoint(tmp_path, [25]))
    history.merge(losses({25: 4.0, 30: 1.0}))  # the first is late, and the second is beyond the checkpoint
    history.flush(second)
    checkpoint(tmp_path, [27])  # the launcher died before it saw this one

    rule = EarlyStopping("loss", 9)
    repeated = losses({15: 2.5})
    rule.reason(RunProgress(0.0, [], []), launch(tmp_path, rule, resume).merge(repeated))
    assert (-rule.best, rule.reports_since_best) == (best, count)


def test_epochs_are_restored_up_to_each_workers_own_clock(tmp_path):
    rule = StopAfter(5, "epochs")
    history = launch(tmp_path, rule)
    history.merge([MetricReport(0.0, rank, 10 * epoch, "epoch", epoch) for epoch in (1, 2, 3) for rank in (0, 1)])
    history.flush(checkpoint(tmp_path, [12, 25]))
    assert [(report.rank, report.value) for report in launch(tmp_path, rule, "1").merge([])] == [(0, 1), (1, 2)]


def test_damaged_file_is_ignored_with_a_warning(tmp_path):
    checkpoint(tmp_path, [5])
    (tmp_path / "00000001" / "stop-rules.json").write_text("{")
    warnings = []
    assert launch(tmp_path, EarlyStopping("loss", 2), "1", warnings.append).merge([]) == []
    assert "damaged stop-rules.json of checkpoint 1" in warnings[0]
