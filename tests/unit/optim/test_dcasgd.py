"""DC-ASGD is a no-op without parameter drift, exact on a quadratic, and bounded by |g|."""

from __future__ import annotations

from collections import deque

import numpy as np
import pytest

from ps.optim import optimizer
from ps.optim.base import Optimizer, Step
from ps.optim.dcasgd import DelayCompensated
from ps.optim.sgd import Sgd

INNER = ("sgd:lr=0.1", "momentum:lr=0.1", "adam:lr=0.1")
N = 1000


def run_commits(opt: Optimizer, drift: float | None = None) -> bytes:
    """Return the values and inner state after three commits. `drift` scales w - base; None omits the base."""
    rng = np.random.default_rng(3)
    w_N = rng.standard_normal(N).astype(np.float32)
    state = [np.zeros(N, np.float32) for _ in opt.state]
    for number in range(1, 4):
        grad_N, noise_N = rng.standard_normal((2, N)).astype(np.float32)
        grad_N[:2] = (0.0, -0.0)
        base_N = None if drift is None else w_N + np.float32(drift) * noise_N
        opt.update(w_N, grad_N, state, w_N, Step(opt.lr, 0.0, number, 2, base_N))
    inner = state[1:] if opt.state[:1] == ("dcasgd_mean_square",) else state
    return b"".join(x.tobytes() for x in (w_N, *inner))


@pytest.mark.parametrize("mode", ["constant", "adaptive"])
@pytest.mark.parametrize("inner", INNER)
def test_equals_inner_optimizer_without_drift_lam_or_base(inner: str, mode: str) -> None:
    plain = run_commits(optimizer(inner))
    compensated = optimizer(f"dcasgd:lam=1,mode={mode}+{inner}")
    assert compensated.needs_base
    assert run_commits(compensated, drift=0.0) == plain
    assert run_commits(compensated, drift=None) == plain
    assert run_commits(optimizer(f"dcasgd:lam=0,mode={mode}+{inner}"), drift=1.0) == plain
    assert run_commits(compensated, drift=1.0) != plain


@pytest.mark.parametrize("mode", ["constant", "adaptive"])
def test_compensated_gradient_matches_formula(mode: str) -> None:
    rng = np.random.default_rng(4)
    opt = optimizer(f"dcasgd:lam=0.3,mode={mode}+sgd:lr=0.1")
    w, m = rng.standard_normal(N), np.zeros(N)
    w_N, state = w.copy(), [np.zeros(N) for _ in opt.state]
    for number in range(1, 5):
        g, base = rng.standard_normal(N), rng.standard_normal(N)
        opt.update(w_N, g, state, w_N, Step(0.1, 0.0, number, 1, base))
        m = 0.95 * m + 0.05 * g**2
        lam = 0.3 if mode == "constant" else 0.3 / np.sqrt(m + 1e-7)
        w = w - 0.1 * (g + np.clip(lam * g * g * (w - base), -np.abs(g), np.abs(g)))
        np.testing.assert_allclose(w_N, w, rtol=1e-12, atol=1e-13)


def test_true_hessian_cancels_delay_on_quadratic() -> None:
    """For f = h x^2 / 2, lr * h = 0.72 and delay 3, plain SGD diverges, while DC-ASGD matches undelayed SGD."""
    lr, tau = 0.1, 3
    for h, start in ((7.2, 1.0), (7.2, -5.0), (0.5, 2.0)):
        x = delayed = plain = start
        history, plain_history = deque([start] * (tau + 1), tau + 1), deque([start] * (tau + 1), tau + 1)
        for number in range(1, 20):
            base = history[0]
            grad_N, w_N = np.array([h * base]), np.array([delayed])
            exact = DelayCompensated(Sgd(lr=lr), lam=h / float(grad_N[0]) ** 2)  # lam * g * g is the Hessian
            exact.update(w_N, grad_N, [], w_N, Step(lr, number=number, staleness=tau, base_N=np.array([base])))
            delayed, x, plain = float(w_N[0]), x - lr * h * x, plain - lr * h * plain_history[0]
            history.append(delayed)
            plain_history.append(plain)
            assert delayed == pytest.approx(x, rel=1e-9, abs=1e-12)
        assert abs(plain) > abs(start) or h < 1


def test_correction_is_clipped_to_gradient_magnitude() -> None:
    rng = np.random.default_rng(5)
    g, distant_base = rng.standard_normal(N).astype(np.float32), (1e6 * rng.standard_normal(N)).astype(np.float32)
    for spec in ("dcasgd:lam=1e9+sgd:lr=1", "dcasgd:lam=1e9,mode=adaptive+sgd:lr=1"):
        opt = optimizer(spec)
        out_N, w_N = np.empty(N, np.float32), np.zeros(N, np.float32)
        opt.update(w_N, g, [np.zeros(N, np.float32) for _ in opt.state], out_N, Step(1.0, base_N=distant_base))
        step_size = np.abs(out_N)  # |g + correction|
        assert (np.isclose(step_size, 0) | np.isclose(step_size, 2 * np.abs(g))).all()


def test_huge_gradient_without_drift_does_not_overflow() -> None:
    opt, w_N = optimizer("dcasgd:lam=0.04+sgd:lr=1"), np.zeros(1, np.float32)
    opt.update(w_N, np.array([1e30], np.float32), [], w_N, Step(1.0, base_N=np.zeros(1, np.float32)))
    assert w_N[0] == np.float32(-1e30)


def test_state_names_do_not_collide_with_inner_optimizer() -> None:
    assert optimizer("dcasgd:mode=adaptive+rmsprop:lr=1").state == ("dcasgd_mean_square", "mean_square")
