"""Runs that are ended before their end: by Ctrl-C, or by a scheduler that ends everything at once."""

from __future__ import annotations

import os
import signal

import pytest
from safetensors.numpy import load_file

from tests.integration.processes.helpers import Stage, descendants, wait_ended
from tests.integration.processes.problems import total


@pytest.mark.parametrize("everybody", [False, True], ids=["ctrl-c", "a scheduler"])
def test_an_interrupted_run_saves_its_values(stage: Stage, everybody: bool) -> None:
    """Both workers have pushed clock 0; one then waits for us, the other for that one.

    Who ends all at once may end that one first: what the other has pushed of clock 1 then counts without it.
    """
    stage.gate("1")
    target = stage.folder / "model.safetensors"
    run = stage.psctl("sums.py", 100, "1:1:before", workers=2, servers=2, optimizer="add", save=target)
    stage.sign("held 1", run)
    number = signal.SIGTERM if everybody else signal.SIGINT
    processes = descendants(run.pid)
    for pid in [*(processes if everybody else ()), run.pid]:
        os.kill(pid, number)
    code, _, err = run.wait()
    assert code == 128 + number, err
    assert err.endswith(f"interrupted; parameters saved to {target}\n"), err
    right = [total({0: 1, 1: 1}), *([total({0: 2, 1: 1})] if everybody else [])]
    saved = load_file(target)
    assert saved.keys() == right[0].keys()
    for name, value in saved.items():
        assert value.tobytes() in [one[name].tobytes() for one in right], name
    assert wait_ended(processes, 5.0) == []
