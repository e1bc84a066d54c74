"""Observing the steps of whichever optimizers a script uses, through PyTorch's global hooks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakMethod, finalize

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

StepHandler = Callable[[torch.optim.Optimizer], None]


def watch_steps(method: StepHandler, before: bool = False) -> None:
    """Call a method after, or before, each step of any optimizer, for as long as its object lives."""
    weak_method = WeakMethod(method)

    def hook(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if (bound := weak_method()) is not None:
            bound(optimizer)

    handle = (register_optimizer_step_pre_hook if before else register_optimizer_step_post_hook)(hook)
    finalize(method.__self__, handle.remove).atexit = False  # type: ignore[attr-defined]


def parameter_ids(optimizer: torch.optim.Optimizer) -> set[int]:
    """Return the ids of an optimizer's parameters."""
    return {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
