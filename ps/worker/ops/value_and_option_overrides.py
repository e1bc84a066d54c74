"""Sending parameter overrides to the servers: per-parameter optimizer settings and values written by the script."""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Iterable, Mapping

import numpy as np

from ps.buffer_pool import Buffer
from ps.compression.parameter_override_frames import (
    OptimizerOverride,
    apply_written,
    decode_overrides,
    encode_overrides,
)
from ps.messages.codec_ids import OPTIMIZER_OVERRIDE, WRITTEN_VALUES
from ps.optim.sgd import Sgd
from ps.types import Array, Float, UInt8
from ps.worker.core.actions import FrameSize
from ps.worker.encoding.encoder import EncodedFrame
from ps.worker.io.event_loop import EventLoop

log = logging.getLogger("ps")


class OverrideQueue:
    """A worker's queue of parameter overrides, which is flushed before the next push or tick.

    All optimizer overrides are sent as one push of weight 0, and all written values as another.
    """

    def __init__(self, worker: EventLoop) -> None:
        self._worker = worker
        self.lr_multiplier = 1.0  # the last overridden learning rate, relative to the run's
        # parameters with an optimizer override, which are trained even if frozen
        self.overridden_names: set[str] = set()
        self._overrides: dict[int, list[OptimizerOverride | None]] = {}  # by slice: the latest override of each member
        self._unsent: dict[int, set[int]] = {}  # by slice: members whose override has not been sent
        self._written: dict[int, Float] = {}  # by slice: unsent values, with NaN for unchanged elements

    def set_optimizer(self, names: list[str], override: OptimizerOverride, *, send: bool = True) -> None:
        """Queue an optimizer override for the named parameters, effective from the next gradient.

        Without `send`, this worker only treats the parameters as trained, and another worker sends the override.

        Raises:
            ConfigError: The servers would reject the optimizer.
        """
        keyspace, run_optimizer = self._worker.keyspace, self._worker.config.rule()
        override.optimizer  # noqa: B018 (parses and validates the spec)
        self.lr_multiplier, self._worker.has_overrides = override.lr / run_optimizer.lr, True
        self.overridden_names.update(names)
        touched = set()
        for name in names:
            index = keyspace.index_of[name]
            for slice_id in keyspace.slices_of[name]:
                pieces = keyspace.slices[slice_id].pieces
                member = bisect_left(pieces, index, key=lambda piece: piece.parameter)
                self._overrides.setdefault(slice_id, [None] * len(pieces))[member] = override
                if send:
                    self._unsent.setdefault(slice_id, set()).add(member)
                touched.add(slice_id)
        for slice_id in touched:
            first = self._overrides[slice_id][0]
            self._worker.arrays.lr_multipliers[slice_id] = 1.0 if first is None else first.lr / run_optimizer.lr
            self._worker.arrays.encoder.stateful_overrides[slice_id] = any(
                (run_optimizer if entry is None else entry.optimizer).state for entry in self._overrides[slice_id]
            )
        if self._worker.session.updates_cache:  # pulls are served from a locally updated cache
            self._worker.session.updates_cache = all(self._is_plain_sgd(slice_id) for slice_id in touched)

    def _is_plain_sgd(self, slice_id: int) -> bool:
        """Return whether the whole slice uses plain SGD at one learning rate, which the cache can reproduce exactly."""
        first, *others = dict.fromkeys(self._overrides[slice_id])
        return not others and first is not None and first.optimizer == Sgd(first.optimizer.lr)

    def write(self, values: Mapping[str, Array]) -> None:
        """Queue new parameter values, effective before the next gradient. NaN leaves an element unchanged."""
        keyspace, self._worker.has_overrides = self._worker.keyspace, True
        for slice_id in keyspace.slice_ids(values):
            item = keyspace.slices[slice_id]
            written_N = np.full(item.size, np.nan, item.dtype)
            for piece in item.pieces:
                array = values.get(keyspace.parameters[piece.parameter].name)
                if array is not None:
                    span = slice(piece.offset, piece.offset + piece.stop - piece.start)
                    written_N[span] = array.reshape(-1)[piece.start : piece.stop]
            if not written_N.all():
                self._worker.arrays.encoder.on_pruned(slice_id, written_N == 0)
            if (cached_N := self._worker.arrays.cache.get(slice_id)) is not None:
                apply_written(written_N, cached_N)
            apply_written(written_N, self._written.setdefault(slice_id, written_N))

    def discard(self) -> None:
        """Drop the unsent overrides, which a rejoin has outdated."""
        if self._written:
            log.warning("Worker %d discards its unsent parameter writes from before the outage.", self._worker.rank)
        self._unsent, self._written, self._worker.late_overrides = {}, {}, []

    def _requeue(self, slice_id: int, override: EncodedFrame) -> None:
        """Requeue an override that missed its round, unless a newer one supersedes it."""
        item = self._worker.keyspace.slices[slice_id]
        if override.codec == OPTIMIZER_OVERRIDE:
            members = [members for members, _ in decode_overrides(item, override.frame.data)]
            self._unsent.setdefault(slice_id, set()).update(np.concatenate(members).tolist())
        else:
            written_N = override.frame.data
            apply_written(self._written.get(slice_id, written_N), written_N)
            self._written[slice_id] = written_N

    def send(self, timeout_s: float) -> None:
        """Send the queued overrides, skipping written values for clocks that an earlier incarnation finished."""
        worker, session = self._worker, self._worker.session
        while worker.late_overrides:
            self._requeue(*worker.late_overrides.pop())
        ids = sorted({*self._unsent, *self._written})
        worker.wait(lambda: not session.must_wait(ids), timeout_s, lambda: "push: " + worker.stalls.describe_pushes())
        unsent, written, self._unsent, self._written = self._unsent, self._written, {}, {}
        worker.has_overrides = bool(worker.late_overrides)  # more may have been rejected during the wait
        self._push(
            OPTIMIZER_OVERRIDE, {slice_id: self._frame(slice_id, members) for slice_id, members in unsent.items()}
        )
        self._push(
            WRITTEN_VALUES, {i: values_N for i, values_N in written.items() if session.finished_S[i] <= session.clock}
        )

    def _frame(self, slice_id: int, members: Iterable[int]) -> UInt8:
        overrides = self._overrides[slice_id]
        return encode_overrides([override if member in members else None for member, override in enumerate(overrides)])

    def _push(self, codec: int, frames: Mapping[int, Array]) -> None:
        worker = self._worker
        packed = {i: EncodedFrame(codec, Buffer(worker.arrays.pool, frame, lent=True)) for i, frame in frames.items()}
        frame_sizes = {slice_id: FrameSize(frame.nbytes, -1 - slice_id) for slice_id, frame in frames.items()}
        ids = sorted(frames)
        if ids:
            worker.payloads.send(*worker.session.push(ids, 0.0, worker.driver.now(), frame_sizes), packed.__getitem__)
