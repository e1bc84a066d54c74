"""Run the JAX examples with the commands in their docstrings."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.pytorch.test_example import psctl_run


@pytest.mark.parametrize(
    "flags",
    [
        pytest.param([], id="bsp"),
        pytest.param(["--consistency", "local:every=4", "--optimizer", "sgd:lr=1"], id="local", marks=pytest.mark.soak),
    ],
)
def test_two_workers_learn_digits(flags: list[str], tmp_path: Path) -> None:
    output = psctl_run(flags, "digits_jax.py", ["--epochs", "12"], tmp_path)
    match = re.search(r"test accuracy ([\d.]+) % after (\d+) clocks", output)
    assert match is not None and float(match[1]) > 90, output


def test_two_workers_learn_ratings_in_tables(data_dir: Path, tmp_path: Path) -> None:
    output = psctl_run([], "movies_jax.py", ["--epochs", "1", "--data", str(data_dir)], tmp_path)
    match = re.search(r"test RMSE ([\d.]+) after 80 clocks", output)
    assert match is not None and float(match[1]) < 1, output
