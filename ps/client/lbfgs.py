"""Batch training: all workers look for the minimum of one loss by L-BFGS."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np

from ps import kernels
from ps.client.overrides import TellingCalls
from ps.client.training import TrainingCalls
from ps.client.validation import checked_mapping, checked_number
from ps.config.conflicts import check_conflicts
from ps.config.features import COMPRESSED_PARAMETERS, HALF_PRECISION, LBFGS, TABLES
from ps.errors import ConfigError
from ps.messages import MEMORY_MAX, Found, Portion
from ps.types import Array, Int64
from ps.wire_fields import COUNT_MAX
from ps.worker.lbfgs.evaluate import Minimising, Plan

Gradient: TypeAlias = Callable[[dict[str, Array], Int64], tuple[float, Mapping[str, Array]]]
SAME = 1e-5  # two results of float32 that differ by less, relative to them


@dataclass(frozen=True, slots=True)
class Minimum:
    """What `minimize` has come to. loss: the mean over all examples. passes: over the data. why: what ended it."""

    loss: float
    steps: int
    passes: int
    why: str


class MinimisingCalls(TrainingCalls, TellingCalls):
    """One call for scripts whose whole data counts in each step."""

    _logged = -1  # the last step whose loss was

    def minimize(
        self,
        gradient: Gradient,
        examples: int,
        *,
        steps: int = 100,
        memory: int = 10,
        tolerance: float = 1e-5,
        portion: int | None = None,
        timeout: float | None = None,
    ) -> Minimum:
        """Minimises a loss over all examples by L-BFGS; the next pull gives the minimum. All workers call it alike.

        gradient: given the values by name, for reading only, and an array of row numbers, returns the sum over these
        rows of the loss, and of its gradients by name. steps: at most. memory: pairs of vectors that the servers keep.
        tolerance: 2-norm of the mean gradient that ends it. portion: rows that are computed at a time; None: a 20th of
        a worker's share. timeout: for each wait. It takes one clock, and needs `bsp`. Raises: ConfigError;
        DeadlineError.
        """
        self._registered("minimize")
        self._check_can_minimize()
        plan = _checked_plan(examples, portion, steps, memory, tolerance)
        values = self.pull(timeout=timeout)  # once they are here, all servers have committed all clocks before
        fixed = {name: value for name, value in values.items() if not self._worker.keyspace.parameter(name).trainable}

        def compute(values: Mapping[str, Array], part: Portion) -> tuple[float | None, Mapping[str, Array]]:
            return self._computed(gradient, {**fixed, **values}, part)

        plan = plan._replace(shown=self._shown(gradient, values))
        found = Minimising(self._worker, plan, compute, self._timeout(timeout)).run()
        self._worker.pace.begin(self.now)  # the portions have taken their time
        if found is None:
            return Minimum(math.nan, 0, 0, "this worker was asked to leave")
        end, minimum = found
        self.write(minimum)
        self.tick(timeout=timeout)
        self._log(end)
        return Minimum(math.nan if end.loss is None else end.loss, end.steps, end.passes, end.why)

    minimise = minimize

    def _check_can_minimize(self) -> None:
        keyspace, codecs = self._worker.keyspace, self._worker.arrays.codecs
        trainable = [item for item in keyspace.slices if item.trainable]
        features = {
            LBFGS: True,
            TABLES: next(map(repr, keyspace.tables), ""),
            COMPRESSED_PARAMETERS: any(codecs.of_push(item) or codecs.of_pull(item) for item in trainable),
            HALF_PRECISION: next(
                (repr(p.name) for p in keyspace.parameters if p.trainable and p.dtype != p.master), ""
            ),
        }
        check_conflicts(features, self.config.settings())
        if self._worker.unfinished.has_pushed:
            raise ConfigError(
                "minimize: This worker has already pushed in the current clock. Call client.tick() first."
            )
        if not trainable:
            raise ConfigError("minimize: There are no trainable parameters. Register a float array that is not frozen.")

    def _computed(
        self, gradient: Gradient, values: dict[str, Array], part: Portion
    ) -> tuple[float | None, Mapping[str, Array]]:
        """What the script says of one portion; no loss where not all of it is finite. Each step is logged."""
        if part.steps != self._logged:
            self._log(part)
        loss, sums = self._given(gradient, values, part.start, part.stop)
        if math.isfinite(loss) and all(kernels.all_finite(one.reshape(-1)) for one in sums.values()):
            if part.loss is None and part.start == 0 and part.stop > 1:  # one worker does it, once
                self._check_sum(gradient, values)
            return loss, sums
        if part.loss is None:
            raise ConfigError(
                f"minimize: gradient: expected finite numbers at the values that it begins with, got a loss of {loss} "
                f"for rows {part.start} to {part.stop - 1}, or a gradient with NaN or Inf"
            )
        return None, sums

    def _shown(self, gradient: Gradient, values: dict[str, Array]) -> float:
        """A number that all workers have if they have the same data: else the sum of their portions is no loss."""
        loss, sums = self._given(gradient, values, 0, 1)
        shown = loss + sum(float(np.abs(one).sum(dtype=np.float64)) for one in sums.values())
        return shown if math.isfinite(shown) else 0.0  # the first portion says what is wrong

    def _given(
        self, gradient: Gradient, values: dict[str, Array], start: int, stop: int
    ) -> tuple[float, dict[str, Array]]:
        """What the script says of these rows, in the form that it should have."""
        given: Any = gradient(values, np.arange(start, stop))
        if not isinstance(given, tuple) or len(given) != 2:
            raise ConfigError(f"minimize: gradient: expected (loss, gradients by name), got {type(given).__name__}")
        return checked_number("minimize: gradient: loss", given[0]), self._checked_sums(given[1])

    def _check_sum(self, gradient: Gradient, values: dict[str, Array]) -> None:
        """A mean would do its work with a wrong loss and end too early. The first two rows show it."""
        both, *single = (self._given(gradient, values, *rows) for rows in ((0, 2), (0, 1), (1, 2)))
        pairs = {"loss": tuple(np.array(one[0]) for one in (both, *single))}
        pairs |= {f"gradient of {name!r}": tuple(one[1][name] for one in (both, *single)) for name in both[1]}
        for what, (of_both, first, second) in pairs.items():
            if _is_mean(of_both, first, second):
                raise ConfigError(
                    f"minimize: gradient: {what}: expected the sum over the given rows, got their mean, or the same "
                    "whatever the rows are; multiply a mean by len(rows)"
                )

    def _log(self, place: Portion | Found) -> None:
        if place.loss is not None:
            self._logged = place.steps
            self._worker.reports.log(("loss",), (place.loss,))

    def _checked_sums(self, grads: Any) -> dict[str, Array]:
        """Of every parameter that is trained, in its master dtype."""
        given, sums = checked_mapping("minimize: gradient", grads), {}
        wanted = {parameter.name: parameter for parameter in self._worker.keyspace.parameters if parameter.trainable}
        if given.keys() != wanted.keys():
            raise ConfigError(f"minimize: gradient: expected gradients of {sorted(wanted)}, got {sorted(given)}")
        for name, parameter in wanted.items():
            sums[name] = np.asarray(given[name], parameter.master)
            if sums[name].shape != parameter.shape:
                got = f"{parameter.shape}, got {sums[name].shape}"
                raise ConfigError(f"minimize: gradient of {name!r}: expected shape {got}")
        return sums


def _is_mean(of_both: Array, first: Array, second: Array) -> bool:
    """Rather than the sum. What is zero, as at a minimum, shows nothing; nor does what is near it, but by chance."""
    size = float(np.abs(of_both).sum())
    return 0 < size < math.inf and float(np.abs(of_both - (first + second) / 2).sum()) <= SAME * size


def _checked_plan(examples: Any, portion: Any, steps: Any, memory: Any, tolerance: Any) -> Plan:
    """Raises: ConfigError naming the argument."""
    rows = 0 if portion is None else _count("portion", portion, COUNT_MAX)
    small = checked_number("minimize: tolerance", tolerance)
    if not 0 <= small < math.inf:
        raise ConfigError(f"minimize: tolerance: expected a finite number >= 0, got {tolerance!r}")
    counts = _count("steps", steps, COUNT_MAX), _count("memory", memory, MEMORY_MAX)
    return Plan(_count("examples", examples, COUNT_MAX), rows, *counts, small)


def _count(name: str, value: Any, most: int) -> int:
    if not isinstance(value, int | np.integer) or not 1 <= value <= most:
        raise ConfigError(f"minimize: {name}: expected an integer from 1 to {most}, got {value!r}")
    return int(value)
