"""Parsing of optimizer spec strings: built-in names, wrapper chains, custom classes and error messages."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from types import ModuleType
from typing import Any

import numpy as np
import pytest

from ps.errors import ConfigError
from ps.optim import OPTIMIZERS, WRAPPERS, Optimizer, Step, Wrapper, optimizer
from ps.optim.adam import Adam
from ps.optim.adamw import AdamW
from ps.optim.add import Add
from ps.optim.dcasgd import DelayCompensated
from ps.optim.momentum import Momentum
from ps.optim.sgd import Sgd
from ps.optim.staleness import Staleness
from ps.types import Float


@dataclass(frozen=True)
class MySgd(Optimizer):
    gain: float = 2.0

    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        np.subtract(w_N, self.gain * step.lr * grad_N, out=out_N)


@dataclass(frozen=True)
class Negated(Wrapper):
    def update(self, w_N: Float, grad_N: Float, state: Sequence[Float], out_N: Float, step: Step) -> None:
        super().update(w_N, -grad_N, state, out_N, step)


@dataclass(frozen=True)
class Unfinished(Optimizer):
    pass


@pytest.fixture
def custom_module(monkeypatch: pytest.MonkeyPatch) -> str:
    """Register a module with the custom classes above and return its name."""
    module = ModuleType("my_optim")
    for cls in (MySgd, Negated, Unfinished):
        setattr(module, cls.__name__, cls)
    monkeypatch.setitem(sys.modules, "my_optim", module)
    return "my_optim"


def test_spec_builds_expected_optimizer() -> None:
    assert optimizer("add") == Add()
    assert optimizer("sgd:lr=0.1") == Sgd(lr=0.1)
    assert optimizer("momentum:lr=0.1,decay=-0.3,weight_decay=0.01") == Momentum(0.1, 0.01, -0.3)
    assert optimizer("adamw:lr=1e-3") == AdamW(lr=1e-3, weight_decay=0.01)
    inner = DelayCompensated(Sgd(lr=0.1), lam=2.0, mode="adaptive")
    assert optimizer("staleness:kind=sqrt+dcasgd:lam=2,mode=adaptive+sgd:lr=0.1") == Staleness(inner, kind="sqrt")


def test_add_takes_the_sum_and_all_others_the_mean() -> None:
    assert {name for name, cls in (OPTIMIZERS | WRAPPERS).items() if cls.TAKES == "sum"} == {"add"}


def test_custom_classes_work_anywhere_in_chain(custom_module: str) -> None:
    opt = optimizer(f"staleness+{custom_module}:Negated+{custom_module}:MySgd:lr=0.5,gain=4")
    assert opt == Staleness(Negated(MySgd(lr=0.5, gain=4.0)))
    w_N = np.zeros(1)
    opt.update(w_N, np.ones(1), [], w_N, Step(0.5, staleness=2))
    assert w_N[0] == 4 * 0.25


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("sdg:lr=0.1", r"optimizer: expected one of adagrad, .*sgd or package.module:Class, got 'sdg'"),
        ("sgd", "lr: expected a value, got none"),
        ("sgd:lr=0", "lr: expected greater than 0|lr: .*greater than 0"),
        ("sgd:lr=nan", "lr"),
        ("add:lr=0.1", "add expected no options, got 'lr'"),
        ("momentum:lr=0.1,dcay=0.9", "momentum expected one of lr, weight_decay, decay, got 'dcay'"),
        ("adam:lr=0.1,beta1=1", "beta1: .*less than 1, got '1'"),
        ("adagrad:lr=0.1,eps=0", "eps"),
        ("staleness:kind=cube+sgd:lr=0.1", "kind: .*'inverse' or 'sqrt'"),
        ("dcasgd:lam=-1+sgd:lr=0.1", "lam"),
        ("stale+sgd:lr=0.1", "expected one of dcasgd, staleness or package.module:Class, got 'stale'"),
        ("staleness:kind=sqrt", r"wrapper 'staleness'. Append an optimizer, as in staleness:kind=sqrt\+sgd:lr=0.1"),
        ("dcasgd+staleness", r"as in dcasgd\+staleness\+sgd:lr=0.1"),
        ("sgd:lr=0.1+staleness", r"'sgd' is an optimizer. Put it last, as in staleness\+sgd:lr=0.1"),
        ("staleness+add", "Add, which adds pushes directly to the parameters. Remove the wrapper"),
        ("staleness:inner=sgd+sgd:lr=1", r"does not take `inner` as an option. Write staleness\+sgd"),
        ("my_optim:MySgd:lr=1+sgd:lr=1", "only wrappers .* 'my_optim:MySgd' is an optimizer"),
        ("staleness+my_optim:Negated", "ends with the wrapper 'my_optim:Negated'"),
        ("my_optim:Unfinished:lr=1", "without abstract methods, got Unfinished"),
        ("ps.optim.base:Step:lr=1", "subclass of ps.optim.base.Optimizer"),
        ("ps.optim.base:Step+sgd:lr=1", "subclass of ps.optim.wrapper.Wrapper"),
        ("no.such:Thing:lr=1", "importable package.module:Class"),
        ("", "expected one of adagrad"),
    ],
)
def test_invalid_spec_raises_descriptive_error(spec: str, message: str, custom_module: str) -> None:
    with pytest.raises(ConfigError, match=message):
        optimizer(spec)


def test_wrapper_constructor_rejects_add() -> None:
    with pytest.raises(ConfigError, match="Staleness cannot wrap Add"):
        Staleness(Add())


def test_table_support_requires_matching_update_rows() -> None:
    class Other(Sgd):
        def update(self, *args: Any) -> None:
            """Override the dense update without overriding `update_rows`."""

    class Renamed(Sgd):
        pass

    class Both(Other):
        def update_rows(self, *args: Any) -> None:
            """Override the row update to match `update`."""

    supported = {cls.__name__: cls.takes_rows() for cls in (Sgd, Other, Renamed, Both, Adam)}
    assert supported == {"Sgd": True, "Other": False, "Renamed": True, "Both": True, "Adam": False}
