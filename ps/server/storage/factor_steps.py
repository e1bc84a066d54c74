"""Values of slices whose factors all workers have: instead of them a server tells how it has made them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ps.buffers import Buffer
from ps.compression import factor_step, factors
from ps.compression.codecs import FACTORS, RAW, SAME, Frame
from ps.server.core.log_records import Commit
from ps.server.storage.param_groups import Stepped
from ps.server.storage.pull_deltas import NOTHING, Reply
from ps.types import UInt8


def all_have(frames: Sequence[Frame]) -> bool:
    """Each of these frames was sent to all workers."""
    return all(frame.codec == FACTORS and factors.sent(frame.data) for frame in frames)


class Made(NamedTuple):
    """The last commit of a slice. frame: says what it was; None: workers cannot have the state that it went on from."""

    frame: UInt8 | None
    stepped: Stepped


class Telling:
    """By slice, as long as its last commit can be told. A worker whose view has the mark of the version before gets the
    frame; any other one the values, with the state of the optimizer behind them."""

    def __init__(self) -> None:
        self.made: dict[int, Made] = {}

    def note(
        self, commit: Commit, frames: Sequence[Frame], total: float, stepped: Stepped, before: Made | None
    ) -> None:
        """All workers have the frames of this commit. before: what could be told of the last one."""
        frame = None
        if before is not None and before.stepped.keeps == stepped.keeps:
            pushes = [push for push in commit.contributions if push.weight]  # notes have none
            pairs = zip(pushes, frames, strict=True)
            summands = [
                factor_step.Summand(one.worker, factors.sent(frame.data), one.seq, one.weight) for one, frame in pairs
            ]
            frame = factor_step.encode(factor_step.Told(summands, total, stepped.step, stepped.spec))
        self.made[commit.slice] = Made(frame, stepped)

    def reply(self, index: int, kept: Buffer, version: int, mark: int, min_clock: int) -> Reply:
        """To a worker. kept: the values as they are."""
        marked, (frame, stepped) = version + 1, self.made[index]
        if mark == marked:
            return SAME, NOTHING, None, marked, version, min_clock
        if mark == version and frame is not None:
            return FACTORS, frame, None, marked, version, min_clock
        if stepped.state:  # from now on it steps it, too
            return RAW, np.concatenate([kept.array, *stepped.state]), None, marked, version, min_clock
        return RAW, kept.array, kept, marked, version, min_clock
