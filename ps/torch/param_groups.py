"""What the servers have been told of an optimizer's groups, and what is news to them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import torch

from ps.torch.optimizer_map import rate_of, twins_of


class Told(NamedTuple):
    """How servers are to step a parameter, as `client.step_by` takes it."""

    optimizer: str  # its own rate is 1
    lr: float
    owner: int = 0  # how many other optimizers have begun with it before this one


class Rules:
    """The options of each group, which a scheduler or the script may change at any time."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._groups: list[dict[str, int]] = []  # names, and how many optimizers have begun with each before

    def __len__(self) -> int:
        """Groups so far."""
        return len(self._groups)

    def add(self, groups: Iterable[Mapping[str, int]]) -> None:
        """More groups, as the names of what they train, and how many optimizers have begun with each before."""
        self._groups += map(dict, groups)

    def first(self) -> Told:
        """What the run's optimizer is, where this is the first that is wrapped: that of group 0, at the largest rate.

        A schedule that begins at 0 has kept the rate that it goes up to.
        """
        groups = self._optimizer.param_groups
        rates = [max(rate_of(group), float(group.get("initial_lr", 0.0))) for group in groups]
        return Told(f"{twins_of(self._optimizer)[0]}lr=1", max(rates) or 1.0)

    def news(self, told: dict[str, Told]) -> Iterator[tuple[Told, list[str]]]:
        """What has changed, with the parameters that it is for. told: what was told last of each, by any optimizer.

        Raises: ConfigError for options that servers have no twin of.
        """
        news: dict[Told, list[str]] = {}
        of_groups = zip(self._optimizer.param_groups, twins_of(self._optimizer), self._groups, strict=True)
        for group, twin, names in of_groups:
            for name, before in names.items():
                now = Told(f"{twin}lr=1", rate_of(group), before)
                if told.get(name) != now:
                    told[name] = now
                    news.setdefault(now, []).append(name)
        yield from news.items()
