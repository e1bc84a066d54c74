"""Convert PyTorch training state to and from the plain types that a worker checkpoint can store.

The plain types are None, bool, int, float, str, bytes, lists, dicts with string keys, and NumPy arrays. Other supported
values are wrapped in a dict whose only key identifies the original type.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch

from ps.client.client import Client
from ps.client.state_entry import StepPoint
from ps.errors import ConfigError
from ps.torch.numpy_bridge import from_array, to_array

TENSOR, TUPLE, DICT, COUNTER = "ps:tensor", "ps:tuple", "ps:dict", "ps:counter"
Plain = Any
NameOf = Callable[[torch.nn.Parameter], str]


class Stateful(Protocol):
    """An object with PyTorch-style state, such as a scheduler, a sampler or a weight average."""

    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dict(self, state_dict: dict[str, Any], /) -> Any: ...


def to_plain(value: Any, path: str) -> Plain:
    """Deep-copy a value into plain types. Raise ConfigError, naming `path`, for an unsupported type."""
    match value:
        case None | bool() | str() | bytes():
            return value
        case int() | float():
            return int(value) if isinstance(value, int) else float(value)  # also converts subclasses
        case torch.Tensor():
            return {TENSOR: to_array(value.detach().to("cpu", copy=True).contiguous())}
        case np.ndarray() if value.dtype != object:
            return value.copy()
        case np.generic():
            return value.item()
        case list():
            return [to_plain(item, f"{path}[{index}]") for index, item in enumerate(value)]
        case tuple():
            return {TUPLE: to_plain(list(value), path)}
        case dict() if type(value) is not Counter and all(type(key) is str for key in value):
            return {key: to_plain(item, f"{path}.{key}") for key, item in value.items()}
        case dict():
            kind = COUNTER if type(value) is Counter else DICT
            return {kind: [[to_plain(key, path), to_plain(item, f"{path}[{key!r}]")] for key, item in value.items()]}
    raise ConfigError(
        f"state: {path}: expected numbers, text, tensors, arrays, or lists, tuples and dicts of these, got a "
        f"{type(value).__name__}"
    )


def from_plain(value: Plain) -> Any:
    """Rebuild a value that `to_plain` converted, without sharing memory with the input."""
    match value:
        case {"ps:tensor": array}:
            return from_array(np.array(array))
        case {"ps:tuple": items}:
            return tuple(from_plain(items))
        case {"ps:dict": items}:
            return dict(from_plain(items))
        case {"ps:counter": items}:
            return Counter(dict(from_plain(items)))
        case dict():
            return {key: from_plain(item) for key, item in value.items()}
        case list():
            return [from_plain(item) for item in value]
        case np.ndarray():
            return value.copy()
    return value


# Optimizer state, keyed by parameter name.


def group_options(optimizer: torch.optim.Optimizer) -> list[Plain]:
    """Return the options of each parameter group as plain data, without the parameters."""
    return [
        to_plain({option: value for option, value in group.items() if option != "params"}, f"groups[{index}]")
        for index, group in enumerate(optimizer.param_groups)
    ]


def optimizer_state(optimizer: torch.optim.Optimizer, name_of: NameOf) -> Plain:
    """Return an optimizer's group options and per-parameter state as plain data."""
    parameters = {
        name_of(p): {"shape": list(p.shape), "state": to_plain(dict(optimizer.state[p]), f"parameters.{name_of(p)}")}
        for group in optimizer.param_groups
        for p in group["params"]
        if optimizer.state.get(p)
    }
    return {"groups": group_options(optimizer), "parameters": parameters}


def load_optimizer_state(optimizer: torch.optim.Optimizer, name_of: NameOf, state: Plain) -> None:
    """Restore an optimizer from `optimizer_state`. Raise ConfigError if the groups, names or shapes do not match."""
    current, saved = optimizer.state_dict()["param_groups"], state["groups"]
    if len(current) != len(saved):
        raise ConfigError(f"groups: expected {len(current)} parameter groups, got {len(saved)}")
    for index, group in enumerate(saved):
        if missing := sorted(optimizer.defaults.keys() - group.keys()):
            raise ConfigError(f"groups[{index}]: expected the option {missing[0]!r}, got {', '.join(sorted(group))}")
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    indices = {name_of(p): index for index, p in enumerate(parameters)}
    for name, entry in state["parameters"].items():
        if name not in indices:
            raise ConfigError(f"parameters: The saved parameter {name!r} is not in this optimizer.")
        if list(entry["shape"]) != (shape := list(parameters[indices[name]].shape)):
            raise ConfigError(f"parameters.{name}: expected shape {tuple(shape)}, got {tuple(entry['shape'])}")
    optimizer.load_state_dict(
        {
            "state": {indices[name]: from_plain(entry["state"]) for name, entry in state["parameters"].items()},
            "param_groups": [
                {**current_group, **from_plain(saved_group)}
                for current_group, saved_group in zip(current, saved, strict=True)
            ],
        }
    )


def load_moments(optimizer: torch.optim.Optimizer, name_of: NameOf, state: Plain) -> None:
    """Restore the per-parameter state from `optimizer_state` for those parameters that the optimizer has so far."""
    names = {name_of(p) for group in optimizer.param_groups for p in group["params"]}
    if known := {name: entry for name, entry in state["parameters"].items() if name in names}:
        load_optimizer_state(optimizer, name_of, {"groups": group_options(optimizer), "parameters": known})


# Objects with `state_dict`.


def object_state(owner: Stateful, name: str) -> Plain:
    return to_plain(dict(owner.state_dict()), name)


def load_object_state(owner: Stateful, state: Plain) -> None:
    """Restore an object from `object_state`. Raise ConfigError for a missing key or a tensor of the wrong shape."""
    saved = from_plain(state)
    for key, current in owner.state_dict().items():
        if key not in saved:
            raise ConfigError(f"{key}: The saved state lacks this key, which {type(owner).__name__} needs.")
        shapes = [tuple(item.shape) for item in (current, saved[key]) if isinstance(item, torch.Tensor)]
        if len(set(shapes)) > 1:
            raise ConfigError(f"{key}: expected shape {shapes[0]}, got {shapes[1]}")
    owner.load_state_dict(saved)


# Random number generators.


def random_state(devices: Iterable[torch.device]) -> Plain:
    """Capture the random generator states of PyTorch (CPU and the CUDA `devices`), Python and NumPy."""
    cuda = {str(device): torch.cuda.get_rng_state(device) for device in set(devices) if device.type == "cuda"}
    numpy = np.random.get_state(legacy=False)
    return to_plain(
        {"torch": torch.get_rng_state(), "cuda": cuda, "python": random.getstate(), "numpy": numpy}, "random"
    )


def load_random_state(state: Plain) -> None:
    saved = from_plain(state)
    torch.set_rng_state(saved["torch"])
    for device, rng_state in saved["cuda"].items():
        torch.cuda.set_rng_state(rng_state, device)
    random.setstate(saved["python"])
    np.random.set_state(saved["numpy"])


def register_random_state(client: Client, devices: list[torch.device]) -> None:
    """Checkpoint the global generators at the tick and, if a forward pass begins the next step, again at that point."""

    def get_at_forward() -> Plain:
        return random_state(devices) if client._step_point is StepPoint.FORWARD else None

    def load_at_forward(state: Plain) -> None:
        if state is not None and client._step_point is StepPoint.FORWARD:
            load_random_state(state)

    client.register_state("ps.torch.random", partial(random_state, devices), load_random_state)
    client.register_state("ps.torch.random_at_forward", get_at_forward, load_at_forward, moves_behind=True)
