"""DC-ASGD kernels, which correct a gradient for the change in parameters since the worker pulled them.

The correction has the form out = g * (1 + f). Unchanged parameters then give f = 0 and exactly g, the correction never
forms g * g and cannot overflow through it, and clipping it to |g| becomes |f| <= 1. All arrays have shape (n,), and
`out` must not alias an input.
"""

from __future__ import annotations

import numpy as np

from ps.kernels.blockwise import blocks, cast
from ps.kernels.optimizers import update_mean_square
from ps.types import Float


@np.errstate(all="ignore")
def compensate(w: Float, grad: Float, base: Float, out: Float, lam: float) -> None:
    """Compute the delay-compensated gradient out = g * (1 + clip(lam * g * (w - base), -1, 1))."""
    lam_, one = cast(w, lam, 1.0)
    for w_B, g_B, base_B, out_B in blocks(w, grad, base, out):
        np.subtract(w_B, base_B, out=out_B)
        np.multiply(out_B, lam_, out=out_B)
        _apply_factor(g_B, out_B, one)


@np.errstate(all="ignore")
def compensate_adaptive(
    w: Float, grad: Float, base: Float, mean_square: Float, out: Float, lam: float, decay: float, eps: float
) -> None:
    """Update m = decay * m + (1 - decay) * (g * g), then apply `compensate` with strength lam / sqrt(m + eps)."""
    lam_, old_weight, new_weight, epsilon, one = cast(w, lam, decay, 1.0 - decay, eps, 1.0)
    for w_B, g_B, base_B, m_B, out_B, t_B in blocks(w, grad, base, mean_square, out, scratch=1):
        update_mean_square(m_B, g_B, old_weight, new_weight, t_B)
        np.add(m_B, epsilon, out=t_B)
        np.sqrt(t_B, out=t_B)
        np.subtract(w_B, base_B, out=out_B)
        np.multiply(out_B, lam_, out=out_B)
        np.divide(out_B, t_B, out=out_B)
        _apply_factor(g_B, out_B, one)


def _apply_factor(g_B: Float, out_B: Float, one: np.floating) -> None:
    """Compute out = g * (1 + clip(out * g, -1, 1))."""
    np.multiply(out_B, g_B, out=out_B)
    np.minimum(out_B, one, out=out_B)
    np.maximum(out_B, -one, out=out_B)
    np.add(out_B, one, out=out_B)
    np.multiply(out_B, g_B, out=out_B)
