"""The conformance check for consistency models, for use in tests: `check_consistency("ssp:staleness=2")`.

Custom models use the usual spec string: `check_consistency("package.module:Class:key=value")`.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import Literal

import numpy as np

from ps.consistency import Cadence, Consistency, Gather, OnArrival, consistency
from ps.testing.fault_injection import check_schedules
from ps.types import Bool, Int64

WORKER_COUNTS = range(1, 17)  # workers
CLOCKS = (0, 1, 2, 3, 5, 8, 40)
LARGE_CLOCKS = (50, 100, 1000, 10**4, 10**6)  # large clocks that expose a gate that closes over time
FAR_AHEAD = 1 << 40  # larger than any clock or version that a gate may wait for
SCHEDULES = 8  # per kind of fault schedule


def check_consistency(spec: str, *, schedules: int = SCHEDULES) -> None:
    """Check that a consistency model satisfies the `Consistency` contract.

    - Its methods are deterministic and do not modify their arguments.
    - `gate` returns one boolean per slice, independently, for any number of slices including zero.
    - The gate eventually opens as other workers progress, and then stays open.
    - `commit` returns the same kind of decision for 1 to 16 live workers, with a reachable quorum.
    - Its cadence is valid.
    - All protocol invariants hold under random fault schedules.

    Args:
        spec: The model's spec string.
        schedules: The number of fault schedules to run in each mode: waiting for lost workers, dropping them and, if
            pushes can be late, with error feedback.

    Raises:
        AssertionError: The model violates a rule. The message names it.
    """
    model = consistency(spec)
    assert model == consistency(spec), f"{spec}: parsing the same spec twice must give equal models"
    _check_commit(spec, model)
    _check_cadence(spec, model)
    _check_gate_results(spec, model)
    _check_gate_opens(spec, model)
    decision = model.commit(1)
    losses: tuple[Literal["wait", "drop"], ...] = ("wait", "drop")
    for loss in losses:
        check_schedules(spec, range(schedules), on_worker_loss=loss)
    if isinstance(decision, Gather) and decision.by == "version":
        check_schedules(spec, range(schedules), push="none:error_feedback=true")


# ---- the gate -----------------------------------------------------------------------------------------------------


def _gate_inputs() -> Iterator[tuple[Int64, Int64, Int64]]:
    """Yield read-only arrays of clocks, minimum clocks and versions for zero, one and many slices."""
    rows = np.array(list(product(CLOCKS, CLOCKS, CLOCKS)), np.int64)
    for rows_E in (rows[:0], rows[:1], rows):
        columns = [np.ascontiguousarray(column) for column in rows_E.reshape(-1, 3).T]
        for column in columns:
            column.flags.writeable = False
        clock_E, min_clock_E, version_E = columns
        yield clock_E, min_clock_E, version_E


def _call_gate(
    spec: str, model: Consistency, clock_E: Int64, min_clock_E: Int64, version_E: Int64, first: bool
) -> Bool:
    try:
        return model.gate(clock_E, min_clock_E, version_E, first)
    except Exception as error:
        label = f"{spec}: gate with {len(clock_E)} slices"
        if "read-only" in str(error):
            raise AssertionError(f"{label}: it must leave its arguments unchanged: {error}") from error
        raise AssertionError(
            f"{label}: it must accept any number of slices, but raised {type(error).__name__}: {error}"
        ) from error


def _check_gate_results(spec: str, model: Consistency) -> None:
    for (clock_E, min_clock_E, version_E), first in product(_gate_inputs(), (False, True)):
        label = f"{spec}: gate with {len(clock_E)} slices:"
        result = _call_gate(spec, model, clock_E, min_clock_E, version_E, first)
        kind = (type(result), getattr(result, "shape", None), getattr(result, "dtype", None))
        is_valid = kind == (np.ndarray, clock_E.shape, np.dtype(np.bool_))
        assert is_valid, f"{label} expected a boolean array of shape {clock_E.shape}, got {result!r}"
        repeated = _call_gate(spec, model, clock_E, min_clock_E, version_E, first)
        assert np.array_equal(result, repeated), f"{label} the result must be deterministic"
        if model.BY_CLOCKS:
            newer = _call_gate(spec, model, clock_E, min_clock_E, version_E + 1, first)
            assert np.array_equal(result, newer), f"{label} BY_CLOCKS is set, but the result depends on the version"
        for start in range(0, len(clock_E), 10):
            subset = slice(start, start + start % 3)  # 0 to 2 slices
            alone = _call_gate(spec, model, clock_E[subset], min_clock_E[subset], version_E[subset], first)
            assert np.array_equal(alone, result[subset]), f"{label} each slice must be decided independently"


def _check_gate_opens(spec: str, model: Consistency) -> None:
    """Check that an open gate stays open as others progress, and that it opens once all have caught up."""
    for clock_E, min_clock_E, version_E in _gate_inputs():
        for first, more, newer in product((False, True), (0, 1, 3), (0, 1, 3)):
            before = _call_gate(spec, model, clock_E, min_clock_E, version_E, first)
            after = _call_gate(spec, model, clock_E, min_clock_E + more, version_E + newer, first)
            closed_again = np.flatnonzero(before & ~after)
            if len(closed_again):
                c, m, v = (int(column[closed_again[0]]) for column in (clock_E, min_clock_E, version_E))
                raise AssertionError(
                    f"{spec}: gate: expected to stay open for clock {c} when min_clock goes from {m} to {m + more} and "
                    f"version from {v} to {v + newer}, got closed"
                )
    decision = model.commit(1)
    clock_E = np.array(CLOCKS + LARGE_CLOCKS)
    done_E = np.zeros_like(clock_E)  # in an asynchronous model, there may have been no push yet
    if isinstance(decision, Gather):
        done_E = clock_E if decision.by == "version" else clock_E // decision.clocks
    beyond_E = np.full_like(clock_E, FAR_AHEAD)
    for version_E, first, when in ((done_E, True, "all rounds are committed"), (beyond_E, False, "others are ahead")):
        open_E = _call_gate(spec, model, clock_E, clock_E if first else beyond_E, version_E, first)
        closed = clock_E[~open_E]
        reader = "the first live worker" if first else "a worker"
        assert not len(closed), f"{spec}: gate: expected {reader} at clock {closed[0]} to read when {when}, got closed"


# ---- commit and cadence -------------------------------------------------------------------------------------------


def _check_commit(spec: str, model: Consistency) -> None:
    for live in WORKER_COUNTS:
        decision, label = model.commit(live), f"{spec}: commit({live}):"
        assert decision == model.commit(live), f"{label} the result must be deterministic"
        assert isinstance(decision, OnArrival | Gather), f"{label} expected OnArrival or Gather, got {decision!r}"
        if isinstance(decision, OnArrival):
            assert 0 < decision.rate < float("inf"), f"{label} expected a finite rate > 0, got {decision.rate}"
            kind: object = OnArrival
        else:
            assert 1 <= decision.quorum <= live, f"{label} expected a quorum of 1 to {live}, got {decision.quorum}"
            assert decision.by in ("clock", "version"), f"{label} expected by 'clock' or 'version', got {decision.by!r}"
            is_valid = decision.clocks == 1 or (decision.clocks > 1 and decision.by == "clock")
            assert is_valid, f"{label} expected clocks >= 1, and 1 for version-based rounds, got {decision.clocks}"
            kind = (Gather, decision.by, decision.clocks)
        if live == 1:
            first = kind
        assert kind == first, f"{label} expected {first} for any number of workers, got {kind}"


def _check_cadence(spec: str, model: Consistency) -> None:
    cadence, label = model.cadence, f"{spec}: cadence:"
    assert isinstance(cadence, Cadence), f"{label} expected a Cadence, got {cadence!r}"
    assert cadence == model.cadence, f"{label} the result must be deterministic"
    every = (cadence.push_every, cadence.pull_every)
    assert min(every) >= 1, f"{label} expected push_every and pull_every >= 1, got {every}"
    assert cadence.carries in ("gradient", "delta"), f"{label} expected 'gradient' or 'delta', got {cadence.carries!r}"
    if cadence.local_lr is not None:
        assert 0 <= cadence.local_lr < float("inf"), f"{label} expected a finite local_lr >= 0, got {cadence.local_lr}"
    if cadence.pull_every > 1 or cadence.carries == "delta":
        assert cadence.steps_locally, f"{label} expected a local_lr, to update the cache between pulls"
    if cadence.carries == "delta":
        assert every[0] == every[1], f"{label} expected push_every = pull_every for deltas, got {every}"
    if cadence.elastic is not None:
        assert cadence.carries == "delta", f"{label} expected 'delta' with elastic, got {cadence.carries!r}"
        assert 0 < cadence.elastic <= 1, f"{label} expected elastic > 0 and <= 1, got {cadence.elastic}"
        assert isinstance(model.commit(1), OnArrival), f"{label} expected OnArrival with elastic, got rounds"
    asynchronous = isinstance(model.commit(1), OnArrival)
    if cadence.fragments != 1 or cadence.overlap or cadence.mix:
        assert cadence.carries == "delta" and not asynchronous and cadence.elastic is None, (
            f"{label} expected deltas and rounds with fragments, overlap or mix, got {cadence}"
        )
    divides = cadence.fragments >= 1 and every[0] % cadence.fragments == 0
    assert divides, f"{label} expected fragments to divide push_every = {every[0]}, got {cadence.fragments}"
    overlap_fits = 0 <= cadence.overlap < cadence.stretch
    assert overlap_fits, f"{label} expected overlap >= 0 and below {cadence.stretch}, got {cadence.overlap}"
    assert 0 <= cadence.mix < 1, f"{label} expected mix >= 0 and below 1, got {cadence.mix}"
    if cadence.lazy:
        assert cadence.pull_every == 1, f"{label} expected pull_every = 1 with lazy pulls, got {cadence.pull_every}"
