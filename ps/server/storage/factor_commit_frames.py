"""Step descriptors: pull replies that let workers recompute an update from broadcast factors."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ps.buffer_pool import Buffer
from ps.compression import factor_commit_frame, factors
from ps.compression.slice_codecs import FACTORS, RAW, UNCHANGED, Frame
from ps.server.core.log_records import Commit
from ps.server.storage.pull_deltas import EMPTY_PAYLOAD, SliceReply
from ps.server.storage.slice_param_groups import AppliedStep
from ps.types import UInt8


def were_broadcast(frames: Sequence[Frame]) -> bool:
    """Return whether every frame is a factored gradient that was broadcast to all workers."""
    return all(frame.codec == FACTORS and factors.read_broadcast_tag(frame.data) for frame in frames)


class LastCommit(NamedTuple):
    """The last commit of a slice. `frame` is its step descriptor, or None if workers lack the prior optimizer state."""

    frame: UInt8 | None
    applied: AppliedStep


class StepDescriptors:
    """The step descriptors of the slices whose last commit workers can reproduce locally.

    A worker that holds the previous version gets the descriptor. Any other worker gets the values followed by the
    optimizer state.
    """

    def __init__(self) -> None:
        self.last_commits: dict[int, LastCommit] = {}

    def record(
        self, commit: Commit, frames: Sequence[Frame], total: float, applied: AppliedStep, previous: LastCommit | None
    ) -> None:
        """Record a commit whose frames all workers have. `previous` is the entry for the preceding commit, if any."""
        frame = None
        if previous is not None and previous.applied.state_key == applied.state_key:
            pushes = [push for push in commit.contributions if push.weight]  # overrides have weight 0
            pairs = zip(pushes, frames, strict=True)
            summands = [
                factor_commit_frame.Summand(push.worker, factors.read_broadcast_tag(frame.data), push.seq, push.weight)
                for push, frame in pairs
            ]
            frame = factor_commit_frame.encode(
                factor_commit_frame.StepDescriptor(summands, total, applied.step, applied.spec)
            )
        self.last_commits[commit.slice] = LastCommit(frame, applied)

    def reply(self, index: int, current: Buffer, version: int, view_version: int, min_clock: int) -> SliceReply:
        """Build a worker's pull reply: unchanged, a step descriptor, or the `current` values with optimizer state."""
        new_view_version, (frame, applied) = version + 1, self.last_commits[index]
        if view_version == new_view_version:
            return UNCHANGED, EMPTY_PAYLOAD, None, new_view_version, version, min_clock
        if view_version == version and frame is not None:
            return FACTORS, frame, None, new_view_version, version, min_clock
        if applied.state:  # the worker needs the optimizer state to apply later steps itself
            return RAW, np.concatenate([current.array, *applied.state]), None, new_view_version, version, min_clock
        return RAW, current.array, current, new_view_version, version, min_clock
