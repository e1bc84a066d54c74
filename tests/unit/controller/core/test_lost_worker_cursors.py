"""Tests for the estimate of how far a lost worker got in its data."""

import pytest

from ps.controller.core.data_progress import _extrapolate_cursors

KEY = 7


@pytest.mark.parametrize(("touched", "opened_at", "cursor"), [(60, 0, 60), (110, 110, 59), (111, 110, 60)])
def test_clocks_in_which_a_rank_had_no_process_consume_no_batches(touched, opened_at, cursor):
    history = [(58, KEY, 58), (59, KEY, 59)]
    assert _extrapolate_cursors(history, touched, opened_at) == {KEY: cursor}
