"""Parameter overrides: per-parameter optimizer settings and direct writes of values."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np

from ps.client.base import ClientBase
from ps.client.validation import checked_arrays, checked_mapping, checked_number
from ps.compression.parameter_override_frames import OptimizerOverride
from ps.consistency import Gather
from ps.errors import ConfigError
from ps.types import Array


class OverridesMixin(ClientBase):
    """Client methods that override a parameter's optimizer or overwrite its values."""

    def step_by(self, names: Iterable[str], optimizer: str, lr: float, *, owner: int = 0) -> None:
        """Set the server optimizer and learning rate of some parameters, starting with this worker's next push.

        If workers disagree within a synchronous round, the lowest rank wins. Under asynchronous consistency, the latest
        setting wins.

        Args:
            names: The parameters. Frozen parameters become trainable.
            optimizer: A spec as for `--optimizer`. The `lr` argument replaces the learning rate in the spec.
            lr: The learning rate, which may be 0.
            owner: Zero-based index of the script's optimizer. The servers keep separate moments and step counts per
                owner, so several optimizers can alternate.

        Raises:
            ConfigError: An argument is invalid, or the consistency model uses local steps.
        """
        self._check_registered("step_by")
        if self._worker.session.cadence.carries == "delta":
            raise ConfigError(
                f"step_by: Workers take local steps under {self.config.consistency}, so the server optimizer cannot "
                "be overridden. Change the script's local optimizer instead."
            )
        checked_lr = checked_number("step_by: lr", lr)
        if not 0 <= checked_lr < float("inf"):
            raise ConfigError(f"step_by: lr: expected a finite number >= 0, got {checked_lr!r}")
        if not 0 <= owner < 2**63:
            raise ConfigError(f"step_by: owner: expected an integer >= 0, got {owner!r}")
        override = OptimizerOverride(optimizer, checked_lr, owner)
        self._worker.overrides.set_optimizer(checked_arrays(self._worker.keyspace, "step_by", names), override)

    @property
    def can_write(self) -> bool:
        """Whether `write` is allowed, which requires that it cannot overwrite concurrent updates."""
        model, size = self._worker.session.model, max(self.size, 1)
        decision = model.commit(size)
        is_synchronous = isinstance(decision, Gather) and decision.by == "clock" and decision.quorum == size
        return model.cadence.carries != "delta" and (is_synchronous or size == 1)

    def write(self, values: Mapping[str, Array]) -> None:
        """Overwrite parameter values on the servers, effective with this worker's next push or tick.

        Under `bsp`, any worker may write, but workers that write the same element must write the same value. Other
        consistency models allow writes only in a single-worker run, and never with local steps.

        Args:
            values: Arrays of the registered shapes, by name. NaN leaves an element unchanged.

        Raises:
            ConfigError: `can_write` is false, or an array is invalid.
        """
        self._check_registered("write")
        worker = self._worker
        if not self.can_write:
            raise ConfigError(
                f"write: Cannot overwrite values under {self.config.consistency} with {self.size} worker(s), because "
                "concurrent updates would be lost. Use bsp, or a single worker without local steps."
            )
        arrays = {}
        for name in checked_arrays(worker.keyspace, "write", checked_mapping("write", values)):
            parameter, value = worker.keyspace.parameter(name), values[name]
            array = np.asarray(value, parameter.master)
            if array.shape != parameter.shape or not parameter.master.startswith("float"):
                got = f"{array.shape} of {parameter.master}"
                raise ConfigError(f"write: {name!r}: expected shape {parameter.shape} of real numbers, got {got}")
            if np.isinf(array).any():
                raise ConfigError(f"write: {name!r}: expected finite numbers, or NaN to keep an element, got Inf")
            arrays[name] = array
        self._worker.overrides.write(arrays)
