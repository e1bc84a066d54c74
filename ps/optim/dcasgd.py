"""Delay-compensated asynchronous SGD (DC-ASGD)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Literal

from pydantic import Field

from ps import kernels
from ps.optim.base import Step
from ps.optim.wrapper import Wrapper
from ps.types import Float

DECAY = 0.95  # decay rate of the mean squared gradient in adaptive mode
EPS = 1e-7  # added under the square root in adaptive mode


@dataclass(frozen=True)
class DelayCompensated(Wrapper):
    """Wrapper that corrects a stale gradient toward its value at the current parameters (Zheng et al., ICML 2017).

    With `base` the values that g was computed on, the inner optimizer receives

        g + clip(lam_t * g * g * (w - base), -|g|, |g|)

    In `constant` mode, lam_t = lam. In `adaptive` mode, m <- 0.95 * m + 0.05 * g * g and lam_t = lam / sqrt(m + 1e-7),
    where lam is typically 1 to 2.

    lam_t * g * g approximates the Hessian diagonal; the true Hessian would cancel the delay exactly on a quadratic.
    Clipping bounds the correction when w is far from base. If w == base, lam == 0 or base is unknown, the result is
    bitwise that of the inner optimizer.
    """

    lam: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.04  # strength of the correction
    mode: Literal["constant", "adaptive"] = "constant"  # adaptive divides lam by the running RMS of the gradient

    @property
    def state(self) -> tuple[str, ...]:
        """The inner optimizer's state names, preceded in adaptive mode by the mean squared gradient."""
        own_names = ("dcasgd_mean_square",) if self.mode == "adaptive" else ()
        return (*own_names, *self.inner.state)

    @property
    def needs_base(self) -> bool:
        return True

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        """Compensate the gradient and apply the inner optimizer, one block at a time."""
        own_count = len(state) - len(self.inner.state)
        if step.base_N is None:
            self.inner.update(w_N, grad_N, state[own_count:], out_N, step)
            return
        for w_B, g_B, base_B, out_B, *rest in kernels.blocks(w_N, grad_N, step.base_N, out_N, *state, scratch=1):
            *state_B, compensated_B = rest
            self._compensate(w_B, g_B, base_B, state_B[:own_count], compensated_B)
            self.inner.update(w_B, compensated_B, state_B[own_count:], out_B, replace(step, base_N=base_B))

    def _compensate(self, w_B: Float, g_B: Float, base_B: Float, own_state: Sequence[Float], out_B: Float) -> None:
        if self.mode == "constant":
            kernels.compensate(w_B, g_B, base_B, out_B, self.lam)
        else:
            kernels.compensate_adaptive(w_B, g_B, base_B, own_state[0], out_B, self.lam, DECAY, EPS)
