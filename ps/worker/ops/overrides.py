"""Sending parameter overrides to the servers: per-parameter optimizer settings and values written by the script."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping

import numpy as np

from ps.buffers import Buffer
from ps.compression.overrides import Rule, rules_frame, rules_of, write
from ps.messages.codec_ids import RULE, WRITTEN
from ps.optim.sgd import Sgd
from ps.types import Array, Float, UInt8
from ps.worker.core.actions import Thin
from ps.worker.encoding.encoder import Packed
from ps.worker.io.event_loop import Engine


class Notes:
    """A worker's queue of parameter overrides, which is flushed before the next push or tick.

    All optimizer overrides are sent as one push of weight 0, and all written values as another.
    """

    def __init__(self, worker: Engine) -> None:
        self._worker = worker
        self.share = 1.0  # the last overridden learning rate, relative to the run's
        self.learns: set[str] = set()  # parameters with an optimizer override, which are trained even if frozen
        self._rules: dict[int, list[Rule | None]] = {}  # by slice: the latest override of each member
        self._unsent: dict[int, set[int]] = {}  # by slice: members whose override has not been sent
        self._written: dict[int, Float] = {}  # by slice: unsent values, with NaN for unchanged elements

    def follow(self, names: list[str], rule: Rule) -> None:
        """Queue an optimizer override for the named parameters, effective from the next gradient.

        Raises:
            ConfigError: The servers would reject the optimizer.
        """
        keyspace, run_optimizer = self._worker.keyspace, self._worker.config.rule()
        rule.optimizer  # noqa: B018
        self.share, self._worker.has_notes = rule.lr / run_optimizer.lr, True
        self.learns.update(names)
        touched = set()
        for name in names:
            index = keyspace.index_of[name]
            for slice_id in keyspace.slices_of[name]:
                pieces = keyspace.slices[slice_id].pieces
                member = bisect_left(pieces, index, key=lambda piece: piece.parameter)
                self._rules.setdefault(slice_id, [None] * len(pieces))[member] = rule
                self._unsent.setdefault(slice_id, set()).add(member)
                touched.add(slice_id)
        for slice_id in touched:
            first = self._rules[slice_id][0]
            self._worker.arrays.shares[slice_id] = 1.0 if first is None else first.lr / run_optimizer.lr
        if self._worker.session.overlays:  # pulls are served from a locally updated cache
            self._worker.session.overlays = all(self._is_plain_sgd(slice_id) for slice_id in touched)

    def _is_plain_sgd(self, slice_id: int) -> bool:
        """Return whether the whole slice uses plain SGD at one learning rate, which the cache can reproduce exactly."""
        first, *others = dict.fromkeys(self._rules[slice_id])
        return not others and first is not None and first.optimizer == Sgd(first.optimizer.lr)

    def write(self, values: Mapping[str, Array]) -> None:
        """Queue new parameter values, effective before the next gradient. NaN leaves an element unchanged."""
        keyspace, self._worker.has_notes = self._worker.keyspace, True
        for slice_id in keyspace.slice_ids(values):
            item = keyspace.slices[slice_id]
            written_N = np.full(item.size, np.nan, item.dtype)
            for piece in item.pieces:
                array = values.get(keyspace.parameters[piece.parameter].name)
                if array is not None:
                    span = slice(piece.offset, piece.offset + piece.stop - piece.start)
                    written_N[span] = array.reshape(-1)[piece.start : piece.stop]
            if (cached_N := self._worker.arrays.replica.get(slice_id)) is not None:
                write(written_N, cached_N)
            write(written_N, self._written.setdefault(slice_id, written_N))

    def _requeue(self, slice_id: int, override: Packed) -> None:
        """Requeue an override that missed its round, unless a newer one supersedes it."""
        item = self._worker.keyspace.slices[slice_id]
        if override.codec == RULE:
            members = [members for members, _ in rules_of(item, override.frame.data)]
            self._unsent.setdefault(slice_id, set()).update(np.concatenate(members).tolist())
        else:
            written_N = override.frame.data
            write(self._written.get(slice_id, written_N), written_N)
            self._written[slice_id] = written_N

    def send(self, timeout_s: float) -> None:
        """Send the queued overrides, skipping written values for clocks that an earlier incarnation finished."""
        worker, session = self._worker, self._worker.session
        while worker.late_notes:
            self._requeue(*worker.late_notes.pop())
        ids = sorted({*self._unsent, *self._written})
        worker.wait(lambda: not session.must_wait(ids), timeout_s, lambda: "push: " + worker.missing.verdicts())
        unsent, written, self._unsent, self._written = self._unsent, self._written, {}, {}
        worker.has_notes = bool(worker.late_notes)  # more may have been rejected during the wait
        self._push(RULE, {slice_id: self._frame(slice_id, members) for slice_id, members in unsent.items()})
        self._push(WRITTEN, {i: values_N for i, values_N in written.items() if session.finished_S[i] <= session.clock})

    def _frame(self, slice_id: int, members: Iterable[int]) -> UInt8:
        rules = self._rules[slice_id]
        return rules_frame([rule if member in members else None for member, rule in enumerate(rules)])

    def _push(self, codec: int, frames: Mapping[int, Array]) -> None:
        worker = self._worker
        packed = {i: Packed(codec, Buffer(worker.arrays.pool, frame, lent=True)) for i, frame in frames.items()}
        frame_sizes = {slice_id: Thin(frame.nbytes, -1 - slice_id) for slice_id, frame in frames.items()}
        ids = sorted(frames)
        if ids:
            worker.sending.send(*worker.session.push(ids, 0.0, worker.port.now(), frame_sizes), packed.__getitem__)
