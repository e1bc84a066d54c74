"""Each optimizer matches a plain float64 NumPy implementation of its formula over several commits."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from ps.errors import ConfigError
from ps.optim import optimizer
from ps.optim.base import Optimizer, Step

F64 = NDArray[np.float64]
Oracle = Callable[[F64, F64, dict[str, F64], float, float, int], F64]  # w, g, state, lr, wd, t -> w
SIZES = (0, 1, 7, 32768, 32769)


def add(w: F64, g: F64, s: dict[str, F64], lr: float, wd: float, t: int) -> F64:
    return w + g


def sgd(w: F64, g: F64, s: dict[str, F64], lr: float, wd: float, t: int) -> F64:
    return w - lr * (g + wd * w)


def momentum(w: F64, g: F64, s: dict[str, F64], lr: float, wd: float, t: int) -> F64:
    s["velocity"] = 0.8 * s["velocity"] + g + wd * w
    return w - lr * s["velocity"]


def nesterov(w: F64, g: F64, s: dict[str, F64], lr: float, wd: float, t: int) -> F64:
    s["velocity"] = 0.8 * s["velocity"] + g + wd * w
    return w - lr * (g + wd * w + 0.8 * s["velocity"])


def delayed_nesterov(w: F64, g: F64, s: dict[str, F64], lr: float, wd: float, t: int) -> F64:
    """Apply the paper's update with a = period * lr, since the consistency model divides the rate by the workers."""
    period, c, mu = 3, 0.2, 0.8
    a, g = period * lr, g + wd * w
    s["gathered"] = s["gathered"] + g
    if t % period:
        return w - a * (c * mu * s["velocity"] + g / period)
    s["velocity"] = mu * s["velocity"] + s["gathered"] / period
    s["gathered"] = 0 * s["gathered"]
    return w - a * ((1 - c * period + c) * mu * s["velocity"] + g / period)


def adagrad(w: F64, g: F64, s: dict[str, F64], lr: float, wd: float, t: int) -> F64:
    g = g + wd * w
    s["square_sum"] = s["square_sum"] + g**2
    return w - lr * g / (s["square_sum"] ** 0.5 + 1e-3)


def rmsprop(w: F64, g: F64, s: dict[str, F64], lr: float, wd: float, t: int) -> F64:
    g = g + wd * w
    s["mean_square"] = 0.8 * s["mean_square"] + 0.2 * g**2
    return w - lr * g / (s["mean_square"] ** 0.5 + 1e-3)


def adam(w: F64, g: F64, s: dict[str, F64], lr: float, wd: float, t: int) -> F64:
    g = g + wd * w
    s["mean"] = 0.7 * s["mean"] + 0.3 * g
    s["mean_square"] = 0.95 * s["mean_square"] + 0.05 * g**2
    return w - lr * (s["mean"] / (1 - 0.7**t)) / ((s["mean_square"] / (1 - 0.95**t)) ** 0.5 + 1e-3)


def adamw(w: F64, g: F64, s: dict[str, F64], lr: float, wd: float, t: int) -> F64:
    return adam(w, g, s, lr, 0.0, t) - lr * wd * w


def ftrl(w: F64, g: F64, s: dict[str, F64], lr: float, wd: float, t: int) -> F64:
    """Apply the paper's update, in which z is not scaled by alpha = lr."""
    beta, l1, l2 = 0.5, 0.2, 0.1
    g = g + wd * w
    z = s["z"] / lr if t > 1 else -((beta / lr + l2) * w + np.sign(w) * l1)
    z = z + g - (np.sqrt(s["q"] + g**2) - np.sqrt(s["q"])) / lr * w
    s["z"], s["q"] = z * lr, s["q"] + g**2
    return np.where(np.abs(z) <= l1, 0.0, -(z - np.sign(z) * l1) / ((beta + np.sqrt(s["q"])) / lr + l2))


def onebit_adam(w: F64, g: F64, s: dict[str, F64], lr: float, wd: float, t: int) -> F64:
    """Apply Adam for two commits. Afterwards the second moment only grows where the step would exceed lr."""
    if t <= 2:
        return adam(w, g, s, lr, wd, t)
    s["mean"] = 0.7 * s["mean"] + 0.3 * (g + wd * w)
    mean = s["mean"] / (1 - 0.7**t)
    root = np.maximum(np.sqrt(s["mean_square"] / (1 - 0.95**2)), np.abs(mean))
    s["mean_square"] = root**2 * (1 - 0.95**2)
    return w - lr * mean / (root + 1e-3)


def unbounded_onebit_adam(w: F64, g: F64, s: dict[str, F64], lr: float, wd: float, t: int) -> F64:
    """Apply Adam for two commits, and then freeze the second moment."""
    if t <= 2:
        return adam(w, g, s, lr, wd, t)
    s["mean"] = 0.7 * s["mean"] + 0.3 * (g + wd * w)
    return w - lr * s["mean"] / (np.sqrt(s["mean_square"]) + 1e-3)


ORACLES: dict[str, Oracle] = {
    "add": add,
    "sgd:lr=0.05": sgd,
    "momentum:lr=0.05,decay=0.8": momentum,
    "nesterov:lr=0.05,decay=0.8": nesterov,
    "delayed_nesterov:lr=0.05,decay=0.8,period=3,c=0.2": delayed_nesterov,
    "adagrad:lr=0.05,eps=1e-3": adagrad,
    "rmsprop:lr=0.05,decay=0.8,eps=1e-3": rmsprop,
    "adam:lr=0.05,beta1=0.7,beta2=0.95,eps=1e-3": adam,
    "adamw:lr=0.05,beta1=0.7,beta2=0.95,eps=1e-3": adamw,
    "onebit_adam:lr=0.05,beta1=0.7,beta2=0.95,eps=1e-3,warmup=2": onebit_adam,
    "onebit_adam:lr=0.05,beta1=0.7,beta2=0.95,eps=1e-3,warmup=2,bounded=false": unbounded_onebit_adam,
    "ftrl:lr=0.05,beta=0.5,l1=0.2,l2=0.1": ftrl,
}


def run(opt: Optimizer, n: int, dtype: Any, wd: float, oracle: Oracle) -> tuple[list[Any], list[F64]]:
    """Return the values and state after five commits, from both the optimizer and the oracle."""
    rng = np.random.default_rng(n)
    w_N = rng.standard_normal(n).astype(dtype)
    got = [w_N, *(np.zeros(n, dtype) for _ in opt.state)]
    w, s = w_N.astype(np.float64), {name: np.zeros(n) for name in opt.state}
    for t in range(1, 6):
        grad_N = rng.standard_normal(n).astype(dtype)
        opt.update(got[0], grad_N, got[1:], got[0], Step(opt.lr, wd, t))
        w = oracle(w, grad_N.astype(np.float64), s, opt.lr, wd, t)
    return got, [w, *s.values()]


@pytest.mark.parametrize("wd", [0.0, 0.03])
@pytest.mark.parametrize("n", SIZES)
@pytest.mark.parametrize("spec", ORACLES)
def test_five_commits_follow_the_formula(spec: str, n: int, wd: float) -> None:
    for dtype, tolerance in ((np.float64, 1e-12), (np.float32, 2e-5)):
        got, expected = run(optimizer(spec), n, dtype, wd if spec != "add" else 0.0, ORACLES[spec])
        for a, b in zip(got, expected, strict=True):
            assert a.dtype == dtype
            np.testing.assert_allclose(a, b, rtol=tolerance, atol=tolerance)


def test_first_adam_step_is_lr_times_negative_gradient_sign() -> None:
    opt = optimizer("adam:lr=0.01")
    w_N = np.zeros(5, np.float32)
    grad_N = np.array([-300.0, -1e-3, 1e-3, 1.0, 1e9], np.float32)
    opt.update(w_N, grad_N, [np.zeros(5, np.float32), np.zeros(5, np.float32)], w_N, Step(opt.lr))
    np.testing.assert_allclose(w_N, -0.01 * np.sign(grad_N), rtol=1e-4)


def test_weight_decay_is_coupled_in_adam_and_decoupled_in_adamw() -> None:
    w_N, zero_N = np.ones(1), np.zeros(1)
    outs = {}
    for name in ("adam", "adamw"):
        out_N = np.empty(1)
        optimizer(f"{name}:lr=0.1").update(w_N, zero_N, [np.zeros(1), np.zeros(1)], out_N, Step(0.1, weight_decay=0.5))
        outs[name] = float(out_N[0])
    assert outs["adam"] == pytest.approx(1 - 0.1, rel=1e-6)  # Adam normalizes even a small decay to a full step
    assert outs["adamw"] == pytest.approx(1 - 0.1 * 0.5, rel=1e-12)


@pytest.mark.parametrize("wd", [0.0, 0.1])
def test_onebit_adam_freezes_second_moment_and_skips_unused_elements(wd: float) -> None:
    """An unused element has v = 0, so 1-bit quantization noise would otherwise cause an unbounded step."""
    opt = optimizer("onebit_adam:lr=0.1,warmup=1")
    w_N, state = np.ones(4, np.float32), [np.zeros(4, np.float32), np.zeros(4, np.float32)]
    opt.update(w_N, np.array([1, 0, -2, 0], np.float32), state, w_N, Step(0.1))
    frozen, unused = state[1].tobytes(), w_N[[1, 3]].tobytes()
    for t in range(2, 6):
        opt.update(w_N, np.full(4, 0.5, np.float32), state, w_N, Step(0.1, wd, t))
    assert state[1].tobytes() == frozen
    assert w_N[[1, 3]].tobytes() == unused and np.isfinite(w_N).all()


def test_onebit_adam_limits_the_step_of_an_element_that_wakes_after_the_warmup() -> None:
    opt = optimizer("onebit_adam:lr=0.1,warmup=1")
    w_N, state = np.zeros(2, np.float32), [np.zeros(2, np.float32), np.zeros(2, np.float32)]
    opt.update(w_N, np.array([1e-6, 1], np.float32), state, w_N, Step(0.1))
    for t in range(2, 6):
        before_N = w_N.copy()
        opt.update(w_N, np.ones(2, np.float32), state, w_N, Step(0.1, 0.0, t))
        np.testing.assert_allclose(before_N - w_N, 0.1, rtol=1e-5)  # Adam's step for a constant gradient


def test_nesterov_without_momentum_equals_sgd_bitwise() -> None:
    rng = np.random.default_rng(1)
    w_N, grad_N = rng.standard_normal(50).astype(np.float32), rng.standard_normal(50).astype(np.float32)
    a_N, b_N = np.empty_like(w_N), np.empty_like(w_N)
    optimizer("sgd:lr=0.7").update(w_N, grad_N, [], a_N, Step(0.7))
    optimizer("nesterov:lr=0.7,decay=0").update(w_N, grad_N, [np.zeros_like(w_N)], b_N, Step(0.7))
    assert a_N.tobytes() == b_N.tobytes()


@pytest.mark.parametrize("period", [1, 2, 5])
def test_delayed_nesterov_period_equals_one_nesterov_step_on_mean(period: int) -> None:
    rng, a = np.random.default_rng(period), 0.7
    delayed, plain = optimizer(f"delayed_nesterov:lr={a},decay=0.9,period={period}"), optimizer(f"nesterov:lr={a}")
    w_N = rng.standard_normal(20)
    expected_N, state, velocity_N = w_N.copy(), [np.zeros(20), np.zeros(20)], np.zeros(20)
    for start in range(0, 4 * period, period):
        grads = rng.standard_normal((period, 20))
        for number, grad_N in enumerate(grads, start + 1):
            delayed.update(w_N, grad_N, state, w_N, Step(a / period, 0.0, number))
        plain.update(expected_N, grads.mean(0), [velocity_N], expected_N, Step(a))
        np.testing.assert_allclose(w_N, expected_N, rtol=1e-12, atol=1e-12)


def test_delayed_nesterov_rejects_large_c_and_missing_period() -> None:
    with pytest.raises(ConfigError, match=r"c: expected at most 1 / period = 0\.25, got 0\.3"):
        optimizer("delayed_nesterov:lr=0.7,period=4,c=0.3")
    with pytest.raises(ConfigError, match="delayed_nesterov: period: expected a value, got none"):
        optimizer("delayed_nesterov:lr=0.7")


def test_sgd_is_additive_where_float32_is_exact() -> None:
    rng = np.random.default_rng(2)
    grads = rng.integers(-64, 64, (6, 30)).astype(np.float32) / 32
    opt = optimizer("sgd:lr=0.25")
    results = set()
    for order in (range(6), reversed(range(6)), (3, 1, 5, 0, 2, 4)):
        w_N = np.ones(30, np.float32)
        for k in order:
            opt.update(w_N, grads[k], [], w_N, Step(0.25))
        results.add(w_N.tobytes())
    assert len(results) == 1


def test_update_uses_lr_and_weight_decay_from_step() -> None:
    opt = replace(optimizer("sgd:lr=0.1"), weight_decay=5.0)
    w_N = np.ones(1)
    opt.update(w_N, np.ones(1), [], w_N, Step(lr=0.5, weight_decay=0.0))
    assert w_N[0] == 0.5
