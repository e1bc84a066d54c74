"""What parameters are called in the run. A script may wrap several models, and one model several times."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch

from ps.client.client import Client
from ps.keyspace import Options
from ps.optim import optimizer
from ps.torch.embedding import Embedding
from ps.torch.param_groups import Told


class Enrolled(NamedTuple):
    """What a worker's first process says of a model that is wrapped, or has got new groups; as JSON has it."""

    names: list[str]  # of all its parameters
    new: list[str]  # those that the run does not know yet
    groups: list[dict[str, int]]  # what is trained: how often an optimizer of the script has begun with it before


class Names:
    """Those of one worker: a tensor keeps the name that it was first wrapped under."""

    def __init__(self) -> None:
        self._of: dict[int, str] = {}
        self._parameters: dict[str, torch.nn.Parameter] = {}  # held, so that no other tensor gets the same id
        self._begun: dict[str, int] = {}  # optimizers that have it in their groups
        self._tables: dict[str, Embedding] = {}
        self.wrapped = 0  # optimizers
        self.optimizers: WeakSet[Any] = WeakSet()  # those that are in use
        self.optimizer = ""  # the first of them, as the run has it
        self.has_warned = False  # that what the script writes into them holds here alone
        self.told: dict[str, Told] = {}  # how servers step each parameter now

    def enrol(
        self, client: Client, parameters: Mapping[str, torch.nn.Parameter], groups: Sequence[Sequence[int]]
    ) -> Enrolled:
        """parameters: of a model, by its own names. groups: of its optimizer, as places among them."""
        new = self._named({name: one for name, one in parameters.items() if id(one) not in self._of})
        names = [self._of[id(one)] for one in parameters.values()]
        fixed = {name for name in names if client.config.options_of(name, Options()).frozen}  # by a rule of the run
        trained = [{names[i]: self._begun.get(names[i], 0) for i in group if names[i] not in fixed} for group in groups]
        for group in trained:
            self._begun |= {name: times + 1 for name, times in group.items()}
        return Enrolled(names, new, trained)

    def register_tables(self, client: Client, modules: Mapping[str, Embedding]) -> dict[str, Embedding]:
        """modules: of a model, by their own names. Returns them by those that they have in the run."""
        known = {id(module): name for name, module in self._tables.items()}
        own = {name: module for name, module in modules.items() if id(module) not in known}
        prefix = self._prefix(own)
        new = {prefix + name: module for name, module in own.items()}
        if new:
            client.register({name: module.table for name, module in new.items()}, optimizer=self.optimizer)
            self._tables |= new
        for name, module in new.items():
            module.attach(client, name)
        return new | {known[id(module)]: module for module in modules.values() if id(module) in known}

    @property
    def table_rate(self) -> float:
        """At which tables learn."""
        return optimizer(self.optimizer).lr

    def name(self, parameter: torch.nn.Parameter) -> str:
        """Of one that was wrapped."""
        return self._of[id(parameter)]

    def _named(self, parameters: Mapping[str, torch.nn.Parameter]) -> list[str]:
        """Their own names, behind `model2.` where another model has them."""
        prefix = self._prefix(parameters)
        self._of |= {id(one): prefix + name for name, one in parameters.items()}
        self._parameters |= {prefix + name: one for name, one in parameters.items()}
        return [prefix + name for name in parameters]

    def _prefix(self, names: Iterable[str]) -> str:
        """With which none of them is another one's."""
        prefix, number = "", 1
        while any(prefix + name in known for name in names for known in (self._parameters, self._tables)):
            number += 1
            prefix = f"model{number}."
        return prefix


_NAMES: WeakKeyDictionary[Client, Names] = WeakKeyDictionary()


def names_of(client: Client) -> Names:
    """Those of the worker whose client this is."""
    return _NAMES.setdefault(client, Names())
