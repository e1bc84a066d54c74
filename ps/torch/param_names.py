"""Assign run-wide names to parameters. A script may wrap several models, or the same model more than once."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch

from ps.client.client import Client
from ps.errors import ConfigError
from ps.keyspace import Options
from ps.optim import optimizer
from ps.torch.embedding import Embedding
from ps.torch.param_group_tracker import OptimizerSettings


class NameAssignment(NamedTuple):
    """The result of naming a model's parameters. It is JSON-compatible so that it can be sent to a process group."""

    names: list[str]  # all parameters, in model order
    new: list[str]  # the parameters that still need to be registered
    groups: list[dict[str, int]]  # per group: trainable name -> number of earlier optimizers that held it


class NameRegistry:
    """A worker's registry of parameter names. A tensor keeps the name that it got when it was first wrapped."""

    def __init__(self) -> None:
        self._name_by_id: dict[int, str] = {}
        self._parameters: dict[str, torch.nn.Parameter] = {}  # strong references prevent id() reuse
        self._owner_counts: dict[str, int] = {}  # name -> number of optimizers that have held it
        self._tables: dict[str, Embedding] = {}
        self.wrapper_count = 0  # number of optimizers wrapped so far
        self.optimizers: WeakSet[Any] = WeakSet()  # live wrappers
        self.optimizer = ""  # spec string of the first wrapped optimizer, which becomes the run's
        self.has_warned = False  # about parameter writes that cannot reach the servers
        self.sent_settings: dict[str, OptimizerSettings] = {}  # the optimizer settings last sent for each parameter

    def assign(
        self, client: Client, parameters: Mapping[str, torch.nn.Parameter], groups: Sequence[Sequence[int]]
    ) -> NameAssignment:
        """Name a model's new parameters, and record which ones an optimizer trains.

        Args:
            client: The worker's client.
            parameters: The parameters by their names in the model.
            groups: The optimizer's new parameter groups, as indices into `parameters`.
        """
        new = self._assign_names(
            {name: parameter for name, parameter in parameters.items() if id(parameter) not in self._name_by_id}
        )
        names = [self._name_by_id[id(parameter)] for parameter in parameters.values()]
        frozen = {name for name in names if client.config.options_of(name, Options()).frozen}  # by run options
        trained = [
            {names[i]: self._owner_counts.get(names[i], 0) for i in group if names[i] not in frozen} for group in groups
        ]
        for group in trained:
            self._owner_counts |= {name: times + 1 for name, times in group.items()}
        return NameAssignment(names, new, trained)

    def check_trainable(self, client: Client, groups: Iterable[Mapping[str, Any]]) -> None:
        """Raise ConfigError if new groups would unfreeze a registered parameter, which local steps do not support."""
        for parameter in (parameter for group in groups for parameter in group["params"]):
            name = self._name_by_id.get(id(parameter))
            if name is None or name in self._owner_counts or client.config.options_of(name, Options()).frozen:
                continue
            raise ConfigError(
                f"Parameter {name!r} was in no optimizer when its model was wrapped, so it cannot be trained under "
                f"{client.config.consistency}. Give it to the optimizer from the start, with requires_grad=False "
                "until it should train."
            )

    def register_tables(self, client: Client, modules: Mapping[str, Embedding]) -> dict[str, Embedding]:
        """Register a model's new embedding tables, and return all its embedding modules by run-wide name."""
        known = {id(module): name for name, module in self._tables.items()}
        unregistered = {name: module for name, module in modules.items() if id(module) not in known}
        prefix = self._unique_prefix(unregistered)
        new = {prefix + name: module for name, module in unregistered.items()}
        if new:
            client.register({name: module.table for name, module in new.items()}, optimizer=self.optimizer)
            self._tables |= new
        for name, module in new.items():
            module.attach(client, name)
        return new | {known[id(module)]: module for module in modules.values() if id(module) in known}

    @property
    def table_lr(self) -> float:
        """The learning rate of embedding tables, which is that of the first wrapped optimizer."""
        return optimizer(self.optimizer).lr

    def name(self, parameter: torch.nn.Parameter) -> str:
        """Return the run-wide name of a wrapped parameter."""
        return self._name_by_id[id(parameter)]

    def _assign_names(self, parameters: Mapping[str, torch.nn.Parameter]) -> list[str]:
        """Assign run-wide names, adding a prefix such as `model2.` if another model already uses any of them."""
        prefix = self._unique_prefix(parameters)
        self._name_by_id |= {id(parameter): prefix + name for name, parameter in parameters.items()}
        self._parameters |= {prefix + name: parameter for name, parameter in parameters.items()}
        return [prefix + name for name in parameters]

    def _unique_prefix(self, names: Iterable[str]) -> str:
        """Return the first prefix that makes all of `names` unique on this worker."""
        prefix, number = "", 1
        while any(prefix + name in known for name in names for known in (self._parameters, self._tables)):
            number += 1
            prefix = f"model{number}."
        return prefix


_REGISTRIES: WeakKeyDictionary[Client, NameRegistry] = WeakKeyDictionary()


def name_registry(client: Client) -> NameRegistry:
    """Return the parameter name registry of the worker that owns `client`."""
    return _REGISTRIES.setdefault(client, NameRegistry())
