"""Optimizer wrappers, which modify the gradient or the step before delegating to another optimizer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from ps.errors import ConfigError
from ps.optim.base import Optimizer, Step
from ps.types import Float


@dataclass(frozen=True)
class Wrapper(Optimizer):
    """Base class of optimizer wrappers. Subclasses override `update` and call the inner optimizer from it.

    A wrapper's state arrays precede those of the inner optimizer and must have different names.

    Attributes:
        inner: The wrapped optimizer, which also supplies `lr` and `weight_decay`.
    """

    inner: Optimizer
    lr: float = field(init=False)
    weight_decay: float = field(init=False)

    def __post_init__(self) -> None:
        check_wrappable(type(self).__name__, self.inner)
        object.__setattr__(self, "lr", self.inner.lr)
        object.__setattr__(self, "weight_decay", self.inner.weight_decay)

    @property
    def state(self) -> tuple[str, ...]:
        """The names of the wrapper's state arrays, followed by those of the inner optimizer."""
        return (*self.STATE, *self.inner.state)

    @property
    def needs_base(self) -> bool:
        return self.inner.needs_base

    @property
    def adds_up(self) -> bool:
        return self.inner.adds_up

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        """Apply the inner optimizer, passing it only its own state arrays."""
        self.inner.update(w_N, grad_N, state[len(self.STATE) :], out_N, step)


def check_wrappable(name: str, inner: Optimizer) -> None:
    """Raise ConfigError if `inner` sums pushes directly, which leaves a wrapper no gradient or rate to adjust."""
    if inner.TAKES == "sum":
        raise ConfigError(
            f"optimizer: {name} cannot wrap {type(inner).__name__}, which adds pushes directly to the parameters. "
            "Remove the wrapper, or use a gradient-based optimizer such as sgd:lr=0.1."
        )
