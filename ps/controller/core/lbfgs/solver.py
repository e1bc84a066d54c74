"""L-BFGS with a backtracking line search, written as a generator that yields requests and receives their results.

The solver sees only losses and dot products; the vectors stay on the shards. It minimizes the mean loss over all
examples.
"""

from __future__ import annotations

import math
from collections.abc import Generator
from typing import NamedTuple, TypeAlias, TypeVar

from ps.controller.core.lbfgs.two_loop import GRADIENT, History, Pairs
from ps.messages import POINT, SUM, VALUES, Term

BEST = 3  # id of the vector that holds the last accepted point
ROUNDING = 2.0**-52  # relative changes of the loss below this are lost to rounding
ARMIJO_C1 = 1e-4  # sufficient-decrease constant of the Armijo condition
TRIALS_MAX = 12  # trial points per line search
SHRINK_MAX, SHRINK_MIN = 0.5, 0.1  # bounds on the factor that shrinks a rejected step
GROWTH, LENGTH_MAX = 4.0, 1e10  # growth factor and limit of the step length where the loss is linear or concave

T = TypeVar("T")


class SolverRequest(NamedTuple):
    """Linear combinations for the shards to compute, followed by either dot products or a pass over the data."""

    terms: tuple[Term, ...]
    dots: Pairs = ()
    is_pass: bool = False


# The generator is sent the requested dot products or, after a pass, the total loss (infinite if any example's loss is
# not finite).
SolverSteps: TypeAlias = Generator[SolverRequest, list[float], T]


class LbfgsSolver:
    """The state of one L-BFGS minimization.

    Args:
        steps: Maximum number of steps.
        memory: Number of curvature pairs to keep.
        tolerance: Stop when the gradient's 2-norm is at most this.
    """

    def __init__(self, examples: int, steps: int, memory: int, tolerance: float) -> None:
        self._examples, self._max_steps, self._tolerance = examples, steps, tolerance
        self._history = History(memory)
        self._min_length = 0.0  # lower bound on the first step length of the next line search
        self.loss = math.inf  # loss at the best point; infinite until the first pass
        self.steps = self.passes = 0
        self.stop_reason = ""

    def run(self) -> SolverSteps[None]:
        """Minimize from the shards' current weights, and set `stop_reason` when finished."""
        self.loss = yield from self._evaluate((Term(BEST, 1.0, VALUES), Term(POINT, 1.0, VALUES)))
        yield from self._update_history((), ())
        while not self.stop_reason:
            norm = math.sqrt(self._history.dot(GRADIENT, GRADIENT))
            if norm <= self._tolerance:
                self.stop_reason = f"the gradient is small: its norm is {norm:.3g}"
            elif self.steps == self._max_steps:
                self.stop_reason = f"reached the limit of {self._max_steps} steps"
            else:
                yield from self._step(norm)

    def _step(self, norm: float) -> SolverSteps[None]:
        """Take one step, shortening it until the loss decreases sufficiently."""
        direction = self._history.direction()
        slope = self._history.dot_combination(GRADIENT, direction)
        if not slope < 0:
            self._history.clear()
            direction, slope = {GRADIENT: -1.0}, -(norm**2)
        length = 1.0 if self._history else min(1.0, 1 / norm)
        length, self._min_length = max(length, self._min_length), 0.0
        for _ in range(TRIALS_MAX):
            if -length * slope <= ROUNDING * abs(self.loss):
                break  # the decrease would be lost to rounding
            steps = [Term(POINT, length * factor, vector) for vector, factor in direction.items()]
            loss = yield from self._evaluate((Term(POINT, 1.0, BEST), *steps))
            if loss <= self.loss + ARMIJO_C1 * length * slope:
                s, y = self._history.next_pair
                yield from self._accept(loss)
                # Without positive curvature the history cannot rescale the direction, and backtracking only shortens.
                if self._history.dot(s, y) <= 0:
                    self._min_length = min(GROWTH * length, LENGTH_MAX)
                return
            shrink = -length * slope / (2 * (loss - self.loss - length * slope))  # minimum of the fitted parabola
            length *= min(max(shrink, SHRINK_MIN), SHRINK_MAX)
        if not self._history:
            at_start = "no step lowers the loss: this is a minimum, or the gradient does not match the loss"
            self.stop_reason = "no step lowers the loss any more" if self.steps else at_start
        self._history.clear()

    def _evaluate(self, terms: tuple[Term, ...]) -> SolverSteps[float]:
        """Move to a trial point and return its mean loss."""
        [total] = yield SolverRequest(terms, is_pass=True)
        self.passes += 1
        return total / self._examples

    def _accept(self, loss: float) -> SolverSteps[None]:
        """Accept the trial point and compute its curvature pair."""
        self.loss, self.steps, (s, y) = loss, self.steps + 1, self._history.next_pair
        step = Term(s, 1.0, POINT), Term(s, -1.0, BEST), Term(BEST, 1.0, POINT)
        change = Term(y, 1 / self._examples, SUM), Term(y, -1.0, GRADIENT)
        yield from self._update_history((s, y), (*step, *change))

    def _update_history(self, new: tuple[int, ...], terms: tuple[Term, ...]) -> SolverSteps[None]:
        """Compute the gradient at the current point and the dot products involving it and the other new vectors."""
        pairs = self._history.required_dots((*new, GRADIENT))
        dots = yield SolverRequest((*terms, Term(GRADIENT, 1 / self._examples, SUM)), pairs)
        self._history.update(pairs, dots)
