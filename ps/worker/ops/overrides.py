"""Notes on their way to the servers: rules for parameters, and values that a script has written."""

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
    """Notes of one worker. What was told since its last push leaves ahead of the next one, or of the tick: as one push
    of weight 0 for all rules, however many they are, and one for all values."""

    def __init__(self, worker: Engine) -> None:
        self._worker = worker
        self.share = 1.0  # of the last rate that was told in the run's own
        self.learns: set[str] = set()  # parameters that a rule was told for: frozen ones learn, too
        self._rules: dict[int, list[Rule | None]] = {}  # by slice: what was told last of each member
        self._news: dict[int, set[int]] = {}  # by slice: members whose rule has to leave
        self._written: dict[int, Float] = {}  # by slice: values that have to leave, NaN: as they are

    def follow(self, names: list[str], rule: Rule) -> None:
        """Servers step these parameters by this rule from the next gradient on. Raises: ConfigError for one that they
        would refuse."""
        keyspace, run = self._worker.keyspace, self._worker.config.rule()
        rule.optimizer  # noqa: B018
        self.share, self._worker.has_notes = rule.lr / run.lr, True
        self.learns.update(names)
        touched = set()
        for name in names:
            index = keyspace.index_of[name]
            for slice_id in keyspace.slices_of[name]:
                pieces = keyspace.slices[slice_id].pieces
                place = bisect_left(pieces, index, key=lambda piece: piece.parameter)
                self._rules.setdefault(slice_id, [None] * len(pieces))[place] = rule
                self._news.setdefault(slice_id, set()).add(place)
                touched.add(slice_id)
        for slice_id in touched:
            first = self._rules[slice_id][0]
            self._worker.arrays.shares[slice_id] = 1.0 if first is None else first.lr / run.lr
        if self._worker.session.overlays:  # pulls are served from a replica that is stepped here
            self._worker.session.overlays = all(self._is_plain(slice_id) for slice_id in touched)

    def _is_plain(self, slice_id: int) -> bool:
        """Steps of a replica here are those of the servers: plain SGD at one rate."""
        first, *others = dict.fromkeys(self._rules[slice_id])
        return not others and first is not None and first.optimizer == Sgd(first.optimizer.lr)

    def write(self, values: Mapping[str, Array]) -> None:
        """These elements have these values from the next gradient on; NaN: as they are."""
        keyspace, self._worker.has_notes = self._worker.keyspace, True
        for slice_id in keyspace.slice_ids(values):
            item = keyspace.slices[slice_id]
            written_N = np.full(item.size, np.nan, item.dtype)
            for piece in item.pieces:
                given = values.get(keyspace.parameters[piece.parameter].name)
                if given is not None:
                    part = slice(piece.offset, piece.offset + piece.stop - piece.start)
                    written_N[part] = given.reshape(-1)[piece.start : piece.stop]
            if (replica_N := self._worker.arrays.replica.get(slice_id)) is not None:
                write(written_N, replica_N)
            write(written_N, self._written.setdefault(slice_id, written_N))

    def _came_late(self, slice_id: int, note: Packed) -> None:
        """Its round was committed without it: it goes into the next one, as far as nothing newer was told."""
        item = self._worker.keyspace.slices[slice_id]
        if note.codec == RULE:
            places = [places for places, _ in rules_of(item, note.frame.data)]
            self._news.setdefault(slice_id, set()).update(np.concatenate(places).tolist())
        else:
            written_N = note.frame.data
            write(self._written.get(slice_id, written_N), written_N)
            self._written[slice_id] = written_N

    def send(self, timeout_s: float) -> None:
        """What has to leave does. Values that an earlier incarnation has written in a clock it finished are there."""
        worker, session = self._worker, self._worker.session
        while worker.late_notes:
            self._came_late(*worker.late_notes.pop())
        ids = sorted({*self._news, *self._written})
        worker.wait(lambda: not session.must_wait(ids), timeout_s, lambda: "push: " + worker.missing.verdicts())
        news, written, self._news, self._written = self._news, self._written, {}, {}
        worker.has_notes = bool(worker.late_notes)  # some may have come during the wait
        self._push(RULE, {slice_id: self._frame(slice_id, places) for slice_id, places in news.items()})
        self._push(WRITTEN, {i: one for i, one in written.items() if session.finished_S[i] <= session.clock})

    def _frame(self, slice_id: int, places: Iterable[int]) -> UInt8:
        told = self._rules[slice_id]
        return rules_frame([rule if place in places else None for place, rule in enumerate(told)])

    def _push(self, codec: int, frames: Mapping[int, Array]) -> None:
        worker = self._worker
        packed = {i: Packed(codec, Buffer(worker.arrays.pool, frame, lent=True)) for i, frame in frames.items()}
        thin = {slice_id: Thin(frame.nbytes, -1 - slice_id) for slice_id, frame in frames.items()}
        ids = sorted(frames)
        if ids:
            worker.sending.send(*worker.session.push(ids, 0.0, worker.port.now(), thin), packed.__getitem__)
