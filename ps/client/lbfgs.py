"""Full-batch training with distributed L-BFGS: `Client.minimize`."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np

from ps import kernels
from ps.client.push_pull_tick import TrainingMixin
from ps.client.validation import checked_mapping, checked_number
from ps.client.value_and_option_overrides import OverridesMixin
from ps.config.conflict_features import COMPRESSED_PARAMETERS, HALF_PRECISION, LBFGS, TABLES
from ps.config.conflicts import check_conflicts
from ps.errors import ConfigError
from ps.messages import MEMORY_MAX, MinimizeResult, WorkItem
from ps.types import Array, Int64
from ps.wire_fields import COUNT_MAX
from ps.worker.lbfgs.evaluate import LbfgsEvaluator, LbfgsSettings

LossAndGradient: TypeAlias = Callable[[dict[str, Array], Int64], tuple[float, Mapping[str, Array]]]
RELATIVE_TOLERANCE = 1e-5  # relative tolerance for comparing float32 results


@dataclass(frozen=True, slots=True)
class Minimum:
    """The result of `Client.minimize`.

    Attributes:
        loss: The final mean loss over all examples.
        steps: The number of L-BFGS steps taken.
        passes: The number of passes over the data.
        why: The reason the solver stopped.
    """

    loss: float
    steps: int
    passes: int
    why: str


class LbfgsMixin(TrainingMixin, OverridesMixin):
    """Client methods for full-batch L-BFGS."""

    _logged_step = -1  # last step whose loss was logged

    def minimize(
        self,
        gradient: LossAndGradient,
        examples: int,
        *,
        steps: int = 100,
        memory: int = 10,
        tolerance: float = 1e-5,
        portion: int | None = None,
        timeout: float | None = None,
    ) -> Minimum:
        """Minimize a loss over all examples with L-BFGS.

        All workers must call it with the same arguments and data. It requires `bsp` and takes one clock. The next pull
        returns the solution. `minimise` is an alias.

        Args:
            gradient: Takes read-only parameter values by name and an array of row indices. Returns the loss and the
                gradients by name, both summed (not averaged) over those rows.
            examples: The total number of rows.
            steps: The maximum number of steps.
            memory: The number of curvature pairs that the servers keep.
            tolerance: Stop when the 2-norm of the mean gradient falls to this value.
            portion: Rows per call of `gradient`. Defaults to 1/20 of a worker's share.
            timeout: Seconds for each wait.

        Returns:
            The final loss, the step and pass counts, and the reason for stopping.

        Raises:
            ConfigError: An argument or a result of `gradient` is invalid, or the run uses a conflicting feature.
            DeadlineError: A peer did not respond in time.
        """
        self._check_registered("minimize")
        self._check_can_minimize()
        settings = _checked_settings(examples, portion, steps, memory, tolerance)
        values = self.pull(timeout=timeout)  # also waits until all servers have committed the earlier clocks
        fixed = {name: value for name, value in values.items() if not self._worker.keyspace.parameter(name).trainable}

        def compute(values: Mapping[str, Array], work_item: WorkItem) -> tuple[float | None, Mapping[str, Array]]:
            return self._evaluate_work_item(gradient, {**fixed, **values}, work_item)

        settings = settings._replace(fingerprint=self._data_fingerprint(gradient, values))
        result = LbfgsEvaluator(self._worker, settings, compute, self._timeout(timeout)).run()
        self._worker.step_timer.begin(self.now)  # the work items have already been timed
        if result is None:
            return Minimum(math.nan, 0, 0, "this worker was asked to leave")
        summary, minimum = result
        self.write(minimum)
        self.tick(timeout=timeout)
        self._log_loss(summary)
        return Minimum(
            math.nan if summary.loss is None else summary.loss, summary.steps, summary.passes, summary.reason
        )

    minimise = minimize

    def _check_can_minimize(self) -> None:
        keyspace, codecs = self._worker.keyspace, self._worker.arrays.codecs
        trainable = [item for item in keyspace.slices if item.trainable]
        features = {
            LBFGS: True,
            TABLES: next(map(repr, keyspace.tables), ""),
            COMPRESSED_PARAMETERS: any(codecs.push_codec(item) or codecs.pull_codec(item) for item in trainable),
            HALF_PRECISION: next(
                (repr(p.name) for p in keyspace.parameters if p.trainable and p.dtype != p.master), ""
            ),
        }
        check_conflicts(features, self.config.settings())
        if self._worker.loop_checker.has_pushed:
            raise ConfigError(
                "minimize: This worker has already pushed in the current clock. Call client.tick() first."
            )
        if not trainable:
            raise ConfigError("minimize: There are no trainable parameters. Register a float array that is not frozen.")

    def _evaluate_work_item(
        self, gradient: LossAndGradient, values: dict[str, Array], work_item: WorkItem
    ) -> tuple[float | None, Mapping[str, Array]]:
        """Evaluate one work item, logging the loss once per step. The returned loss is None on NaN or Inf."""
        if work_item.steps != self._logged_step:
            self._log_loss(work_item)
        loss, sums = self._call_gradient(gradient, values, work_item.start, work_item.stop)
        if math.isfinite(loss) and all(kernels.all_finite(grad.reshape(-1)) for grad in sums.values()):
            # only the first work item of the first pass
            if work_item.loss is None and work_item.start == 0 and work_item.stop > 1:
                self._check_sum(gradient, values)
            return loss, sums
        if work_item.loss is None:
            raise ConfigError(
                f"minimize: gradient: The loss ({loss}) or its gradient is not finite at the initial values, for rows "
                f"{work_item.start} to {work_item.stop - 1}. Check the data and the initialization."
            )
        return None, sums

    def _data_fingerprint(self, gradient: LossAndGradient, values: dict[str, Array]) -> float:
        """Compute a fingerprint from the first row, to detect workers that have different data."""
        loss, sums = self._call_gradient(gradient, values, 0, 1)
        fingerprint = loss + sum(float(np.abs(grad).sum(dtype=np.float64)) for grad in sums.values())
        return fingerprint if math.isfinite(fingerprint) else 0.0  # the first work item reports the error

    def _call_gradient(
        self, gradient: LossAndGradient, values: dict[str, Array], start: int, stop: int
    ) -> tuple[float, dict[str, Array]]:
        """Call the script's gradient function on rows [start, stop) and validate its result."""
        result: Any = gradient(values, np.arange(start, stop))
        if not isinstance(result, tuple) or len(result) != 2:
            raise ConfigError(f"minimize: gradient: expected (loss, gradients by name), got {type(result).__name__}")
        return checked_number("minimize: gradient: loss", result[0]), self._checked_sums(result[1])

    def _check_sum(self, gradient: LossAndGradient, values: dict[str, Array]) -> None:
        """Use the first two rows to reject a function that returns means, which would stop the solver too early."""
        both, *single = (self._call_gradient(gradient, values, *rows) for rows in ((0, 2), (0, 1), (1, 2)))
        pairs = {"loss": tuple(np.array(result[0]) for result in (both, *single))}
        pairs |= {f"gradient of {name!r}": tuple(result[1][name] for result in (both, *single)) for name in both[1]}
        for quantity, (combined, first, second) in pairs.items():
            if _is_mean(combined, first, second):
                raise ConfigError(
                    f"minimize: gradient: {quantity}: expected the sum over the given rows, got their mean or a value "
                    "that does not depend on them. Multiply a mean by len(rows)."
                )

    def _log_loss(self, progress: WorkItem | MinimizeResult) -> None:
        if progress.loss is not None:
            self._logged_step = progress.steps
            self._worker.reports.log(("loss",), (progress.loss,))

    def _checked_sums(self, grads: Any) -> dict[str, Array]:
        """Check that there is one gradient per trainable parameter, and convert each to its master dtype."""
        by_name, sums = checked_mapping("minimize: gradient", grads), {}
        trainable = {parameter.name: parameter for parameter in self._worker.keyspace.parameters if parameter.trainable}
        if by_name.keys() != trainable.keys():
            raise ConfigError(f"minimize: gradient: expected gradients of {sorted(trainable)}, got {sorted(by_name)}")
        for name, parameter in trainable.items():
            sums[name] = np.asarray(by_name[name], parameter.master)
            if sums[name].shape != parameter.shape:
                got = f"{parameter.shape}, got {sums[name].shape}"
                raise ConfigError(f"minimize: gradient of {name!r}: expected shape {got}")
        return sums


def _is_mean(combined: Array, first: Array, second: Array) -> bool:
    """Return whether `combined` is the mean of the other two. Zero is inconclusive and returns False."""
    size = float(np.abs(combined).sum())
    return 0 < size < math.inf and float(np.abs(combined - (first + second) / 2).sum()) <= RELATIVE_TOLERANCE * size


def _checked_settings(examples: Any, portion: Any, steps: Any, memory: Any, tolerance: Any) -> LbfgsSettings:
    """Validate the arguments of `minimize` and build the solver settings."""
    rows = 0 if portion is None else _checked_count("portion", portion, COUNT_MAX)
    threshold = checked_number("minimize: tolerance", tolerance)
    if not 0 <= threshold < math.inf:
        raise ConfigError(f"minimize: tolerance: expected a finite number >= 0, got {tolerance!r}")
    counts = _checked_count("steps", steps, COUNT_MAX), _checked_count("memory", memory, MEMORY_MAX)
    return LbfgsSettings(_checked_count("examples", examples, COUNT_MAX), rows, *counts, threshold)


def _checked_count(name: str, value: Any, maximum: int) -> int:
    if not isinstance(value, int | np.integer) or not 1 <= value <= maximum:
        raise ConfigError(f"minimize: {name}: expected an integer from 1 to {maximum}, got {value!r}")
    return int(value)
