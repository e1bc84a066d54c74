"""Small-scale smoke tests for the scripts in experiments/ that no other test covers."""

from __future__ import annotations

import importlib
import re
import sys
from pathlib import Path

import numpy as np
import pytest

import ps
from experiments import local_steps

PARAMETER_BYTES = 4 * (5 * 16 + 128 * 128 + 128 + 128 * 5 + 5)  # model size for a five-character vocabulary


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Create a dataset of 3000 characters from a five-character vocabulary."""
    characters = np.random.default_rng(1).choice(list("abcd\n"), 3000)
    (tmp_path / "tinyshakespeare").mkdir()
    (tmp_path / "tinyshakespeare" / "input.txt").write_text("".join(characters))
    return tmp_path


def test_local_steps_divide_traffic_by_sync_interval(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    smallest = ["--steps", "20", "--seeds", "1", "--rates", "0.01", "--processes", "1"]
    local_steps.main(["--data", str(folder), *smallest])
    rows = re.findall(
        r"^\| (\S[^|]*?) \|.*\| ([\d,]+) \(1/\S+\) \| ([\d,]+) \|$", capsys.readouterr().out, re.MULTILINE
    )
    iid = {name: int(pushed.replace(",", "")) for name, pushed, _ in rows[:6]}
    full_push = 4 * PARAMETER_BYTES  # one push by each of four workers
    assert list(iid.values()) == [20 * full_push, 20 * full_push, 2 * full_push, full_push, full_push, full_push]
    streamed = [int(pushed.replace(",", "")) for name, pushed, _ in rows if "fragment" in name]
    assert streamed == [full_push] * 4, "every fragment must be pushed exactly once"
    seconds = [int(virtual) for name, _, virtual in rows if name == "delayed"]
    assert seconds == [10, 20, 10, 20], "for each momentum, the equal-steps run takes half as long"


def test_gradients_match_finite_differences(folder: Path) -> None:
    text = local_steps.CharTask.load(folder)
    text.train, positions = text.test, np.arange(len(text.test) - local_steps.CONTEXT)
    values = {name: value.astype(np.float64) for name, value in text.initial(1).items()}
    grads = text.gradients(values, positions)
    for name, value in values.items():
        flat, step = value.reshape(-1), 1e-5
        for index in (0, flat.size // 2, flat.size - 1):
            original = flat[index]
            losses = []
            for perturbed in (original + step, original - step):
                flat[index] = perturbed
                losses.append(text.loss(values))
            flat[index] = original
            assert (losses[0] - losses[1]) / (2 * step) == pytest.approx(grads[name].reshape(-1)[index], abs=1e-7), name


def test_mnist_loads_data_before_connecting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(Path(local_steps.__file__).parent))
    script, order = importlib.import_module("mnist"), []

    def connect() -> None:
        order.append("joins")
        raise ps.StoppedError("enough")

    monkeypatch.setattr(script, "mnist", lambda folder: order.append("reads"))
    monkeypatch.setattr(ps, "connect", connect)
    monkeypatch.setattr(sys, "argv", ["mnist.py"])
    with pytest.raises(ps.StoppedError):
        script.main()
    assert order == ["reads", "joins"]
