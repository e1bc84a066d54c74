"""The parameter store: copy-on-write, retained versions, gradient aggregation and bitwise replication."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ps.compression.slice_codecs import RAW, Frame
from ps.keyspace import Options, Slice
from ps.optim import optimizer
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import Commit, Contribution, Record, SlicesAdded, SlicesInitialized, SlicesSent
from ps.server.replication.follower import Follower
from ps.server.storage.values import ParameterStore
from ps.types import Array, Float

N = 1000


def make_slice(dtype: str = "float32", options: Options = Options(), trainable: bool = True) -> Slice:
    return Slice((), N, dtype, options, trainable, N, N)


def raw(*arrays: Array) -> list[Frame]:
    """Wrap arrays as uncompressed frames."""
    return [Frame(RAW, array) for array in arrays]


def make_store(
    rule: str = "sgd:lr=0.1", synchronous: bool = True, keep: bool = False, **slice_kind: object
) -> ParameterStore:
    """Return a parameter store with one initialized slice."""
    store = ParameterStore(optimizer(rule), synchronous, keep)
    item = make_slice(**slice_kind)  # type: ignore[arg-type]
    store.add([item])
    store.store(0, grad(99, item.dtype))
    return store


def grad(seed: int, dtype: str = "float32") -> Float:
    return np.random.default_rng(seed).standard_normal(N).astype(dtype)


def commit(version: int, weights: Sequence[float] = (1.0,), lr: float = 0.1, **fields: object) -> Commit:
    """Return a commit on slice 0 with one push per weight, from workers 0, 1, ..."""
    pushes = tuple(Contribution(worker, version, weight, 0) for worker, weight in enumerate(weights))
    number = {"number": version} | fields
    return Commit(slice=0, version=version, lr=lr, staleness=0, base=version - 1, contributions=pushes, **number)  # type: ignore[arg-type]


# ---- copy-on-write ----


def test_commit_updates_unreferenced_slice_in_place() -> None:
    store = make_store()
    before = store.current[0]
    store.commit(commit(1), raw(grad(1)))
    assert store.current[0] is before


def test_held_buffer_is_unchanged_and_reused_after_release() -> None:
    store = make_store()
    reply = store.at(0, 0, current_version=0).hold()
    original = reply.array.copy()
    store.commit(commit(1), raw(grad(1)))
    assert store.current[0] is not reply and reply.array.tobytes() == original.tobytes()
    reply.release()
    assert store.pool.take("float32", N).array is reply.array


def test_buffer_is_reused_only_after_last_release() -> None:
    store = make_store()
    first, second = store.at(0, 0, 0).hold(), store.at(0, 0, 0).hold()
    store.commit(commit(1), raw(grad(1)))
    first.release()
    assert store.pool.take("float32", N).array is not first.array
    second.release()
    assert store.pool.take("float32", N).array is first.array
    current = store.current[0]
    store.commit(commit(2), raw(grad(2)))
    assert store.current[0] is current, "the new version has no other reference"


def test_commits_reuse_aggregation_buffer() -> None:
    store = make_store()
    replicate = (1.0, 1.0)
    [first], [second] = (store.commit(commit(version, replicate), raw(grad(version), grad(3))) for version in (1, 2))
    assert first is second


def test_empty_round_changes_nothing() -> None:
    store = make_store("momentum:lr=0.1,decay=0.9")
    store.commit(commit(1), raw(grad(1)))
    before = store.contents()
    assert store.commit(commit(2, weights=()), []) == []
    assert store.contents() == before


def test_slices_start_at_zero_until_values_are_stored() -> None:
    store = ParameterStore(optimizer("adam:lr=0.1"), True, False)
    used = store.pool.take("float32", N)
    used.array.fill(7)
    used.release()
    store.add([make_slice()])
    assert not store.current[0].array.any()
    assert [len(names) for names in store.state] == [2]


def test_frozen_slices_have_no_optimizer_state() -> None:
    store = ParameterStore(optimizer("adam:lr=0.1"), True, False)
    store.add([make_slice(trainable=False)])
    assert store.state == [[]]


# ---- retained versions ----


def test_versions_are_retained_until_pruned() -> None:
    store = make_store(keep=True)
    history = [store.current[0].array.copy()]
    for version in (1, 2, 3):
        store.commit(commit(version), raw(grad(version)))
        history.append(store.current[0].array.copy())
    for version in range(4):
        assert store.at(0, version, current_version=3).hold().array.tobytes() == history[version].tobytes()
    store.prune_versions(np.array([2]))
    assert sorted(store.retained[0]) == [2]


def test_pruned_version_survives_until_reply_is_released() -> None:
    store = make_store(keep=True)
    store.commit(commit(1), raw(grad(1)))
    reply = store.at(0, 0, current_version=1).hold()
    original = reply.array.copy()
    store.prune_versions(np.array([1]))
    store.commit(commit(2), raw(grad(2)))
    assert reply.array.tobytes() == original.tobytes()
    reply.release()
    assert store.pool.take("float32", N).array is reply.array


def test_empty_round_also_retains_version() -> None:
    store = make_store(keep=True)
    store.commit(commit(1, weights=()), [])
    store.commit(commit(2), raw(grad(2)))
    assert store.at(0, 0, current_version=2).hold().array is store.at(0, 1, current_version=2).hold().array
    assert store.at(0, 2, current_version=2).hold().array is not store.at(0, 1, current_version=2).hold().array


# ---- sums -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@given(weights=st.lists(st.floats(2.0**-20, 2.0**20), min_size=1, max_size=6))
def test_weighted_mean_matches_rank_order_sum_bitwise(dtype: str, weights: list[float]) -> None:
    store = make_store("sgd:lr=1", dtype=dtype)
    frames = [grad(worker, dtype) for worker in range(len(weights))]
    cast = np.array(weights, dtype)
    total = cast[0] * frames[0]
    for weight, frame in zip(cast[1:], frames[1:], strict=True):
        total = total + weight * frame
    mean = total / np.dtype(dtype).type(math.fsum(cast))
    [combined] = store.commit(commit(1, weights, lr=1.0), raw(*frames))
    assert combined.dtype == np.dtype(dtype) and combined.tobytes() == mean.tobytes()
    assert store.current[0].array.tobytes() == (grad(99, dtype) - mean).tobytes()


def test_summation_order_affects_low_bits() -> None:
    frames = [grad(worker) for worker in range(8)]
    forward, backward = make_store(), make_store()
    forward.commit(commit(1, [0.1 * w + 0.3 for w in range(8)]), raw(*frames))
    backward.commit(commit(1, [0.1 * w + 0.3 for w in reversed(range(8))]), raw(*frames[::-1]))
    np.testing.assert_allclose(forward.current[0].array, backward.current[0].array, rtol=1e-4)
    assert forward.contents() != backward.contents(), "otherwise a wrong order would be undetectable"


def test_add_optimizer_receives_weighted_sum() -> None:
    store = make_store("add")
    frames = [grad(1), grad(2)]
    store.commit(commit(1, [2.0, 3.0], lr=1.0), raw(*frames))
    total = np.float32(2) * frames[0] + np.float32(3) * frames[1]
    assert store.current[0].array.tobytes() == (grad(99) + total).tobytes()


def test_async_push_weight_does_not_scale_gradient() -> None:
    heavy, light = make_store(synchronous=False), make_store(synchronous=False)
    heavy.commit(commit(1, [0.3]), raw(grad(1)))
    light.commit(commit(1, [1.0]), raw(grad(1)))
    assert heavy.contents() == light.contents()


def test_commit_does_not_modify_frames() -> None:
    for rule in ("sgd:lr=0.1,weight_decay=0.1", "adam:lr=0.1", "staleness:kind=sqrt+momentum:lr=0.1,decay=0.9"):
        for synchronous in (False, True):
            frame = grad(1)
            frame.flags.writeable = False
            make_store(rule, synchronous).commit(commit(1), raw(frame))


def test_clipping_precedes_optimizer_and_leaves_frame_unchanged() -> None:
    clipped = ParameterStore(optimizer("sgd:lr=1"), True, False, clip_value=0.5)
    clipped.add([make_slice()])
    frame = grad(1)
    clipped.commit(commit(1, lr=1.0), raw(frame))
    assert clipped.current[0].array.tobytes() == (-np.clip(frame, -0.5, 0.5)).tobytes()
    assert frame.tobytes() == grad(1).tobytes()


# ---- options of a slice ---------------------------------------------------------------------------------------------


def state_after_step(rule: str, options: Options) -> bytes:
    store = make_store(rule, options=options)
    store.commit(commit(1, lr=0.1), raw(grad(1)))
    return store.contents()[0]


def test_slice_options_override_weight_decay_and_scale_lr() -> None:
    plain = state_after_step("sgd:lr=0.1", Options())
    decayed = state_after_step("sgd:lr=0.1,weight_decay=0.5", Options())
    assert plain != decayed
    assert state_after_step("sgd:lr=0.1,weight_decay=0.5", Options(weight_decay=0.0)) == plain
    assert state_after_step("sgd:lr=0.1", Options(weight_decay=0.5)) == decayed
    assert state_after_step("sgd:lr=0.1", Options(lr_scale=0.0)) == make_store().contents()[0]
    store = make_store("sgd:lr=0.1")
    store.commit(commit(1, lr=0.05), raw(grad(1)))
    assert state_after_step("sgd:lr=0.1", Options(lr_scale=0.5)) == store.contents()[0]


# ---- delay compensation ---------------------------------------------------------------------------------------------


def test_base_values_are_held_until_next_pull() -> None:
    store = make_store("dcasgd:lam=0.1+sgd:lr=0.1", synchronous=False)
    store.retain_base(0, 0)
    base = store.base[0, 0]
    original = base.array.copy()
    store.commit(commit(1), raw(grad(1)))
    assert base.array.tobytes() == original.tobytes() and store.current[0] is not base
    store.retain_base(0, 0)
    assert store.pool.take("float32", N).array is base.array


def test_delay_compensation_uses_base_of_pushing_worker() -> None:
    steps = []
    for pusher in (0, 1):
        store = make_store("dcasgd:lam=0.5+sgd:lr=0.1", synchronous=False)
        store.retain_base(0, 0)
        store.commit(commit(1), raw(grad(1)))
        store.retain_base(1, 0)
        push = Contribution(pusher, 1, 1.0, 0)
        store.commit(Commit(0, 2, 0.1, 2, 1 - pusher, pusher, (push,)), raw(grad(2)))
        steps.append(store.contents())
    plain = make_store("sgd:lr=0.1", synchronous=False)
    for version in (1, 2):
        plain.commit(commit(version), raw(grad(version)))
    assert steps[1] == plain.contents(), "worker 1 has the newest values: nothing drifted"
    assert steps[0] != plain.contents()


# ---- followers ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("rule", ["sgd:lr=0.1", "adam:lr=0.1", "add", "dcasgd:lam=0.1+momentum:lr=0.1,decay=0.9"])
@pytest.mark.parametrize("synchronous", [False, True])
@pytest.mark.parametrize("keep", [False, True])
def test_follower_replays_log_to_identical_state(rule: str, synchronous: bool, keep: bool) -> None:
    primary, ledger = ParameterStore(optimizer(rule), synchronous, keep), Ledger(3)
    follower = Follower(3, ParameterStore(optimizer(rule), synchronous, keep_versions=False))
    items = [make_slice(), make_slice(options=Options(lr_scale=2.0, weight_decay=0.1))]

    def replicate(record: Record, payload: Sequence[Float] = (), slices: Sequence[Slice] = ()) -> None:
        ledger.apply(record)
        follower.feed(record, [frame.copy() for frame in payload], slices)

    primary.add(items)
    replicate(SlicesAdded([0, 1], [0, 0], ([0, 0], [0, 0], [0, 0])), slices=items)
    for index in (0, 1):
        primary.store(index, grad(index))
    replicate(SlicesInitialized([0, 1]), [grad(0), grad(1)])
    for version in range(1, 7):
        weights = [0.5, 1.5, 1.0][: 3 if synchronous else 1]
        pushes = tuple(Contribution(w, version, weight, 0) for w, weight in enumerate(weights)) if version != 4 else ()
        record = Commit(version % 2, (version + 1) // 2, 0.1, (version + 1) // 2, 1, version - 1, pushes)
        combined = primary.commit(record, raw(*(grad(10 * version + push.worker) for push in pushes)))
        replicate(record, combined)
        primary.retain_base(version % 3, 0)
        replicate(SlicesSent(version % 3, [0]))
    assert follower.values.contents() == primary.contents()
    assert follower.ledger.state() == ledger.state()
