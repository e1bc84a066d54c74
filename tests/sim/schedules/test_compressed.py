"""Random fault schedules with compressed pushes and pulls, under every consistency model.

In addition to the usual invariants, each frame must encode the gradient plus the residual, the values must follow from
the decoded frames, and server and worker views must stay bitwise identical despite lost or duplicated messages.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from ps.testing.fault_injection import ScheduleRun, check_schedules, draw_schedule
from ps.testing.pull_delta_model import ViewModel

MODELS = {
    "bsp": "bsp",
    "ssp": "ssp:staleness=1",
    "async": "async",
    "downpour": "downpour:push_every=2,pull_every=3,local_lr=0.5,warm_start=2",
    "quorum": "quorum:n=2",
    "local": "local:every=2,local_lr=0.5",
    "local, overlap": "local:every=4,local_lr=0.5,fragments=2,overlap=1",
    "async_local": "async_local:every=2,local_lr=0.5",
}
CODECS = {
    "onebit": "onebit:min_elements=0",
    "onebit, warm-up": "onebit:group=16,min_elements=0,warmup=2,threshold=mean",
    "int8": "int8:block=16,min_elements=0",
    "fp16": "fp16:min_elements=0",
    "topk": "topk:ratio=0.1,min_elements=0",
    "onebit, unrotated": "onebit:group=8,min_elements=0",
}
OPTIMIZERS = ["sgd:lr=0.5", "momentum:lr=0.1,decay=0.9", "adagrad:lr=0.1", "adam:lr=0.1"]
SEEDS, SOAK_SEEDS = 3, 100


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("model", MODELS)
def test_compressed_pushes_and_pulls(model: str, codec: str) -> None:
    """Optimizers are rotated so that each is tested with every model and every codec."""
    spec, turn = CODECS[codec], list(MODELS).index(model) + list(CODECS).index(codec)
    optimizer = OPTIMIZERS[turn % len(OPTIMIZERS)]
    check_schedules(MODELS[model], range(SEEDS), push=spec, pull=spec, optimizer=optimizer)


@pytest.mark.soak
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("model", MODELS)
def test_compressed_pushes_and_pulls_soak(model: str, codec: str, optimizer: str) -> None:
    spec = CODECS[codec]
    check_schedules(MODELS[model], range(SOAK_SEEDS), push=spec, pull=spec, optimizer=optimizer)


@pytest.mark.parametrize("codec", CODECS)
def test_compressed_elastic_averaging(codec: str) -> None:
    spec = CODECS[codec]
    check_schedules("easgd:alpha=0.3,every=2,local_lr=0.5", range(2 * SEEDS), push=spec, pull=spec)


@pytest.mark.parametrize("push", ["threshold:min_elements=0", "dgc:min_elements=0,ratio=0.1", "qsgd:min_elements=0"])
def test_push_only_codecs(push: str) -> None:
    check_schedules("async", range(10), push=push, optimizer="sgd:lr=0.5")


def test_restarted_worker_encodes_slices_that_it_already_pushed() -> None:
    check_schedules(MODELS["async_local"], [19], push=CODECS["onebit"], pull=CODECS["onebit"])


def test_schedules_exercise_compression(monkeypatch: pytest.MonkeyPatch) -> None:
    """Guard against vacuous tests: most eligible frames must be compressed, in both directions."""
    pulls: Counter[int] = Counter()
    received = ViewModel.received

    def count_and_receive(self: ViewModel, worker: int, slice_id: int, version: int, frame: Any) -> Any:
        pulls[frame.codec] += self.codec(slice_id) is not None
        return received(self, worker, slice_id, version, frame)

    monkeypatch.setattr(ViewModel, "received", count_and_receive)
    pushes: Counter[int] = Counter()
    spec = CODECS["onebit"]
    for seed in range(20):
        run = ScheduleRun(draw_schedule(seed, "async", push=spec, pull=spec), "async")
        run.run()
        for (_, slice_id), by_seq in run.checker.pushes.items():
            if run.checker.keyspace.slices[slice_id].size > 40 and by_seq:
                pushes.update(push.codec for push in by_seq.values())
    assert set(pulls) == {0, 1} and pulls[1] > 100
    assert set(pushes) == {1}
