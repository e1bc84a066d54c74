"""The DDP baseline used by the experiments: backward pass timing and its first log entry."""

from __future__ import annotations

import importlib
import json
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn

EXPERIMENTS = Path(__file__).parents[2] / "experiments"
FORWARD_S, BACKWARD_S = 10.0, [7.0, 0.25, 0.5, 0.125]  # the first pass is slow, as caches are cold


@pytest.mark.filterwarnings("ignore:.*torch.jit:DeprecationWarning")  # raised by PyTorch's own hooks
def test_backward_timing_excludes_forward_and_leaves_model_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(EXPERIMENTS))
    ddp = importlib.import_module("ddp")
    now, passes = [0.0], iter(BACKWARD_S)

    class Timed(torch.autograd.Function):
        @staticmethod
        def forward(ctx: Any, x: torch.Tensor) -> torch.Tensor:
            now[0] += FORWARD_S
            return x.clone()

        @staticmethod
        def backward(ctx: Any, *grad: torch.Tensor) -> torch.Tensor:
            now[0] += next(passes)
            return grad[0]

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.inner = nn.Linear(3, 2)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            result: torch.Tensor = Timed.apply(self.inner(x))  # type: ignore[no-untyped-call]
            return result

    model = Model()
    before = [value.clone() for value in model.parameters()]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    result = ddp.time_backward(model, torch.ones(4, 3), torch.zeros(4, dtype=torch.int64))
    assert result == 0.25
    assert all(
        value.grad is None and torch.equal(value, old) for value, old in zip(model.parameters(), before, strict=True)
    )


class NoEvaluation:
    """A stub for the periodic evaluator, whose thread would outlive the test."""

    def __init__(self, every_s: float) -> None: ...
    def poll(self, now_s: float) -> None: ...
    def is_due(self, now_s: float) -> bool:
        return False


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")  # raised inside PyTorch
def test_first_log_entry_is_loss_of_first_step(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Elapsed time is measured from the first entry, so it must not be an evaluation, which is logged later."""
    monkeypatch.syspath_prepend(str(EXPERIMENTS))
    ddp = importlib.import_module("ddp")
    random = torch.Generator().manual_seed(1)
    x, y = torch.rand(ddp.VALIDATION + 64, 784, generator=random), torch.arange(ddp.VALIDATION + 64) % 10
    monkeypatch.setattr(ddp, "mnist", lambda folder: tuple(tensor.numpy() for tensor in (x, y, x[:5], y[:5])))
    monkeypatch.setattr(ddp, "BackgroundEvaluator", NoEvaluation)
    monkeypatch.setattr("os._exit", lambda code: dist.destroy_process_group())
    for name, value in {"RANK": "0", "WORLD_SIZE": "1", "PS_SEED": "3", "PS_RUN_LOG": str(tmp_path / "log")}.items():
        monkeypatch.setenv(name, value)
    init_single_rank = partial(dist.init_process_group, rank=0, world_size=1, init_method=f"file://{tmp_path}/store")
    monkeypatch.setattr(dist, "init_process_group", init_single_rank)
    monkeypatch.setattr(sys, "argv", ["ddp.py", "--hidden", "4", "--clocks", "2"])
    ddp.main()
    first = json.loads((tmp_path / "log").read_text().splitlines()[0])
    assert (first["rank"], first["clock"], first["name"]) == (0, 1, "loss")
    assert 1 < first["value"] < 5, "an untrained model has a loss near log(10)"
