"""Track an optimizer's parameter groups, so that only changed settings are sent to the servers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import torch

from ps.torch.optimizer_map import group_lr, server_specs


class OptimizerSettings(NamedTuple):
    """The optimizer settings for one parameter, in the form that `client.step_by` accepts."""

    optimizer: str  # a spec string with lr=1
    lr: float
    owner: int = 0  # number of earlier optimizers that held the parameter


class ParamGroupTracker:
    """A tracker of parameter group options, which a scheduler or the script may change at any time."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._groups: list[dict[str, int]] = []  # per group: name -> number of earlier optimizers that held it

    def __len__(self) -> int:
        """Return the number of tracked parameter groups."""
        return len(self._groups)

    def add(self, groups: Iterable[Mapping[str, int]]) -> None:
        """Track more groups. Each maps parameter names to the number of earlier optimizers that held them."""
        self._groups += map(dict, groups)

    def initial_settings(self) -> OptimizerSettings:
        """Return the settings for the run's default optimizer: group 0's options with the largest learning rate.

        `initial_lr` is considered too, because a warm-up schedule may have set the current rate to 0.
        """
        groups = self._optimizer.param_groups
        rates = [max(group_lr(group), float(group.get("initial_lr", 0.0))) for group in groups]
        return OptimizerSettings(f"{server_specs(self._optimizer)[0]}lr=1", max(rates) or 1.0)

    def take_changes(self, last_sent: dict[str, OptimizerSettings]) -> Iterator[tuple[OptimizerSettings, list[str]]]:
        """Yield the settings that have changed, each with the names of the parameters that it applies to.

        Args:
            last_sent: The settings last sent for each parameter by any optimizer. Updated in place.

        Raises:
            ConfigError: An option has no server-side equivalent.
        """
        changes: dict[OptimizerSettings, list[str]] = {}
        groups = zip(self._optimizer.param_groups, server_specs(self._optimizer), self._groups, strict=True)
        for group, spec, names in groups:
            for name, owner in names.items():
                settings = OptimizerSettings(f"{spec}lr=1", group_lr(group), owner)
                if last_sent.get(name) != settings:
                    last_sent[name] = settings
                    changes.setdefault(settings, []).append(name)
        yield from changes.items()
