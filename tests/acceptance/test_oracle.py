"""The oracle notices each kind of damage, and the matrix covers what it claims to."""

from __future__ import annotations

import itertools
from dataclasses import replace

import numpy as np
import pytest

from tests.acceptance import oracle
from tests.acceptance.job import DISTURBANCES, MODELS
from tests.acceptance.journal import Batch
from tests.acceptance.matrix import all_cells
from tests.acceptance.scripts import SCRIPTS


@pytest.fixture
def outcome():
    """Two clocks of plain SGD on examples 0 and 1. Ticket 1 was rolled back and computed again as ticket 2."""
    first, second = Batch([0], 0, 0, None, {"lr0": 0.5}), Batch([1], 0, 1, None, {"lr0": 0.25})
    saved = {"probe": np.array([[0.5, 0, 0.25]] * 2), "w": np.zeros(2), "steps": np.array(2)}
    return oracle.Outcome(saved, {0: first, 1: replace(second, settings={"lr0": 9.0}), 2: second}, loss=0.1)


@pytest.mark.parametrize(("ticket", "value", "expected"), [(0, 0.5, [1, 1]), (0, 0, [0, 1]), (1, 1e-30, [1, 2])])
def test_counts_show_batches_lost_or_repeated_in_one_slice(outcome, ticket, value, expected):
    outcome.probe[1, ticket] = value
    assert outcome.counts(2).tolist() == [[1, 1], expected]
    assert any(oracle.check_counts(outcome.counts(2), epochs=1)) == (expected != [1, 1])


def test_schedule_covers_only_batches_in_the_model(outcome):
    assert not any(oracle.check_schedule(replace(outcome, journal={**outcome.journal, 1: None}), outcome))
    restarted = replace(outcome, journal={**outcome.journal, 2: outcome.journal[1]})
    assert any(oracle.check_schedule(restarted, outcome))


def test_rate_that_the_servers_did_not_apply_is_noticed(outcome):
    assert not any(oracle.check_applied_rates(outcome))
    outcome.probe[0, 2] = 0.5
    assert any(oracle.check_applied_rates(outcome))


def test_missing_stale_and_slightly_different_entries_are_noticed(outcome):
    saved = outcome.saved
    assert not any(oracle.check_whole_model(saved, [saved])) and not any(oracle.check_bitwise("", saved, saved))
    assert any(oracle.check_whole_model(saved, []))
    assert any(oracle.check_whole_model(saved, [{**saved, "running_mean": np.zeros(2)}]))
    assert any(oracle.check_whole_model(saved, [{**saved, "steps": np.array(3)}]))
    assert any(oracle.check_bitwise("", saved, {**saved, "w": -np.zeros(2)}))


@pytest.mark.parametrize("field", ["trained", "skipped", "repeated", "remaining"])
def test_wrong_summary_is_noticed(outcome, field):
    summary = {"trained": 2, "skipped": 0, "repeated": 0, "remaining": 0}
    assert not any(oracle.check_summary([summary], outcome.counts(2), epochs=1))
    assert any(oracle.check_summary([{**summary, field: 1}], outcome.counts(2), epochs=1))


@pytest.mark.parametrize(("loss", "is_wrong"), [(0.15, False), (0.45, False), (0.55, True), (np.nan, True)])
def test_loss_is_bounded_by_the_spread_over_seeds(loss, is_wrong):
    assert any(oracle.check_loss(loss, 1.0, [0.1, 0.3, 0.2].__getitem__, seeds=3)) == is_wrong


def test_sequences_cover_all_pairs_of_factors():
    rows = [(cell.script, cell.model, *cell.disturbances) for cell in all_cells() if len(cell.disturbances) == 2]
    interrupting = set(DISTURBANCES) - {"rerun"}  # a finished job cannot be interrupted
    for index, values in enumerate((SCRIPTS, MODELS)):
        assert {(row[index], row[2]) for row in rows} >= set(itertools.product(values, interrupting))
        assert {(row[index], row[3]) for row in rows} == set(itertools.product(values, DISTURBANCES))
    assert {row[2:] for row in rows} >= set(itertools.product(interrupting, DISTURBANCES))
