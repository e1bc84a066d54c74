"""Unscale, clip and collect parameter gradients for a push."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.amp.grad_scaler import OptState

from ps.compression.factors import Factors
from ps.torch.nonfinite import is_finite
from ps.torch.numpy_bridge import ParameterMirror, gradient_array

Factorizer = Callable[[ParameterMirror], Factors | None]  # returns the factored gradient, or None to send it dense


class GradientCollector:
    """A collector for the trained parameters' gradients that applies the `scaler` and `clip_norm` options."""

    def __init__(
        self, trained: Mapping[str, ParameterMirror], clip_norm: float | None, scaler: torch.amp.GradScaler | None
    ) -> None:
        self._trained, self._clip_norm, self._scaler = trained, clip_norm, scaler

    def expose_overflow(self, optimizer: torch.optim.Optimizer, scaler: torch.amp.GradScaler | None) -> None:
        """Put Inf back into a gradient if the script's `unscale_` has found any, which clipping may have removed."""
        found = {} if scaler is None else scaler._per_optimizer_states[id(optimizer)]["found_inf_per_device"]
        if any(map(float, found.values())):
            grads = (mirror.parameter.grad for mirror in self._trained.values())
            next(grad for grad in grads if grad is not None).fill_(torch.inf)

    def prepare(self, optimizer: torch.optim.Optimizer, caller: torch.amp.GradScaler | None = None) -> bool:
        """Unscale and clip the gradients. Return False if they overflowed and the step must be skipped.

        Args:
            caller: The scaler whose `step` has called the optimizer's, if any.
        """
        if (scaler := caller or self._scaler) is not None and scaler.is_enabled():
            if caller is not None and scaler._per_optimizer_states[id(optimizer)]["stage"] is OptState.UNSCALED:
                scaler._check_inf_per_device(optimizer)  # a process group has since averaged the gradients
            else:
                scaler.unscale_(optimizer)
            if sum(float(found_inf) for found_inf in scaler._found_inf_per_device(optimizer).values()):
                return False
        if self._clip_norm is not None:
            torch.nn.utils.clip_grad_norm_([mirror.parameter for mirror in self._trained.values()], self._clip_norm)
        return True

    def nonfinite_names(self) -> str:
        """Return the comma-separated names of the parameters whose gradients contain NaN or Inf."""
        grads = {name: mirror.parameter.grad for name, mirror in self._trained.items()}
        return ", ".join(name for name, grad in grads.items() if grad is not None and not is_finite(grad))

    def collect(self, factorize: Factorizer) -> dict[str, Any]:
        """Return dense or factored gradients by name. Like `torch.optim`, skip parameters without a gradient."""
        with_grad = [mirror for mirror in self._trained.values() if mirror.parameter.grad is not None]
        return {mirror.name: factorize(mirror) or gradient_array(mirror) for mirror in with_grad}
