"""The server optimizer interface: a frozen dataclass with an in-place, element-wise update.

Shape suffixes in this package: `_N` elements of a slice, `_B` elements of a block, `_U` distinct table rows.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from ps.kernels.embedding_rows import RowStore, UInt32
from ps.types import Float, Float32


@dataclass(frozen=True, slots=True)
class Step:
    """Per-commit inputs to `Optimizer.update`, computed by the shard for one slice.

    Attributes:
        lr: Effective learning rate, including the schedule, the slice's `lr_scale` and, for asynchronous commits, 1 /
            live workers.
        weight_decay: Weight decay coefficient for this slice.
        number: The slice's step count, starting at 1 (Adam's t).
        staleness: Age of the gradient, in commits.
        base_N: The parameter values that the gradient was computed on, or None unless the optimizer sets `needs_base`.
    """

    lr: float
    weight_decay: float = 0.0
    number: int = 1
    staleness: int = 0
    base_N: Float | None = None


@dataclass(frozen=True)
class Optimizer(ABC):
    """Base class of server-side optimizers.

    Updates must be element-wise, so that results are bitwise identical however parameters are sliced. All arithmetic
    uses the slice's dtype, float32 or float64.
    """

    lr: Annotated[float, Field(gt=0)]  # learning rate for one step per clock on the mean gradient of all workers
    weight_decay: Annotated[float, Field(ge=0)] = 0.0  # weight decay coefficient; can be overridden per parameter

    PER_CLOCK: ClassVar[bool] = False  # whether the optimizer requires exactly one gradient commit per clock
    IMPLIES: ClassVar[str] = "none"  # default push and pull codec; `{option}` expands to that option's value
    STATE: ClassVar[tuple[str, ...]] = ()  # names of the state arrays, each slice-sized and initially zero
    TAKES: ClassVar[Literal["mean", "sum"]] = "mean"  # how the weighted gradients of a commit are combined

    @property
    def state(self) -> tuple[str, ...]:
        """The names of this optimizer's state arrays, including those of any optimizer that it wraps."""
        return self.STATE

    @property
    def adds_up(self) -> bool:
        """Whether separate steps on several gradients move the parameters as far in total as one step on their sum.

        If so, a worker can anticipate the servers' steps in its cache.
        """
        return False

    @property
    def needs_base(self) -> bool:
        """Whether `update` needs `Step.base_N`, which makes the server retain the values last sent to each worker."""
        return False

    @abstractmethod
    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        """Apply one optimizer step to a slice.

        All arrays are flat and have the same dtype and length, which may be zero.

        Args:
            w_N: Current parameter values.
            grad_N: The aggregated gradient. Read-only.
            state: State arrays in the order of `self.state`, updated in place.
            out_N: Receives the new values. May be `w_N`.
            step: Learning rate and other inputs for this commit.
        """

    @classmethod
    def takes_rows(cls) -> bool:
        """Return whether the optimizer supports embedding tables.

        A subclass that overrides `update` must also override `update_rows`, or the two could disagree.
        """
        definers = [next(base for base in cls.__mro__ if name in vars(base)) for name in ("update_rows", "update")]
        return definers[0] is not Optimizer and issubclass(*definers)

    def update_rows(self, rows: RowStore, number_U: UInt32, grad: Float32, step: Step) -> None:
        """Apply the equivalent of `update` to selected rows of an embedding table.

        Rows without a gradient are skipped, so implement this only if a zero gradient changes neither values nor state.

        Args:
            rows: Row storage, holding the values followed by the state arrays.
            number_U: Numbers of the rows to update.
            grad: One gradient row per row number, flattened.
            step: Learning rate and other inputs for this commit.
        """
        raise NotImplementedError
