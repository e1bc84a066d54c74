"""Random fault schedules in which one parameter is pushed as a factored gradient.

In addition to the usual invariants, the frames must contain the script's factors, the values must match an
independently computed product, and a refused gradient must be included in the next push.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from ps.compression.slice_codecs import FACTORS, RAW
from ps.messages import PushStatus
from ps.testing.fault_injection import ScheduleRun, check_schedules, draw_schedule
from ps.types import Array, Float
from ps.worker.encoding.encoder import Encoder
from ps.worker.io.factor_broadcast import FactorBroadcast

MODELS: dict[str, tuple[str, dict[str, Any]]] = {
    "bsp, wait": ("bsp", {"on_worker_loss": "wait"}),
    "bsp, drop": ("bsp", {"on_worker_loss": "drop"}),
    "bsp, between workers, wait": ("bsp", {"between": True, "on_worker_loss": "wait"}),
    "bsp, between workers, drop": ("bsp", {"between": True, "on_worker_loss": "drop", "optimizer": "adam:lr=0.1"}),
    "bsp, between workers, failover": ("bsp", {"between": True, "kills": 2, "optimizer": "sgd:lr=0.5"}),
    "ssp": ("ssp:staleness=1", {"optimizer": "momentum:lr=0.1,decay=0.9"}),
    "ssp, local cache updates": ("ssp:staleness=1", {"optimizer": "sgd:lr=0.5"}),
    "async": ("async", {}),
    "async, adam": ("async", {"optimizer": "adam:lr=0.1"}),
    "quorum": ("quorum:n=2", {}),
    "quorum, refunds": ("quorum:n=2", {"push": "none:error_feedback=true"}),
    "local": ("local:every=2,local_lr=0.5", {}),
}
CODECS = ["fp16:min_elements=0", "int8:block=16,min_elements=0", "topk:ratio=0.3,min_elements=0"]
SEEDS, CHUNK = 10, 10
SOAK_SEEDS, SOAK_CHUNK = 3000, 150


@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
@pytest.mark.parametrize("name", MODELS)
def test_random_schedules(name: str, first: int) -> None:
    model, options = MODELS[name]
    check_schedules(model, range(first, first + CHUNK), factors=True, **options)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("model", ["async", "quorum:n=2"])
def test_factored_gradients_with_error_feedback_codecs(model: str, codec: str) -> None:
    check_schedules(model, range(5), factors=True, push=codec)


@pytest.mark.soak
@pytest.mark.parametrize("first", range(SEEDS, SEEDS + SOAK_SEEDS, SOAK_CHUNK))
@pytest.mark.parametrize("name", MODELS)
def test_random_schedules_soak(name: str, first: int) -> None:
    model, options = MODELS[name]
    check_schedules(model, range(first, first + SOAK_CHUNK), factors=True, **options)


def count_matrix_pushes(model: str, seeds: range, **options: Any) -> Counter[tuple[int, PushStatus | None]]:
    """Count the matrix parameter's pushes by (codec, push result)."""
    counts: Counter[tuple[int, PushStatus | None]] = Counter()
    for seed in seeds:
        run = ScheduleRun(draw_schedule(seed, model, factors=True, **options), model)
        run.run()
        for (_, slice_id), by_seq in run.checker.pushes.items():
            if run.checker.keyspace.slices[slice_id].size == 48:
                counts.update((push.codec, None if push.result is None else push.result[0]) for push in by_seq.values())
    return counts


def test_schedules_exercise_factored_gradients() -> None:
    counts = count_matrix_pushes("async", range(20))
    assert counts[FACTORS, PushStatus.APPLIED] > 100 and counts[RAW, PushStatus.APPLIED] > 10
    assert counts.keys() <= {(FACTORS, PushStatus.APPLIED), (RAW, PushStatus.APPLIED), (FACTORS, None), (RAW, None)}


def test_pushes_are_dense_when_worker_updates_its_cache() -> None:
    assert {codec for codec, _ in count_matrix_pushes("ssp:staleness=1", range(10), optimizer="sgd:lr=0.5")} == {RAW}
    assert {codec for codec, _ in count_matrix_pushes("local:every=2,local_lr=0.5", range(10))} == {RAW}


def test_missing_refund_of_late_factors_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    options = {"push": "none:error_feedback=true"}
    counts = count_matrix_pushes("quorum:n=2", range(30), **options)
    assert counts[FACTORS, PushStatus.LATE] > 10
    refund = Encoder.refund

    def skip_factor_refund(self: Encoder, slice_id: int, packed: Any, lr: float) -> None:
        if packed.codec != FACTORS:
            refund(self, slice_id, packed, lr)

    monkeypatch.setattr(Encoder, "refund", skip_factor_refund)
    with pytest.raises(AssertionError, match="frames"):
        check_schedules("quorum:n=2", range(30), factors=True, **options)


def test_wrong_local_step_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    steps, step = [0], FactorBroadcast.step

    def skip_later_steps(self: FactorBroadcast, slice_id: int, frame: Array) -> Float:
        steps[0] += 1
        return self._worker.arrays.view[slice_id] if steps[0] > 50 else step(self, slice_id, frame)

    monkeypatch.setattr(FactorBroadcast, "step", skip_later_steps)
    with pytest.raises(AssertionError, match="values: worker"):
        check_schedules("bsp", range(100), factors=True, between=True)
