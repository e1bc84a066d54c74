"""Calls for scripts that schedule parameters by themselves, or write values of their own."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np

from ps.client.base import Calls
from ps.client.validation import checked_arrays, checked_mapping, checked_number
from ps.compression.overrides import Rule
from ps.consistency import Gather
from ps.errors import ConfigError
from ps.types import Array


class TellingCalls(Calls):
    """Calls for scripts that schedule, or write values themselves."""

    def step_by(self, names: Iterable[str], optimizer: str, lr: float, *, owner: int = 0) -> None:
        """Servers step these parameters by another optimizer, or at another rate, from this worker's next push on.

        optimizer: spelled as for `--optimizer`; its own `lr` is only what `lr` is given for: 0 is a rate, too. Frozen
        parameters begin to learn. owner: which optimizer of the script this is, from 0: the servers keep moments and a
        count of steps for each, so several may take turns. Where workers say different things in one round, the lowest
        rank's holds; without rounds what came last does. Raises: ConfigError.
        """
        self._registered("step_by")
        if self._worker.session.cadence.carries == "delta":
            raise ConfigError(
                f"step_by: expected a model whose servers step, got {self.config.consistency}, under which workers do"
            )
        rate = checked_number("step_by: lr", lr)
        if not 0 <= rate < float("inf"):
            raise ConfigError(f"step_by: lr: expected a finite number >= 0, got {rate!r}")
        if not 0 <= owner < 2**63:
            raise ConfigError(f"step_by: owner: expected a number from 0 on, got {owner!r}")
        rule = Rule(optimizer, rate, owner)
        self._worker.notes.follow(checked_arrays(self._worker.keyspace, "step_by", names), rule)

    @property
    def can_write(self) -> bool:
        """Whether `write` takes values: nothing that others push meanwhile would be lost."""
        model, size = self._worker.session.model, max(self.size, 1)
        decision = model.commit(size)
        together = isinstance(decision, Gather) and decision.by == "clock" and decision.quorum == size
        return model.cadence.carries != "delta" and (together or size == 1)

    def write(self, values: Mapping[str, Array]) -> None:
        """Gives parameters other values, for all workers, from this worker's next push or tick on.

        values: name -> array of the registered shape; elements that are NaN stay as they are. Under `bsp` all workers
        may write, but none another value into an element than the others; under models without rounds for all, only
        the one worker of a run. Raises: ConfigError.
        """
        self._registered("write")
        worker = self._worker
        if not self.can_write:
            raise ConfigError(
                f"write: expected consistency bsp, or one worker, got {self.config.consistency} with {self.size}: what "
                f"the others push meanwhile would be lost"
            )
        arrays = {}
        for name in checked_arrays(worker.keyspace, "write", checked_mapping("write", values)):
            parameter, value = worker.keyspace.parameter(name), values[name]
            array = np.asarray(value, parameter.master)
            if array.shape != parameter.shape or not parameter.master.startswith("float"):
                got = f"{array.shape} of {parameter.master}"
                raise ConfigError(f"write: {name!r}: expected shape {parameter.shape} of real numbers, got {got}")
            if np.isinf(array).any():
                raise ConfigError(f"write: {name!r}: expected finite numbers, or NaN for what stays, got Inf")
            arrays[name] = array
        self._worker.notes.write(arrays)
