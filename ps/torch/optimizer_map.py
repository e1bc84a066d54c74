"""Which server optimizer does what a torch optimizer would.

A server steps once per clock with the mean of all workers' gradients, as torch would with the gradient of the whole
batch. What has no twin is refused, with the list.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from ps.errors import ConfigError
from ps.optim import optimizer as server_optimizer

Group = Mapping[str, Any]


def _sgd(group: Group) -> str:
    _same("SGD", group, dampening=0)
    if not group["momentum"]:
        return "sgd:"
    return f"{'nesterov' if group['nesterov'] else 'momentum'}:decay={group['momentum']!r},"


def _adam(name: str, group: Group) -> str:
    _same(name, group, amsgrad=False)
    beta1, beta2 = (float(beta) for beta in group["betas"])
    is_decoupled = group.get("decoupled_weight_decay", name == "AdamW")  # older releases do not have it
    return f"{'adamw' if is_decoupled else 'adam'}:beta1={beta1!r},beta2={beta2!r},eps={float(group['eps'])!r},"


def _adagrad(group: Group) -> str:
    _same("Adagrad", group, lr_decay=0, initial_accumulator_value=0)
    return f"adagrad:eps={float(group['eps'])!r},"


def _rmsprop(group: Group) -> str:
    _same("RMSprop", group, momentum=0, centered=False)
    return f"rmsprop:decay={float(group['alpha'])!r},eps={float(group['eps'])!r},"


TWINS: dict[type[torch.optim.Optimizer], Callable[[Group], str]] = {
    torch.optim.SGD: _sgd,
    torch.optim.Adam: lambda group: _adam("Adam", group),
    torch.optim.AdamW: lambda group: _adam("AdamW", group),
    torch.optim.Adagrad: _adagrad,
    torch.optim.RMSprop: _rmsprop,
}


def twins_of(optimizer: torch.optim.Optimizer) -> list[str]:
    """The server optimizer of each group, as `--optimizer` spells it, without its rate: `adam:beta1=0.9,...,`.

    Raises: ConfigError when there is none.
    """
    spell = TWINS.get(type(optimizer))
    if spell is None:
        raise ConfigError(
            f"optimizer: expected one of torch.optim.{', '.join(kind.__name__ for kind in TWINS)}, which servers can "
            f"take over, got {type(optimizer).__name__}; under --consistency local any torch optimizer steps"
        )
    return [_decaying(type(optimizer).__name__, spell(group), group) for group in optimizer.param_groups]


def has_moments(optimizer: torch.optim.Optimizer) -> bool:
    """Servers keep more than the values for it. Raises: ConfigError as `twins_of`."""
    return any(server_optimizer(f"{twin}lr=1").state for twin in twins_of(optimizer))


def _decaying(name: str, twin: str, group: Group) -> str:
    """The twin with its group's weight decay; adamw has one where nothing is said."""
    _same(name, group, maximize=False)
    decay = float(group.get("weight_decay", 0.0))
    return f"{twin}weight_decay={decay!r}," if decay or twin.startswith("adamw:") else twin


def rate_of(group: Group) -> float:
    """A group's learning rate; schedulers may make it a tensor."""
    return float(group["lr"])


def _same(name: str, group: Group, **expected: Any) -> None:
    for option, value in expected.items():
        if group.get(option, value) != value:
            raise ConfigError(
                f"optimizer: {name}: {option}: expected {value}, got {group[option]}: servers have no twin"
            )
