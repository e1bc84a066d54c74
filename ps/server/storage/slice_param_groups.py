"""Server-side updates of the parameters sharing a slice (its members) with different optimizers, rates or steps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from ps.compression.parameter_override_frames import OptimizerOverride
from ps.compression.partial_slice_push import element_indices
from ps.keyspace import Slice
from ps.optim.base import Optimizer, Step
from ps.types import Float, Int64


class MemberGroup(NamedTuple):
    """Parameters of a slice that are updated together. `indices` selects their elements; None means all."""

    indices: Int64 | None
    rule: OptimizerOverride | None  # None means the run's optimizer
    number: int  # step count, including this step


class AppliedStep(NamedTuple):
    """The optimizer, hyperparameters and state of a slice's most recent update.

    `spec` is empty for the run's optimizer. `state_key` holds the owner followed by the names of the state arrays.
    """

    spec: str
    state_key: tuple[int | str, ...]
    step: Step
    state: Sequence[Float]


class OwnerState:
    """A slice's step counts and state arrays for one of the training script's optimizers. M: its parameters."""

    def __init__(self, steps_M: list[int]) -> None:
        self.steps_M = steps_M  # steps of each member
        self.state: dict[str, Float] = {}


class SliceParamGroups:
    """The optimizer overrides for the parameters sharing one slice, and the state of each optimizer involved.

    M: members, the parameters packed into the slice. An owner is the index of an optimizer in the training script.
    `default` and `default_state` are the run's optimizer and its state arrays.
    """

    def __init__(self, item: Slice, steps: int) -> None:
        """Start without overrides, for a slice that has already taken `steps` optimizer steps."""
        self._slice = item
        self.rule_M: list[OptimizerOverride | None] = [None] * len(item.pieces)  # None means the run's optimizer
        self._states = {0: OwnerState([steps] * len(item.pieces))}  # by owner

    def set_override(
        self, members: Int64, rule: OptimizerOverride, default: Optimizer, default_state: Sequence[Float]
    ) -> None:
        """Assign an optimizer override to some of the slice's parameters, resetting their state if incompatible."""
        owner_state = self._states.setdefault(rule.owner, OwnerState([0] * len(self.rule_M)))
        to_reset = [member for member in members.tolist() if self._needs_reset(self.rule_M[member], rule, default)]
        if to_reset:
            indices = element_indices(self._slice, np.array(to_reset))
            for array_N in (*(default_state if rule.owner == 0 else ()), *owner_state.state.values()):
                array_N[indices] = 0
        for member in to_reset:
            owner_state.steps_M[member] = 0
        for member in members.tolist():
            self.rule_M[member] = rule

    def _needs_reset(self, previous: OptimizerOverride | None, rule: OptimizerOverride, default: Optimizer) -> bool:
        """Return whether a parameter's existing optimizer state is unusable under the new override."""
        if previous is None:
            return rule.owner == 0 and (not self._slice.trainable or rule.optimizer.state != default.state)
        return rule.owner == previous.owner and rule.optimizer.state != previous.optimizer.state

    def update(
        self,
        default: Optimizer,
        default_state: Sequence[Float],
        w_N: Float,
        grad_N: Float,
        out_N: Float,
        members: Int64 | None,
        step: Step,
    ) -> None:
        """Update the given parameters (None means all) as if each had its own slice. The others are unchanged.

        `step` carries the run's learning rate, which each override rescales.
        """
        groups = self._advance_groups(range(len(self.rule_M)) if members is None else members.tolist())
        if out_N is not w_N and not (len(groups) == 1 and groups[0].indices is None and self._is_trainable(groups[0])):
            np.copyto(out_N, w_N)  # unnecessary when the update writes every element
        for group in filter(self._is_trainable, groups):
            self._update_group(group, default, default_state, w_N, grad_N, out_N, step)

    def _advance_groups(self, members: Sequence[int]) -> list[MemberGroup]:
        """Advance these parameters' step counts and group them by override and step count."""
        grouped: dict[tuple[OptimizerOverride | None, int], list[int]] = {}
        for member in members:
            rule = self.rule_M[member]
            steps_M = self._states[_owner(rule)].steps_M
            steps_M[member] += 1
            grouped.setdefault((rule, steps_M[member]), []).append(member)
        if len(grouped) == 1 and len(members) == len(self.rule_M):
            return [MemberGroup(None, *next(iter(grouped)))]
        return [MemberGroup(element_indices(self._slice, np.array(group)), *key) for key, group in grouped.items()]

    def _is_trainable(self, group: MemberGroup) -> bool:
        """Return whether a group is updated. Frozen parameters are updated only once they have an override."""
        return self._slice.trainable or group.rule is not None

    def _update_group(
        self,
        group: MemberGroup,
        default: Optimizer,
        default_state: Sequence[Float],
        w_N: Float,
        grad_N: Float,
        out_N: Float,
        step: Step,
    ) -> None:
        optimizer, group_step = self._resolve(group, default, step)
        state = self._state_of(optimizer, _owner(group.rule), default, default_state)
        if (indices := group.indices) is None:
            optimizer.update(w_N, grad_N, state, out_N, group_step)
            return
        if group_step.base_N is not None:
            group_step = replace(group_step, base_N=group_step.base_N[indices])
        group_state, updated = [array_N[indices] for array_N in state], np.empty(len(indices), w_N.dtype)
        optimizer.update(w_N[indices], grad_N[indices], group_state, updated, group_step)
        out_N[indices] = updated
        for array_N, group_N in zip(state, group_state, strict=True):
            array_N[indices] = group_N

    def _resolve(self, group: MemberGroup, default: Optimizer, step: Step) -> tuple[Optimizer, Step]:
        """Return the optimizer and step hyperparameters for a group."""
        group_step = replace(step, number=group.number)
        if (rule := group.rule) is None:
            return default, group_step
        slice_decay = self._slice.options.weight_decay
        decay = rule.optimizer.weight_decay if slice_decay is None else slice_decay
        return rule.optimizer, replace(group_step, lr=step.lr / default.lr * rule.lr, weight_decay=decay)

    def last_step(self, default: Optimizer, default_state: Sequence[Float], step: Step) -> AppliedStep:
        """Describe the last update of a slice with one parameter. `step` carries the run's learning rate."""
        rule, owner = self.rule_M[0], _owner(self.rule_M[0])
        optimizer, group_step = self._resolve(MemberGroup(None, rule, self._states[owner].steps_M[0]), default, step)
        state = self._state_of(optimizer, owner, default, default_state)
        return AppliedStep("" if rule is None else rule.spec, (owner, *optimizer.state), group_step, state)

    def _state_of(
        self, optimizer: Optimizer, owner: int, default: Optimizer, default_state: Sequence[Float]
    ) -> list[Float]:
        """Return the slice's state arrays for the script's optimizer number `owner`, allocating any missing ones."""
        if owner == 0 and self._slice.trainable and optimizer.state == default.state:
            return list(default_state)
        arrays = self._states[owner].state
        for name in optimizer.state:
            if name not in arrays:
                arrays[name] = np.zeros(self._slice.size, self._slice.dtype)
        return [arrays[name] for name in optimizer.state]

    def export_state(self) -> tuple[Any, dict[str, Float]]:
        """Export overrides and step counts as plain lists, and copies of the state arrays keyed by OWNER/NAME."""
        step_counts = {owner: entry.steps_M.copy() for owner, entry in self._states.items()}
        arrays = {
            f"{owner}/{name}": a.copy() for owner, entry in self._states.items() for name, a in entry.state.items()
        }
        return [[None if rule is None else list(rule) for rule in self.rule_M], list(step_counts.items())], arrays

    @classmethod
    def from_state(cls, item: Slice, metadata: Any, arrays: Mapping[str, Float]) -> SliceParamGroups:
        """Rebuild the parameter groups from the result of `export_state`."""
        groups, (rules, step_counts) = cls(item, 0), metadata
        groups.rule_M = [None if rule is None else OptimizerOverride(*rule) for rule in rules]
        groups._states = {owner: OwnerState(steps_M) for owner, steps_M in step_counts}
        for name, array in arrays.items():
            owner, _, state_name = name.partition("/")
            groups._states[int(owner)].state[state_name] = array
        return groups

    def contents(self) -> list[bytes]:
        """Serialize all state to bytes, which are identical on primary and follower."""
        states = self._states.values()
        arrays = [array_N.tobytes() for entry in states for array_N in entry.state.values()]
        return [repr((self.rule_M, [entry.steps_M for entry in states])).encode(), *arrays]


def _owner(rule: OptimizerOverride | None) -> int:
    return 0 if rule is None else rule.owner
