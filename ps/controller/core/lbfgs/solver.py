"""L-BFGS with a backtracking line search, written as a state machine that issues requests and receives their results.

The solver sees only losses and dot products; the vectors stay on the shards. It minimizes the mean loss over all
examples.
"""

from __future__ import annotations

import math
from collections.abc import Generator
from dataclasses import dataclass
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


SolverSteps: TypeAlias = Generator[SolverRequest, list[float], T]  # kept because its name is released


@dataclass
class LineSearch:
    """The search along one direction, which is given as coefficients by vector id."""

    direction: dict[int, float]
    slope: float
    length: float  # of the step to the current trial point
    trials: int = 0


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
        self._search: LineSearch | None = None  # None until the first step
        self._awaited_dots: Pairs = ()  # empty during a pass
        self.loss = math.inf  # loss at the best point; infinite until the first pass
        self.steps = self.passes = 0
        self.stop_reason = ""

    def start(self) -> SolverRequest:
        """Return the first request, which evaluates the shards' current weights."""
        return SolverRequest((Term(BEST, 1.0, VALUES), Term(POINT, 1.0, VALUES)), is_pass=True)

    def advance(self, reply: list[float]) -> SolverRequest | None:
        """Return the next request, or set `stop_reason` and return None.

        Args:
            reply: The requested dot products or, after a pass, the total loss (infinite if any example's loss is not
                finite).
        """
        if self._awaited_dots:
            return self._on_dots(reply)
        [total] = reply
        self.passes += 1
        if self._search is not None:
            return self._on_trial(self._search, total / self._examples)
        self.loss = total / self._examples
        return self._update_history((), ())

    def _on_dots(self, dots: list[float]) -> SolverRequest | None:
        s, y = self._history.next_pair
        self._history.update(self._awaited_dots, dots)
        self._awaited_dots = ()
        # Without positive curvature the history cannot rescale the direction, and backtracking only shortens.
        if self._search is not None and self._history.dot(s, y) <= 0:
            self._min_length = min(GROWTH * self._search.length, LENGTH_MAX)
        return self._begin_step()

    def _begin_step(self) -> SolverRequest | None:
        """Start a line search, unless the minimization is complete."""
        norm = math.sqrt(self._history.dot(GRADIENT, GRADIENT))
        if norm <= self._tolerance:
            self.stop_reason = f"the gradient is small: its norm is {norm:.3g}"
        elif self.steps == self._max_steps:
            self.stop_reason = f"reached the limit of {self._max_steps} steps"
        if self.stop_reason:
            return None
        direction = self._history.direction()
        slope = self._history.dot_combination(GRADIENT, direction)
        if not slope < 0:
            self._history.clear()
            direction, slope = {GRADIENT: -1.0}, -(norm**2)
        length = 1.0 if self._history else min(1.0, 1 / norm)
        self._search, self._min_length = LineSearch(direction, slope, max(length, self._min_length)), 0.0
        return self._try_length(self._search)

    def _try_length(self, search: LineSearch) -> SolverRequest | None:
        """Evaluate the next trial point. If the search has failed, start another one without the history."""
        is_lost_to_rounding = -search.length * search.slope <= ROUNDING * abs(self.loss)
        if search.trials < TRIALS_MAX and not is_lost_to_rounding:
            search.trials += 1
            steps = [Term(POINT, search.length * factor, vector) for vector, factor in search.direction.items()]
            return SolverRequest((Term(POINT, 1.0, BEST), *steps), is_pass=True)
        if not self._history:
            at_start = "no step lowers the loss: this is a minimum, or the gradient does not match the loss"
            self.stop_reason = "no step lowers the loss any more" if self.steps else at_start
            return None
        self._history.clear()
        return self._begin_step()

    def _on_trial(self, search: LineSearch, loss: float) -> SolverRequest | None:
        """Accept the trial point if the loss has decreased sufficiently, or else shorten the step."""
        length, slope = search.length, search.slope
        if loss <= self.loss + ARMIJO_C1 * length * slope:
            return self._accept(loss)
        shrink = -length * slope / (2 * (loss - self.loss - length * slope))  # minimum of the fitted parabola
        search.length *= min(max(shrink, SHRINK_MIN), SHRINK_MAX)
        return self._try_length(search)

    def _accept(self, loss: float) -> SolverRequest:
        """Accept the trial point and compute its curvature pair."""
        self.loss, self.steps, (s, y) = loss, self.steps + 1, self._history.next_pair
        step = Term(s, 1.0, POINT), Term(s, -1.0, BEST), Term(BEST, 1.0, POINT)
        change = Term(y, 1 / self._examples, SUM), Term(y, -1.0, GRADIENT)
        return self._update_history((s, y), (*step, *change))

    def _update_history(self, new: tuple[int, ...], terms: tuple[Term, ...]) -> SolverRequest:
        """Compute the gradient at the current point and the dot products involving it and the other new vectors."""
        self._awaited_dots = self._history.required_dots((*new, GRADIENT))
        return SolverRequest((*terms, Term(GRADIENT, 1 / self._examples, SUM)), self._awaited_dots)
