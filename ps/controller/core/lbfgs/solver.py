"""One minimisation by L-BFGS, as a talk: what it wants of the shards and of the data, and what it makes of the answers.

It sees losses and dot products, never a vector. What is minimised is the mean of the loss over all examples.
"""

from __future__ import annotations

import math
from collections.abc import Generator
from typing import NamedTuple, TypeAlias, TypeVar

from ps.controller.core.lbfgs.two_loop import GRADIENT, History, Pairs
from ps.messages import POINT, SUM, VALUES, Term

BEST = 3  # the vector of the last point that was taken
ROUNDING = 2.0**-52  # of the loss: what less would change is not seen
DECREASE = 1e-4  # of what the slope promises (Armijo)
TRIES = 12  # points along one direction
SHORTER, SHORTEST = 0.5, 0.1  # what is left of a step that was too long, at most and at least
GROWTH, LENGTH_MAX = 4.0, 1e10  # growth factor and limit of the step length where the loss is linear or concave

T = TypeVar("T")


class Wish(NamedTuple):
    """Vectors to make, then dot products to give; or, where the data is to be gone through, the loss at the point."""

    terms: tuple[Term, ...]
    dots: Pairs = ()
    is_pass: bool = False


# What is sent back are the dot products, or one number: the loss, infinity where that of some example is not finite.
Talk: TypeAlias = Generator[Wish, list[float], T]


class Descent:
    """steps: at most. tolerance: a gradient of this 2-norm is small enough."""

    def __init__(self, examples: int, steps: int, memory: int, tolerance: float) -> None:
        self._examples, self._most, self._tolerance = examples, steps, tolerance
        self._history = History(memory)
        self._min_length = 0.0  # lower bound on the first step length of the next line search
        self.loss = math.inf  # at the best point; infinity until it is known
        self.steps = self.passes = 0
        self.why = ""

    def talk(self) -> Talk[None]:
        """From the values that the shards have to the end; `why` then says what ended it."""
        self.loss = yield from self._pass((Term(BEST, 1.0, VALUES), Term(POINT, 1.0, VALUES)))
        yield from self._look((), ())
        while not self.why:
            norm = math.sqrt(self._history.dot(GRADIENT, GRADIENT))
            if norm <= self._tolerance:
                self.why = f"the gradient is small: its norm is {norm:.3g}"
            elif self.steps == self._most:
                self.why = f"all {self._most} steps are made"
            else:
                yield from self._step(norm)

    def _step(self, norm: float) -> Talk[None]:
        """Backtracking: shorter and shorter steps until one lowers the loss enough."""
        direction = self._history.direction()
        slope = self._history.with_sum(GRADIENT, direction)
        if not slope < 0:
            self._history.clear()
            direction, slope = {GRADIENT: -1.0}, -(norm**2)
        length = 1.0 if self._history else min(1.0, 1 / norm)
        length, self._min_length = max(length, self._min_length), 0.0
        for _ in range(TRIES):
            if -length * slope <= ROUNDING * abs(self.loss):
                break  # nobody could see it
            steps = [Term(POINT, length * factor, vector) for vector, factor in direction.items()]
            loss = yield from self._pass((Term(POINT, 1.0, BEST), *steps))
            if loss <= self.loss + DECREASE * length * slope:
                s, y = self._history.next
                yield from self._take(loss)
                # Without positive curvature the history cannot rescale the direction, and backtracking only shortens.
                if self._history.dot(s, y) <= 0:
                    self._min_length = min(GROWTH * length, LENGTH_MAX)
                return
            part = -length * slope / (2 * (loss - self.loss - length * slope))  # of a parabola through what is known
            length *= min(max(part, SHORTEST), SHORTER)
        if not self._history:
            wrong = "no step lowers the loss: this is a minimum, or the gradient is not that of this loss"
            self.why = "no step lowers the loss any more" if self.steps else wrong
        self._history.clear()

    def _pass(self, terms: tuple[Term, ...]) -> Talk[float]:
        """The mean loss at a new point."""
        [total] = yield Wish(terms, is_pass=True)
        self.passes += 1
        return total / self._examples

    def _take(self, loss: float) -> Talk[None]:
        """The point is the best one from now on."""
        self.loss, self.steps, (s, y) = loss, self.steps + 1, self._history.next
        step = Term(s, 1.0, POINT), Term(s, -1.0, BEST), Term(BEST, 1.0, POINT)
        change = Term(y, 1 / self._examples, SUM), Term(y, -1.0, GRADIENT)
        yield from self._look((s, y), (*step, *change))

    def _look(self, new: tuple[int, ...], terms: tuple[Term, ...]) -> Talk[None]:
        """At the gradient of the point, and at what else is new."""
        wanted = self._history.wanted((*new, GRADIENT))
        dots = yield Wish((*terms, Term(GRADIENT, 1 / self._examples, SUM)), wanted)
        self._history.take(wanted, dots)
