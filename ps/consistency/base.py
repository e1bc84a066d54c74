"""The consistency model interface: a read gate, a commit policy and a communication schedule.

Arrays with the suffix `_E` have one entry per slice in the request.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import ClassVar, Literal

import numpy as np

from ps.types import Bool, Int64

UNREACHABLE = 1 << 40  # a clock or version larger than any run reaches


@dataclass(frozen=True, slots=True)
class OnArrival:
    """Asynchronous commit policy: each push is applied immediately as a separate commit.

    Attributes:
        rate: Learning-rate multiplier, usually 1 / number of live workers.
    """

    rate: float


@dataclass(frozen=True, slots=True)
class Gather:
    """Synchronous commit policy: the pushes of a round are aggregated into one commit.

    Attributes:
        quorum: Number of workers that must finish a round before it is committed.
        by: How a push is assigned to a round. With "clock", the round is the slice's clock // `clocks`, and every live
            worker takes part in every round. With "version", it is the version that the gradient was computed on; a
            late push is rejected, and its worker continues from the newer version.
        clocks: Clocks per round.
    """

    quorum: int
    by: Literal["clock", "version"] = "clock"
    clocks: int = 1


@dataclass(frozen=True, slots=True)
class Cadence:
    """A worker's communication schedule. Calls between scheduled exchanges use the worker's cache.

    Attributes:
        push_every: Clocks between pushes.
        pull_every: Clocks between pulls.
        carries: Content of a push: the accumulated "gradient", or a "delta" (the pseudo-gradient: parameters at the
            last pull minus the current local ones), which the server optimizer treats as a gradient.
        local_lr: Learning rate at which each `push` call updates the cache. None disables local steps, unless `follows`
            is set.
        elastic: Elastic averaging coefficient. If set, pulls never overwrite the local parameters. After each round,
            elastic * (local - server parameters) is subtracted locally and added on the servers.
        fragments: Number of groups to which slices are assigned round-robin, in registration order. The groups end
            their rounds in turn, `stretch` clocks apart.
        overlap: Clocks between the end of a round and merging its result, which is prefetched meanwhile.
        mix: Weight of the local parameters when the result of a round is merged.
        lazy: Serve pulls from the cache for as long as the cached version passes the read gate.
        follows: Update the cache as the servers would if all workers had this worker's gradient.
        stretch: Clocks between two exchanges of a worker, `push_every // fragments` (derived).
        steps_locally: Whether the cache includes this worker's own steps between pulls (derived).
        accumulates: Whether pushes accumulate on the worker and are sent by `tick` (derived).
    """

    push_every: int = 1
    pull_every: int = 1
    carries: Literal["gradient", "delta"] = "gradient"
    local_lr: float | None = None
    elastic: float | None = None
    fragments: int = 1
    overlap: int = 0
    mix: float = 0.0
    lazy: bool = False
    follows: bool = False
    stretch: int = field(init=False, repr=False, compare=False)
    steps_locally: bool = field(init=False, repr=False, compare=False)
    accumulates: bool = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "stretch", self.push_every // self.fragments)
        object.__setattr__(self, "steps_locally", self.local_lr is not None or self.follows)
        object.__setattr__(self, "accumulates", self.push_every > 1 or self.carries == "delta")

    def shift_E(self, slice_E: Int64) -> Int64:
        """Return the offset, in clocks, that staggers the rounds of each given slice id.

        Clock c belongs to round (c + offset) // push_every. Fragment p (slices p, p + fragments, ...) therefore ends
        its rounds at the clocks c with (c - p * stretch) % push_every == 0.
        """
        shift_E: Int64 = -(slice_E % self.fragments) * self.stretch % self.push_every
        return shift_E


@dataclass(frozen=True)
class Consistency(ABC):
    """Base class of consistency models. Methods must be pure, because both servers and workers evaluate them."""

    OPTIMIZER: ClassVar[str] = "sgd:lr=0.1"  # server optimizer used when neither the run nor the script sets one
    # True if `gate` depends only on clocks, so blocked reads are rechecked only when the minimum clock advances.
    BY_CLOCKS: ClassVar[bool] = False

    def __init_subclass__(cls) -> None:
        if "gate" in cls.__dict__ and "BY_CLOCKS" not in cls.__dict__:
            cls.BY_CLOCKS = False  # an overriding `gate` does not inherit the base class's guarantee

    @property
    def cadence(self) -> Cadence:
        """The schedule on which workers push and pull; by default, every clock."""
        return Cadence()

    @property
    def waits_for_clocks(self) -> bool:
        """Whether a pull or a round can block until another worker has finished a particular clock."""
        if isinstance(decision := self.commit(1), Gather):
            return decision.by == "clock"
        far, zero = np.array([UNREACHABLE]), np.zeros(1, np.int64)
        return not self.gate(far, zero, far, False).all()

    @abstractmethod
    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        """Return, for each slice, whether a worker may read it now.

        Each result must depend only on that slice's inputs. A blocked slice is evaluated again when they change.

        Args:
            clock_E: The worker's clock on each slice, plus the offset from `Cadence.shift_E`.
            min_clock_E: The minimum finished clock over all live workers.
            version_E: The number of commits of each slice.
            first: Whether the worker has the lowest live rank.
        """

    @abstractmethod
    def commit(self, live: int) -> OnArrival | Gather:
        """Return the policy by which servers commit pushes.

        Args:
            live: The current number of live workers, at least 1.
        """
