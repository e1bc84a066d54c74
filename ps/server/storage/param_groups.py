"""How the members of one slice are stepped, once that is not as the run says for all of them alike."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from ps.compression.bundles import elements
from ps.compression.overrides import Rule
from ps.keyspace import Slice
from ps.optim.base import Optimizer, Step
from ps.types import Float, Int64


class Group(NamedTuple):
    """Members that are stepped together. part: their elements, None: the whole slice."""

    part: Int64 | None
    rule: Rule | None  # None: the run's
    number: int  # of this step


class Stepped(NamedTuple):
    """How a slice was stepped. spec: of the optimizer, empty for the run's. keeps: owner and names of the state."""

    spec: str
    keeps: tuple[int | str, ...]
    step: Step
    state: Sequence[Float]


class Kept:
    """What servers keep of a slice for one optimizer of a script. M: members."""

    def __init__(self, made_M: list[int]) -> None:
        self.made_M = made_M  # steps of each member
        self.state: dict[str, Float] = {}


class Stepping:
    """The rules that workers have told for members of a slice, and what each optimizer of their script keeps of them.

    M: members.
    """

    def __init__(self, item: Slice, steps: int) -> None:
        """steps: that were made of the whole slice."""
        self._item = item
        self.rule_M: list[Rule | None] = [None] * len(item.pieces)  # None: the run's
        self._kept = {0: Kept([steps] * len(item.pieces))}  # by owner

    def follow(self, places: Int64, rule: Rule, run: Optimizer, kept: Sequence[Float]) -> None:
        """From now on `rule` holds for these members. kept: the state of the run's optimizer."""
        own = self._kept.setdefault(rule.owner, Kept([0] * len(self.rule_M)))
        anew = [place for place in places.tolist() if self._begins_anew(self.rule_M[place], rule, run)]
        if anew:
            part = elements(self._item, np.array(anew))
            for array_N in (*(kept if rule.owner == 0 else ()), *own.state.values()):
                array_N[part] = 0
        for place in anew:
            own.made_M[place] = 0
        for place in places.tolist():
            self.rule_M[place] = rule

    def _begins_anew(self, before: Rule | None, rule: Rule, run: Optimizer) -> bool:
        """Nothing of what this optimizer of the script has kept until now is of use to it."""
        if before is None:
            return rule.owner == 0 and (not self._item.trainable or rule.optimizer.state != run.state)
        return rule.owner == before.owner and rule.optimizer.state != before.optimizer.state

    def update(
        self, run: Optimizer, kept: Sequence[Float], w_N: Float, grad_N: Float, out_N: Float, places: Int64 | None,
        step: Step,
    ) -> None:  # fmt: skip
        """One step of these members (None: all), each as if it had a slice of its own; the others stay as they are.

        run: its optimizer, whose state is `kept`. step: with the run's rate.
        """
        groups = self._groups(range(len(self.rule_M)) if places is None else places.tolist())
        if out_N is not w_N and not (len(groups) == 1 and groups[0].part is None and self._learns(groups[0])):
            np.copyto(out_N, w_N)  # else all of it is written
        for group in filter(self._learns, groups):
            self._update_group(group, run, kept, w_N, grad_N, out_N, step)

    def _groups(self, places: Sequence[int]) -> list[Group]:
        """Counts a step of these members: together are those with one rule and one number of steps."""
        alike: dict[tuple[Rule | None, int], list[int]] = {}
        for place in places:
            rule = self.rule_M[place]
            made_M = self._kept[_owner(rule)].made_M
            made_M[place] += 1
            alike.setdefault((rule, made_M[place]), []).append(place)
        if len(alike) == 1 and len(places) == len(self.rule_M):
            return [Group(None, *next(iter(alike)))]
        return [Group(elements(self._item, np.array(some)), *kind) for kind, some in alike.items()]

    def _learns(self, group: Group) -> bool:
        """Frozen parameters do once somebody has told how."""
        return self._item.trainable or group.rule is not None

    def _update_group(
        self, group: Group, run: Optimizer, kept: Sequence[Float], w_N: Float, grad_N: Float, out_N: Float, step: Step
    ) -> None:
        optimizer, own = self._terms(group, run, step)
        state = self._state_of(optimizer, _owner(group.rule), run, kept)
        if (part := group.part) is None:
            optimizer.update(w_N, grad_N, state, out_N, own)
            return
        if own.base_N is not None:
            own = replace(own, base_N=own.base_N[part])
        state_of_part, stepped = [array_N[part] for array_N in state], np.empty(len(part), w_N.dtype)
        optimizer.update(w_N[part], grad_N[part], state_of_part, stepped, own)
        out_N[part] = stepped
        for array_N, own_N in zip(state, state_of_part, strict=True):
            array_N[part] = own_N

    def _terms(self, group: Group, run: Optimizer, step: Step) -> tuple[Optimizer, Step]:
        """By what these members are stepped, and the scalars of it."""
        own = replace(step, number=group.number)
        if (rule := group.rule) is None:
            return run, own
        given = self._item.options.weight_decay
        decay = rule.optimizer.weight_decay if given is None else given
        return rule.optimizer, replace(own, lr=step.lr / run.lr * rule.lr, weight_decay=decay)

    def of_one(self, run: Optimizer, kept: Sequence[Float], step: Step) -> Stepped:
        """How a slice with a single member was stepped last. step: with the run's rate."""
        rule, owner = self.rule_M[0], _owner(self.rule_M[0])
        optimizer, own = self._terms(Group(None, rule, self._kept[owner].made_M[0]), run, step)
        state = self._state_of(optimizer, owner, run, kept)
        return Stepped("" if rule is None else rule.spec, (owner, *optimizer.state), own, state)

    def _state_of(self, optimizer: Optimizer, owner: int, run: Optimizer, kept: Sequence[Float]) -> list[Float]:
        """The arrays that this optimizer of the script keeps of the slice."""
        if owner == 0 and self._item.trainable and optimizer.state == run.state:
            return list(kept)
        own = self._kept[owner].state
        for name in optimizer.state:
            if name not in own:
                own[name] = np.zeros(self._item.size, self._item.dtype)
        return [own[name] for name in optimizer.state]

    def taken(self) -> tuple[Any, dict[str, Float]]:
        """All of it as plain lists, and copies of the arrays by OWNER/NAME."""
        made = {owner: one.made_M.copy() for owner, one in self._kept.items()}
        arrays = {f"{owner}/{name}": a.copy() for owner, one in self._kept.items() for name, a in one.state.items()}
        return [[None if rule is None else list(rule) for rule in self.rule_M], list(made.items())], arrays

    @classmethod
    def put(cls, item: Slice, told: Any, arrays: Mapping[str, Float]) -> Stepping:
        """Goes on from what `taken` gave."""
        found, (rules, made) = cls(item, 0), told
        found.rule_M = [None if rule is None else Rule(*rule) for rule in rules]
        found._kept = {owner: Kept(made_M) for owner, made_M in made}
        for name, array in arrays.items():
            owner, _, own = name.partition("/")
            found._kept[int(owner)].state[own] = array
        return found

    def contents(self) -> list[bytes]:
        """All of it, as bytes; equal on primary and follower."""
        kept = self._kept.values()
        arrays = [array_N.tobytes() for one in kept for array_N in one.state.values()]
        return [repr((self.rule_M, [one.made_M for one in kept])).encode(), *arrays]


def _owner(rule: Rule | None) -> int:
    return 0 if rule is None else rule.owner
