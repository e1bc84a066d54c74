"""An interrupted job ends with the same model as an uninterrupted one. `report` prints the same cells as a table."""

from __future__ import annotations

import pytest

from tests.acceptance.matrix import all_cells, judge, sample_cells

SAMPLE = set(sample_cells(seed=0))
CELLS = [pytest.param(cell, marks=() if cell in SAMPLE else pytest.mark.acceptance) for cell in all_cells()]


@pytest.mark.parametrize("cell", CELLS, ids=str)
def test_job_matches_undisturbed_run(cell):
    verdict = judge(cell)
    assert verdict.is_acceptable, f"{verdict.kind}: {verdict.details}"
