"""Tests for splitting a push into chunks by wire size, without separating slices that share a buffer."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ps.consistency import consistency
from ps.messages import Gap, JoinReply, Push, PushResults
from ps.types import Clock
from ps.wire import CHUNK_BYTES
from ps.worker.core.actions import FrameSize, SendToShard
from ps.worker.core.session import Session, split_into_chunks


def session(nbytes_S: list[int], shard_S: list[int]) -> Session:
    worker = Session(0, 1, consistency("async"), max(shard_S) + 1)
    worker.join(0.0)
    for shard in range(max(shard_S) + 1):
        worker.handle(shard, JoinReply(1, False, Clock(0), [], [], [], [], []), 0.0)
    worker.add_slices(shard_S, nbytes_S)
    return worker


def messages(worker: Session, frame_sizes: dict[int, FrameSize]) -> list[tuple[str, list[int]]]:
    _, sends = worker.push(list(range(len(worker.shard_S))), 1.0, 0.0, frame_sizes)
    return [(send.to, send.body.slice_E) for send in sends if isinstance(send, SendToShard)]


def test_dense_slices_are_chunked_by_size() -> None:
    worker = session([CHUNK_BYTES] * 3, [0, 0, 0])
    assert messages(worker, {}) == [("server:0", [0]), ("server:0", [1]), ("server:0", [2])]


def test_factored_slices_are_chunked_by_wire_size() -> None:
    worker = session([CHUNK_BYTES] * 5, [0, 0, 0, 1, 1])
    frame_sizes = {slice_id: FrameSize(1000, 7) for slice_id in range(5)}
    assert messages(worker, frame_sizes) == [("server:0", [0, 1, 2]), ("server:1", [3, 4])]


def test_large_factors_are_split_only_between_groups() -> None:
    worker = session([4 * CHUNK_BYTES] * 6, [0] * 6)
    frame_sizes = {
        0: FrameSize(CHUNK_BYTES, 1),
        1: FrameSize(CHUNK_BYTES, 1),
        2: FrameSize(CHUNK_BYTES, 2),
        3: FrameSize(CHUNK_BYTES, 2),
    }
    assert messages(worker, frame_sizes) == [("server:0", ids) for ids in ([0, 1], [2, 3], [4], [5])]


def test_retransmission_uses_same_chunking() -> None:
    worker = session([CHUNK_BYTES] * 3, [0, 0, 0])
    messages(worker, {slice_id: FrameSize(1000, 0) for slice_id in range(3)})
    worker.handle(0, PushResults(1, [1], [1], [2], [1]), 0.1)
    worker.handle(0, Gap(1, [0, 2], [0, 0]), 0.1)
    resent = worker.on_timer(100.0)
    assert [send.body.slice_E for send in resent if isinstance(send, SendToShard) and isinstance(send.body, Push)] == [
        [0, 2]
    ]


@given(
    sizes=st.lists(st.integers(0, 2 * CHUNK_BYTES), min_size=1, max_size=12),
    groups=st.lists(st.integers(-1, 2), min_size=12, max_size=12),
)
def test_chunks_preserve_order_and_keep_groups_together(sizes: list[int], groups: list[int]) -> None:
    groups = sorted(groups[: len(sizes)])  # a parameter's slices have consecutive ids
    frame_sizes = {
        index: FrameSize(size, group)
        for index, (size, group) in enumerate(zip(sizes, groups, strict=True))
        if group >= 0
    }
    chunks = split_into_chunks(list(range(len(sizes))), [9] * len(sizes), frame_sizes)
    assert [slice_id for chunk in chunks for slice_id in chunk] == list(range(len(sizes)))
    for group in {frame.group for frame in frame_sizes.values()}:
        assert sum(any(frame_sizes[s].group == group for s in chunk if s in frame_sizes) for chunk in chunks) == 1
