"""Built-in and custom consistency models pass `check_consistency`, and broken models fail with a clear message."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import numpy as np
import pytest
from pydantic import Field

from ps.consistency import CONSISTENCY, Cadence, Consistency, Gather, OnArrival
from ps.testing.consistency import check_consistency
from ps.types import Bool, Int64

OPTIONS = {"ssp": ":staleness=2", "quorum": ":n=2", "local": ":every=2,local_lr=0.5"}
OPTIONS |= {"async_local": OPTIONS["local"], "easgd": ":alpha=0.5,every=2,local_lr=0.5"}
EXTRA_SPECS = [
    "ssp:staleness=0",
    "downpour:push_every=2,pull_every=3,local_lr=0.5",
    "downpour:warm_start=3",
    "quorum:n=1",
    "local:every=1,local_lr=1",
    "local:every=4,local_lr=0.5,fragments=2",
    "local:every=4,local_lr=0.5,fragments=4,mix=0.5",
    "local:every=6,local_lr=0.5,fragments=2,overlap=2",
    "easgd:alpha=1,every=1,local_lr=1",
]
MODULE = __name__ if "." in __name__ else f"tests.conformance.{__name__}"


@dataclass(frozen=True)
class Pipelined(Consistency):
    """A custom model that commits like `bsp` but allows reads up to `lag` commits early."""

    lag: Annotated[int, Field(ge=0)] = 1

    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return np.asarray(version_E >= clock_E - self.lag)

    def commit(self, live: int) -> OnArrival | Gather:
        return Gather(quorum=live)


@pytest.mark.parametrize("spec", [*(name + OPTIONS.get(name, "") for name in CONSISTENCY), *EXTRA_SPECS])
def test_builtin_model_conforms(spec: str) -> None:
    check_consistency(spec, schedules=2)  # tests/sim/schedules runs hundreds more


def test_custom_model_conforms() -> None:
    check_consistency(f"{MODULE}:Pipelined:lag=2", schedules=2)


# ---- broken models ------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ClosesAgain(Pipelined):
    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return np.asarray(version_E == clock_E)


@dataclass(frozen=True)
class ClosesLater(Pipelined):
    """A model whose gate closes for every worker from clock 60 on."""

    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return clock_E - min_clock_E <= 5 - clock_E // 10


@dataclass(frozen=True)
class RejectsEmptyInput(Pipelined):
    """A model whose gate fails when called with zero slices."""

    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return clock_E - min_clock_E <= max(clock_E)


@dataclass(frozen=True)
class NeverOpens(Pipelined):
    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return version_E > clock_E


@dataclass(frozen=True)
class ScalarGate(Pipelined):
    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return np.asarray((version_E >= clock_E).all())


@dataclass(frozen=True)
class AllOrNone(Pipelined):
    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return np.full(len(clock_E), (version_E >= clock_E).all())


@dataclass(frozen=True)
class IntegerGate(Pipelined):
    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        return np.where(version_E >= clock_E, 1, 0)


@dataclass(frozen=True)
class MutatesArguments(Pipelined):
    def gate(self, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool) -> Bool:
        clock_E -= 1
        return version_E >= clock_E


@dataclass(frozen=True)
class UnreachableQuorum(Pipelined):
    def commit(self, live: int) -> OnArrival | Gather:
        return Gather(quorum=2)


@dataclass(frozen=True)
class InconsistentCommit(Pipelined):
    def commit(self, live: int) -> OnArrival | Gather:
        return Gather(quorum=live) if live > 1 else OnArrival(rate=1.0)


@dataclass(frozen=True)
class ZeroRate(Pipelined):
    def commit(self, live: int) -> OnArrival | Gather:
        return OnArrival(rate=0.0)


@dataclass(frozen=True)
class MissingLocalLr(Pipelined):
    @property
    def cadence(self) -> Cadence:
        return Cadence(pull_every=2)


@dataclass(frozen=True)
class MismatchedPeriods(Pipelined):
    @property
    def cadence(self) -> Cadence:
        return Cadence(push_every=2, pull_every=4, carries="delta", local_lr=0.5)


@dataclass(frozen=True)
class UnevenFragments(Pipelined):
    @property
    def cadence(self) -> Cadence:
        return Cadence(push_every=4, pull_every=4, carries="delta", local_lr=0.5, fragments=3)


@dataclass(frozen=True)
class LongOverlap(Pipelined):
    @property
    def cadence(self) -> Cadence:
        return Cadence(push_every=4, pull_every=4, carries="delta", local_lr=0.5, fragments=2, overlap=2)


@dataclass(frozen=True)
class FullMix(Pipelined):
    @property
    def cadence(self) -> Cadence:
        return Cadence(push_every=4, pull_every=4, carries="delta", local_lr=0.5, mix=1.0)


@dataclass(frozen=True)
class FragmentsOfGradients(Pipelined):
    @property
    def cadence(self) -> Cadence:
        return Cadence(push_every=4, fragments=2)


@dataclass(frozen=True)
class ElasticRounds(Pipelined):
    @property
    def cadence(self) -> Cadence:
        return Cadence(carries="delta", local_lr=0.5, elastic=0.5)


@pytest.mark.parametrize(
    ("broken", "rule"),
    [
        (ElasticRounds, "expected OnArrival with elastic"),
        (ClosesAgain, "expected to stay open"),
        (NeverOpens, "to read when all rounds are committed"),
        (ClosesLater, "clock 100 to read when all rounds are committed"),
        (RejectsEmptyInput, "with 0 slices: it must accept any number of slices"),
        (ScalarGate, "boolean array of shape"),
        (AllOrNone, "decided independently"),
        (IntegerGate, "boolean array of shape"),
        (MutatesArguments, "arguments unchanged"),
        (UnreachableQuorum, "a quorum of 1 to 1, got 2"),
        (InconsistentCommit, "for any number of workers"),
        (ZeroRate, "a finite rate > 0"),
        (MissingLocalLr, "expected a local_lr"),
        (MismatchedPeriods, "push_every = pull_every"),
        (UnevenFragments, "expected fragments to divide push_every = 4, got 3"),
        (LongOverlap, "expected overlap >= 0 and below 2, got 2"),
        (FullMix, "expected mix >= 0 and below 1, got 1.0"),
        (FragmentsOfGradients, "expected deltas and rounds with fragments"),
    ],
)
def test_check_names_violated_rule(broken: type[Consistency], rule: str) -> None:
    with pytest.raises(AssertionError, match=rule):
        check_consistency(f"{MODULE}:{broken.__name__}")
