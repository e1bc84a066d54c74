"""Map PyTorch optimizers to equivalent server optimizers.

A server steps once per clock with the mean of all workers' gradients, as PyTorch would with the gradient of the global
batch. Optimizers and options without an equivalent are rejected.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from ps.errors import ConfigError
from ps.optim import optimizer as server_optimizer

ParamGroup = Mapping[str, Any]


def _sgd(group: ParamGroup) -> str:
    _require_defaults("SGD", group, dampening=0)
    if not group["momentum"]:
        return "sgd:"
    return f"{'nesterov' if group['nesterov'] else 'momentum'}:decay={group['momentum']!r},"


def _adam(name: str, group: ParamGroup) -> str:
    _require_defaults(name, group, amsgrad=False)
    beta1, beta2 = (float(beta) for beta in group["betas"])
    is_decoupled = group.get("decoupled_weight_decay", name == "AdamW")  # absent in older PyTorch releases
    return f"{'adamw' if is_decoupled else 'adam'}:beta1={beta1!r},beta2={beta2!r},eps={float(group['eps'])!r},"


def _adagrad(group: ParamGroup) -> str:
    _require_defaults("Adagrad", group, lr_decay=0, initial_accumulator_value=0)
    return f"adagrad:eps={float(group['eps'])!r},"


def _rmsprop(group: ParamGroup) -> str:
    _require_defaults("RMSprop", group, momentum=0, centered=False)
    return f"rmsprop:decay={float(group['alpha'])!r},eps={float(group['eps'])!r},"


SERVER_EQUIVALENTS: dict[type[torch.optim.Optimizer], Callable[[ParamGroup], str]] = {
    torch.optim.SGD: _sgd,
    torch.optim.Adam: lambda group: _adam("Adam", group),
    torch.optim.AdamW: lambda group: _adam("AdamW", group),
    torch.optim.Adagrad: _adagrad,
    torch.optim.RMSprop: _rmsprop,
}


def server_specs(optimizer: torch.optim.Optimizer) -> list[str]:
    """Return a server optimizer spec for each parameter group, ready for `lr=` to be appended.

    An example is `adam:beta1=0.9,beta2=0.999,eps=1e-08,`.

    Raises:
        ConfigError: The optimizer or one of its options has no server-side equivalent.
    """
    make_spec = SERVER_EQUIVALENTS.get(type(optimizer))
    if make_spec is None:
        raise ConfigError(
            f"optimizer: expected one of torch.optim.{', '.join(kind.__name__ for kind in SERVER_EQUIVALENTS)}, got "
            f"{type(optimizer).__name__}. Servers cannot run it. Any optimizer works with psctl torchrun or "
            "ps.torch.DistributedDataParallel, and under --consistency local."
        )
    return [_with_weight_decay(type(optimizer).__name__, make_spec(group), group) for group in optimizer.param_groups]


def has_moments(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the equivalent server optimizer has state, such as momentum buffers."""
    return any(server_optimizer(f"{spec}lr=1").state for spec in server_specs(optimizer))


def _with_weight_decay(name: str, spec: str, group: ParamGroup) -> str:
    """Append the group's weight decay to a spec. For adamw, do so even for zero, because its default is nonzero."""
    _require_defaults(name, group, maximize=False)
    decay = float(group.get("weight_decay", 0.0))
    return f"{spec}weight_decay={decay!r}," if decay or spec.startswith("adamw:") else spec


def group_lr(group: ParamGroup) -> float:
    """Return a parameter group's learning rate as a float, even if a scheduler stored a tensor."""
    return float(group["lr"])


def _require_defaults(name: str, group: ParamGroup, **expected: Any) -> None:
    for option, value in expected.items():
        if group.get(option, value) != value:
            raise ConfigError(
                f"optimizer: {name}: {option}: expected {value}, got {group[option]}. Servers do not support it."
            )
