"""A rollback holds: later jobs follow the newest job's ancestors, not the highest number."""

import random

import numpy as np

from ps.checkpoint.marker import Marker, find_abandoned, parse_marker
from ps.checkpoint.numbered_checkpoints import CheckpointSeries
from tests.unit.checkpoint.helpers import write_checkpoint

VALUES = {"w": np.zeros(1, np.float32)}


def run_job(store, parent, checkpoints=0):
    """Start a job from `parent`, and return its series after it has written some checkpoints."""
    series = CheckpointSeries(store)
    series.reserve_number(parent)
    for _ in range(checkpoints):
        write_checkpoint(series, VALUES)
    return series


def test_rollback_holds_until_it_is_undone(store):
    assert run_job(store, 0, checkpoints=3).numbers() == [2, 3, 4]
    for _ in range(2):  # the rollback, then a job that is also killed before its first checkpoint
        series = run_job(store, 2)
        manifest, warnings = series.newest()
        assert (manifest.number, warnings, series.abandoned()) == (2, [], {3, 4})
    [notice] = series.describe_abandoned(manifest, "--resume")
    assert "Skipping checkpoints 3, 4," in notice and "--resume 4" in notice
    assert run_job(store, 4).newest()[0].number == 4


def test_damaged_checkpoint_falls_back_to_its_ancestor(bucket):
    run_job(bucket, 0, checkpoints=3)
    series = run_job(bucket, 2, checkpoints=1)
    assert series.describe_abandoned(series.newest()[0], "--resume") == []
    bucket.delete(["00000006/shard-0.safetensors"])
    assert series.newest()[0].number == 2


def test_starting_over_abandons_everything(bucket):
    run_job(bucket, 0, checkpoints=1)
    assert run_job(bucket, 0).newest() == (None, [])


def test_abandoned_checkpoints_are_pruned_no_later_than_their_marker(bucket):
    run_job(bucket, 0, checkpoints=3)
    series = run_job(bucket, 2)
    for _ in range(3):
        write_checkpoint(series, VALUES)
        series.prune(keep=3, protected=2)
        assert series.abandoned() == {3, 4} & set(series.numbers())
    assert series.numbers() == [2, 6, 7, 8]


def test_abandoned_numbers_match_a_tree_of_ancestors():
    for seed in range(200):
        rng, markers, ancestors = random.Random(seed), {}, {0: set()}
        for number in range(1, 12):
            parent = rng.choice([None, rng.randrange(number)])
            markers[number] = Marker(parent=parent)
            ancestors[number] = {number} | ancestors[number - 1 if parent is None else parent]
        assert find_abandoned(markers, markers.get) == markers.keys() - ancestors[11], seed


def test_markers_of_earlier_releases_abandon_nothing():
    assert parse_marker(b"") == parse_marker(b"\xff[") == Marker()
    assert parse_marker(Marker(parent=0).serialize()).parent == 0
