"""Server-side optimizers, optimizer wrappers and learning-rate schedules.

Each is built from a spec string: `optimizer("momentum:lr=0.1,decay=0.9")`,
`optimizer("staleness:kind=sqrt+dcasgd:lam=0.04+sgd:lr=0.1")`, `schedule("cosine:clocks=1000,warmup=20")`. A custom
class, written `package.module:Class`, can appear anywhere in a chain.
"""

from __future__ import annotations

import inspect

from ps.errors import ConfigError
from ps.optim.adagrad import Adagrad
from ps.optim.adam import Adam
from ps.optim.adamw import AdamW
from ps.optim.add import Add
from ps.optim.average import Average
from ps.optim.base import Optimizer, Step
from ps.optim.dcasgd import DelayCompensated
from ps.optim.delayed_nesterov import DelayedNesterov
from ps.optim.ftrl import Ftrl
from ps.optim.momentum import Momentum
from ps.optim.nesterov import Nesterov
from ps.optim.onebit_adam import OneBitAdam
from ps.optim.rmsprop import Rmsprop
from ps.optim.schedules import Constant, Cosine, InverseSqrt, Schedule, StepDecay
from ps.optim.sgd import Sgd
from ps.optim.staleness import Staleness
from ps.optim.wrapper import Wrapper, check_wrappable
from ps.plugins import build, import_class, parse_spec, split_chain

__all__ = ["OPTIMIZERS", "SCHEDULES", "WRAPPERS", "Optimizer", "Schedule", "Step", "Wrapper", "optimizer", "schedule"]

OPTIMIZERS: dict[str, type[Optimizer]] = {
    "adagrad": Adagrad,
    "adam": Adam,
    "adamw": AdamW,
    "add": Add,
    "average": Average,
    "delayed_nesterov": DelayedNesterov,
    "ftrl": Ftrl,
    "momentum": Momentum,
    "nesterov": Nesterov,
    "onebit_adam": OneBitAdam,
    "rmsprop": Rmsprop,
    "sgd": Sgd,
}
WRAPPERS: dict[str, type[Wrapper]] = {"dcasgd": DelayCompensated, "staleness": Staleness}
SCHEDULES: dict[str, type[Schedule]] = {
    "constant": Constant,
    "cosine": Cosine,
    "inverse_sqrt": InverseSqrt,
    "step": StepDecay,
}


def optimizer(spec: str) -> Optimizer:
    """Build a server optimizer from a spec string.

    Args:
        spec: Any number of wrappers followed by one optimizer, joined by `+`, such as `staleness+sgd:lr=0.1`.

    Raises:
        ConfigError: A name or option is unknown, a value is out of range, or the chain is in the wrong order.
    """
    *wrappers, last = split_chain(spec)
    for component in wrappers:
        _check_wrapper(component, spec)
    _check_last(last, spec)
    chain = build("optimizer", OPTIMIZERS, last)
    for component in reversed(wrappers):
        check_wrappable(parse_spec(component)[0], chain)
        chain = build("optimizer", WRAPPERS, component, {"inner": chain})
    return chain


def schedule(spec: str) -> Schedule:
    """Build a learning-rate schedule from a spec string.

    Args:
        spec: The schedule's name and options, such as `cosine:clocks=1000`.

    Raises:
        ConfigError: The name or an option is unknown, or a value is out of range.
    """
    name, _ = parse_spec(spec)
    _check_subclass("schedule", name, SCHEDULES.get(name) or import_class(name), Schedule)
    return build("schedule", SCHEDULES, spec)


def _check_wrapper(component: str, spec: str) -> None:
    name, options = parse_spec(component)
    plugin_class = WRAPPERS.get(name) or OPTIMIZERS.get(name) or import_class(name)
    if plugin_class is not None and issubclass(plugin_class, Optimizer) and not issubclass(plugin_class, Wrapper):
        raise ConfigError(
            f"optimizer: In {spec!r}, only wrappers ({', '.join(WRAPPERS)}) may precede a '+', but {name!r} is an "
            f"optimizer. Put it last, as in staleness+{name}:lr=0.1"
        )
    _check_subclass("optimizer", name, plugin_class, Wrapper)
    if "inner" in options:
        raise ConfigError(f"optimizer: {name} does not take `inner` as an option. Write {name}+{options['inner']}")


def _check_last(component: str, spec: str) -> None:
    name, _ = parse_spec(component)
    plugin_class = OPTIMIZERS.get(name) or WRAPPERS.get(name) or import_class(name)
    if plugin_class is not None and issubclass(plugin_class, Wrapper):
        raise ConfigError(
            f"optimizer: {spec!r} ends with the wrapper {name!r}. Append an optimizer, as in {spec}+sgd:lr=0.1"
        )
    _check_subclass("optimizer", name, plugin_class, Optimizer)


def _check_subclass(family: str, name: str, plugin_class: type | None, base: type) -> None:
    """Check that a plug-in is a concrete subclass of `base`. An unknown name (None) is left for `build` to report."""
    if plugin_class is not None and not (issubclass(plugin_class, base) and not inspect.isabstract(plugin_class)):
        raise ConfigError(
            f"{family}: expected {name!r} to be a subclass of {base.__module__}.{base.__name__} without abstract "
            f"methods, got {plugin_class.__name__}"
        )
