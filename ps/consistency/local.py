"""Local SGD and DiLoCo: workers take H local steps, then push the parameter change as a pseudo-gradient."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from ps.consistency.async_ import Asynchronous
from ps.consistency.base import Cadence, Consistency, Gather
from ps.types import Bool, Int64


@dataclass(frozen=True)
class LocalSteps(Consistency):
    """Synchronous local SGD: each worker takes `every` local steps, then pushes the pseudo-gradient theta - theta_k.

    Local steps use `local_lr` or the script's own optimizer. The default server optimizer, `sgd:lr=1`, gives model
    averaging (Stich, ICLR 2019); `nesterov:lr=0.7,decay=0.9` gives DiLoCo (Douillard et al., arXiv 2311.08105). With
    every=1 and plain SGD steps, this is equivalent to `bsp`.

    fragments > 1 gives Streaming DiLoCo (Douillard et al., arXiv 2501.18512), which sends one group of slices at a
    time: fragment p ends its rounds at the clocks c with (c - p * every / fragments) % every == 0. With overlap > 0,
    the worker keeps training during an exchange, and `overlap` clocks later sets its parameters to mix * local + (1 -
    mix) * server.
    """

    local_lr: Annotated[float, Field(ge=0)] = 0.0  # local learning rate; 0: the script calls `Client.step_to`
    every: Annotated[int, Field(ge=1)] = 20  # local steps between synchronizations of a slice (H)
    fragments: Annotated[int, Field(ge=1)] = 1  # number of slice groups that synchronize in turn
    overlap: Annotated[int, Field(ge=0)] = 0  # clocks of training that overlap with a synchronization
    mix: Annotated[float | None, Field(ge=0, lt=1)] = None  # local merge weight; None: 0.5 with overlap, else 0

    OPTIMIZER: ClassVar[str] = "sgd:lr=1"  # applies the full mean pseudo-gradient

    def __post_init__(self) -> None:
        if self.every % self.fragments:
            raise ValueError(
                f"fragments: expected a divisor of every={self.every}, so that they take turns evenly, got "
                f"{self.fragments}"
            )
        if self.overlap and self.overlap >= self.cadence.stretch:
            raise ValueError(
                f"overlap: expected fewer clocks than the {self.cadence.stretch} between two exchanges (every / "
                f"fragments), got {self.overlap}"
            )

    @property
    def cadence(self) -> Cadence:
        mix = (0.5 if self.overlap else 0.0) if self.mix is None else self.mix
        return Cadence(
            self.every,
            self.every,
            carries="delta",
            local_lr=self.local_lr,
            fragments=self.fragments,
            overlap=self.overlap,
            mix=mix,
        )

    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return version_E >= clock_E // self.every

    def commit(self, live: int) -> Gather:
        return Gather(quorum=live, clocks=self.every)


@dataclass(frozen=True)
class AsyncLocalSteps(Asynchronous):
    """Asynchronous local SGD: a worker's pseudo-gradient is committed after `every` steps without waiting for others.

    With the server optimizer `delayed_nesterov:lr=0.7,decay=0.9,period=WORKERS`, this is asynchronous DiLoCo (Liu et
    al., arXiv 2401.09135); `ps.data.leased(balanced=True)` provides the paper's dynamic local updates. With one worker,
    it is equivalent to `local`.
    """

    local_lr: Annotated[float, Field(ge=0)] = 0.0  # local learning rate; 0: the script calls `Client.step_to`
    every: Annotated[int, Field(ge=1)] = 20  # local steps between synchronizations (H)

    OPTIMIZER: ClassVar[str] = "sgd:lr=1"  # applies each pseudo-gradient divided by the number of workers

    @property
    def cadence(self) -> Cadence:
        return Cadence(self.every, self.every, carries="delta", local_lr=self.local_lr)
