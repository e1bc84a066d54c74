"""An interrupted job ends with the same model as an uninterrupted one. `report` prints the same cells as a table."""

from __future__ import annotations

import pytest

from tests.acceptance.matrix import Cell, all_cells, judge, sample_cells

REGRESSIONS = [
    Cell("gan", "ssp", ("add", "resume")),  # the cut follows the first of a joiner's two clocks per batch
    Cell("plateau_registered", "async", ("outage", "restart")),  # the only peer has not seen the latest decay
    Cell("overlap", "async", ("add", "outage")),  # the rejoin happens while a capture waits for a pull
    Cell("add_param_group", "bsp", ("outage", "resume")),  # a worker that sends no rates unfreezes a group
]
SAMPLE = {*sample_cells(seed=0), *REGRESSIONS}
CELLS = [
    pytest.param(cell, marks=() if cell in SAMPLE else pytest.mark.acceptance)
    for cell in dict.fromkeys(all_cells() + REGRESSIONS)
]


@pytest.mark.parametrize("cell", CELLS, ids=str)
def test_job_matches_undisturbed_run(cell):
    verdict = judge(cell)
    assert verdict.is_acceptable, f"{verdict.kind}: {verdict.details}"
