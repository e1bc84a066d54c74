"""Learning-rate schedules."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ps.errors import ConfigError
from ps.optim import SCHEDULES, schedule

SPECS = {"constant": "constant", "step": "step:every=5", "cosine": "cosine:clocks=20", "inverse_sqrt": "inverse_sqrt"}


def test_specs_cover_every_registered_schedule() -> None:
    assert SPECS.keys() == SCHEDULES.keys()


def test_factors_match_formulas() -> None:
    assert [schedule("constant").factor(c) for c in (0, 9)] == [1.0, 1.0]
    assert [schedule("step:every=2,decay=0.5").factor(c) for c in range(5)] == [1, 1, 0.5, 0.5, 0.25]
    assert schedule("step:every=3").factor(6) == pytest.approx(0.01)
    assert schedule("inverse_sqrt").factor(3) == 0.5
    cosine = schedule("cosine:clocks=10,floor=0.2")
    assert cosine.factor(0) == 1.0
    assert cosine.factor(5) == pytest.approx(0.6)
    assert cosine.factor(3) == pytest.approx(0.2 + 0.8 * (1 + math.cos(0.3 * math.pi)) / 2)
    assert cosine.factor(10) == cosine.factor(999) == 0.2


@pytest.mark.parametrize("name", SPECS)
def test_warmup_is_linear_and_delays_decay(name: str) -> None:
    spec = SPECS[name]
    warm = schedule(f"{spec}{',' if ':' in spec else ':'}warmup=4")
    assert [warm.factor(c) for c in range(4)] == [0.25, 0.5, 0.75, 1.0]
    assert [warm.factor(4 + c) for c in range(30)] == [schedule(spec).factor(c) for c in range(30)]


@given(st.sampled_from(sorted(SPECS)), st.integers(0, 10_000))
def test_factors_start_at_one_never_rise_and_are_never_negative(name: str, clock: int) -> None:
    lr_schedule = schedule(SPECS[name])
    assert lr_schedule.factor(0) == 1.0
    assert 0 <= lr_schedule.factor(clock + 1) <= lr_schedule.factor(clock)


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("linear", "schedule: expected one of constant, cosine, inverse_sqrt, step"),
        ("step", "every: expected a value"),
        ("step:every=0", "every: .*greater than or equal to 1"),
        ("cosine:clocks=5,floor=2", "floor"),
        ("constant:warm=3", "constant expected one of warmup"),
        ("ps.optim.sgd:Sgd:lr=1", "subclass of ps.optim.schedules.Schedule"),
    ],
)
def test_invalid_spec_raises_descriptive_error(spec: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        schedule(spec)
