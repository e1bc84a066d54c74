"""Keeping NaN and Inf out of what a PyTorch worker holds itself: its optimizer state and normalization statistics."""

from __future__ import annotations

import math

import torch
from torch.nn.modules.batchnorm import _NormBase


def is_finite(tensor: torch.Tensor) -> bool:
    """Return whether a dense or sparse tensor is free of NaN and Inf."""
    values = tensor.detach().coalesce().values() if tensor.is_sparse else tensor.detach()
    return math.isfinite(values.sum()) or bool(values.isfinite().all())  # the sum is faster, but it can overflow


@torch.no_grad()
def reset_nonfinite_moments(optimizer: torch.optim.Optimizer) -> None:
    """Zero all moments of each element that has a non-finite one, after a step that overflowed."""
    for parameter, state in optimizer.state.items():
        moments = [
            value
            for value in state.values()
            if isinstance(value, torch.Tensor) and value.shape == parameter.shape and not value.is_sparse
        ]
        for mask in [~moment.isfinite() for moment in moments]:
            for moment in moments:
                moment.masked_fill_(mask.to(moment.device), 0)


class RunningStatsGuard:
    """A copy of the last finite running statistics of a model's normalization layers.

    The forward pass updates them, so skipping the step alone would leave a bad batch's NaN in the model for good.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        self._layers = [module for module in model.modules() if isinstance(module, _NormBase)]
        self._last_finite: dict[torch.device, torch.Tensor] = {}
        self.save_or_restore()

    def save_or_restore(self) -> None:
        """Copy the statistics if they are finite, and otherwise put the last copy back. Call it once per step."""
        by_device: dict[torch.device, list[torch.Tensor]] = {}
        for layer in self._layers:
            mean, variance = layer.running_mean, layer.running_var
            if mean is not None and variance is not None:
                by_device.setdefault(mean.device, []).extend((mean, variance))
        for device, stats in by_device.items():
            if is_finite(flat := torch.cat(stats)):
                self._last_finite[device] = flat
            elif (saved := self._last_finite.get(device)) is not None and saved.shape == flat.shape:
                for stat, values in zip(stats, saved.split([len(stat) for stat in stats]), strict=True):
                    stat.data.copy_(values)
