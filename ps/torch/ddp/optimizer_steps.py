"""Observing the steps of whichever optimizers a script uses, through PyTorch's global hooks, and the skipped ones."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any
from weakref import WeakMethod

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

StepHandler = Callable[[torch.optim.Optimizer], None]


@cache
def _handlers(before: bool) -> list[WeakMethod[StepHandler]]:
    """Install a hook for good. The garbage collector could remove one while PyTorch iterates over them."""
    handlers: list[WeakMethod[StepHandler]] = []

    def hook(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        for weak_handler in tuple(handlers):
            if (handler := weak_handler()) is not None:
                handler(optimizer)

    (register_optimizer_step_pre_hook if before else register_optimizer_step_post_hook)(hook)
    return handlers


def watch_steps(method: StepHandler, before: bool = False) -> None:
    """Call a method after, or before, each step of any optimizer, for as long as its object lives."""
    handlers = _handlers(before)
    handlers.append(WeakMethod(method, handlers.remove))


def parameter_ids(optimizer: torch.optim.Optimizer) -> set[int]:
    """Return the ids of an optimizer's parameters."""
    return {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}


class OverflowWatcher:
    """A detector of steps that one model's optimizers never take, because the gradients were not finite."""

    def __init__(self, parameters: Iterable[torch.nn.Parameter]) -> None:
        self._parameters = list(parameters)
        self._scalers: list[torch.amp.GradScaler] | None = None  # searched for at the first overflow
        self._scaler_states: list[Any] | None = None  # as of an overflow in this step; `update` replaces them

    def after_backward(self) -> None:
        """Check the gradients."""
        if not self._has_nonfinite_gradient():
            self.reset()
            return
        if self._scalers is None:
            self._scalers = [item for item in gc.get_objects() if issubclass(type(item), torch.amp.GradScaler)]
        self._scaler_states = self._read_scalers()

    def reset(self) -> None:
        """Begin a new step."""
        self._scaler_states = None

    @property
    def has_skipped_step(self) -> bool:
        """Whether a loss scaler has moved on since an overflow, or the script has cleared the gradients."""
        if self._scaler_states is None:
            return False
        pairs = zip(self._scaler_states, self._read_scalers(), strict=True)
        return any(old is not new for old, new in pairs) or not self._has_nonfinite_gradient()

    def _read_scalers(self) -> list[Any]:
        return [getattr(scaler, "_per_optimizer_states", None) for scaler in self._scalers or ()]

    def _has_nonfinite_gradient(self) -> bool:
        grads = [parameter.grad for parameter in self._parameters if parameter.grad is not None]
        sums = [(grad._values() if grad.is_sparse else grad).detach().sum(dtype=torch.float32) for grad in grads]
        return bool(sums) and not torch.stack([total.to(sums[0].device) for total in sums]).isfinite().all()
