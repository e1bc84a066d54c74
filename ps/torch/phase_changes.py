"""Changes that a script makes to an optimizer in mid-run, which a process that continues the job may not repeat.

`if epoch == 2: unfreeze()` does not run in a process that starts in epoch 3. `if client.clock >= 800` at the top of
an epoch runs too early in a process that passes through the epoch that ends at that clock.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from ps.errors import ConfigError
from ps.torch.checkpoint_state import NameOf


class FrozenParameters:
    """The `requires_grad` flags that the script has changed since it gave the parameters to the optimizer."""

    def __init__(self, name_of: NameOf) -> None:
        self._name_of = name_of
        self._configured: dict[torch.nn.Parameter, bool] = {}

    def add(self, optimizer: torch.optim.Optimizer) -> None:
        """Note the flags of the optimizer's new parameters."""
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                self._configured.setdefault(parameter, parameter.requires_grad)

    def state(self) -> dict[str, bool]:
        """Return the changed flags by parameter name."""
        return {self._name_of(p): p.requires_grad for p, flag in self._configured.items() if p.requires_grad != flag}

    def restore(self, changed: Mapping[str, bool]) -> None:
        """Repeat the changes that `state` returned."""
        for parameter in self._configured if changed else ():
            parameter.requires_grad_(changed.get(self._name_of(parameter), parameter.requires_grad))


def check_added_groups(names: list[str], schedule: Mapping[str, Any], clock: int) -> None:
    """Raise ConfigError if the script has not repeated an `add_param_group` call that it made during training.

    Args:
        names: The first parameter of each current group.
        schedule: The saved names, and the learning rates of the job's first step.
    """
    saved, first = schedule["names"], schedule.get("first")
    if first is not None and len(first) <= len(names) < len(saved) and names == saved[: len(names)]:
        raise ConfigError(
            f"The job continues at clock {clock}, but the script has not added the parameter group of "
            f"{saved[len(names)]!r} again. Write `if epoch >= N and not added` instead of `if epoch == N`. To drop the "
            "group on purpose, call client.end_setup() first."
        )


def early_phase_error(change: str, epoch: int | None, clock: int) -> ConfigError:
    """Return the error for a change that the script has made by the clock, in an epoch that began before that clock."""
    return ConfigError(
        f"The job continues in epoch {epoch} at clock {clock}, but the script has read client.clock and {change} that "
        "the checkpoint does not have. Between epochs, test the epoch instead of the clock: `if epoch >= N`. To make "
        "the change on purpose, call client.end_setup() first."
    )
