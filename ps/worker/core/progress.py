"""Where a worker stands: its clock, and of each slice what it has pushed, which version it holds, what is due next.

S: all registered slices by id; E: some of them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import numpy as np

from ps.compression.codecs import Codecs
from ps.config import RunConfig
from ps.consistency import Consistency, Gather
from ps.keyspace import Parameter
from ps.messages import RAW, SAME, Values, Welcome
from ps.optim.sgd import Sgd
from ps.types import Clock
from ps.wire import LEAST_BYTES


def knows_updates(config: RunConfig, parameters: Iterable[Parameter] = ()) -> bool:
    """A push of these parameters changes the worker's replica as it changes the values, before they are pulled: a pull
    may then be served from the replica."""
    rule = config.rule()
    plain = type(rule) is Sgd and rule.weight_decay == 0 and config.clip_value is None
    exact = config.codecs() == Codecs() and all(p.options.push_compression in (None, "none") for p in parameters)
    return config.model().cadence.lazy and plain and exact


class Progress:
    """What the consistency model says of it: which clocks travel, which slices a pull has to fetch."""

    def __init__(self, model: Consistency, shards: int, overlays: bool) -> None:
        self.model, self.shards = model, shards
        self.overlays = overlays  # the replica can be stepped exactly like the server does: own writes are in it
        self.cadence, decision = model.cadence, model.commit(1)
        self.gathers = isinstance(decision, Gather)  # pushes are committed by rounds
        self.by_version = isinstance(decision, Gather) and decision.by == "version"  # no push belongs to a clock then
        self.steps_locally = self.cadence.steps_locally
        self.clock = Clock(0)
        self.told = Clock(0)  # the clock that shards know of: a tick off-cadence does not travel
        self.shard_S: list[int] = []
        self.ids_of: list[list[int]] = [[] for _ in range(shards)]  # the slices of each shard
        self.bytes_of = [0] * shards  # what all of them take in a message
        self.nbytes_S: list[int] = []
        self.seq_S: list[int] = []  # last push number given out
        self.base_S: list[int] = []  # version of the values in hand
        self.min_clock_S: list[int] = []
        self.mark_S: list[int] = []  # of the view in hand, where pulls are compressed; 0: none
        self.has_marks = False  # some are not 0
        self.steps = self.cadence.stretch  # of this worker between exchanges; fewer where others are faster
        self.shift_S: list[int] = []  # clocks by which a slice's rounds are ahead
        self.round_S: list[int] = []  # for local steps: round of pull_every clocks of its pull
        self.cached_S: list[bool] = []  # values were pulled
        self.wrote_S: list[bool] = []  # pushed since the last pull
        self.old_S: list[bool] = []  # the next pull fetches, however fresh the model finds what is in hand
        self.has_old = False  # some are
        self.finished_S: list[int] = []  # clocks finished by an earlier incarnation
        self.is_back = False  # some are
        self.ahead: Counter[tuple[int, int]] = Counter()  # (slice, clock) -> pushes an earlier incarnation got applied
        self.welcomed: dict[int, Welcome] = {}  # shard -> where it says that this worker stands

    # ---- slices -----------------------------------------------------------------------------------------------------

    def place(self, shard_S: list[int], nbytes_S: list[int]) -> None:
        """New slices at the end of the list: where they live, and their size in bytes."""
        first, count = len(self.shard_S), len(shard_S)
        self.shard_S += shard_S
        self.nbytes_S += nbytes_S
        self.ids_of = [ids.copy() for ids in self.ids_of]  # those before are in messages
        for slice_id in range(first, first + count):
            shard = self.shard_S[slice_id]
            self.ids_of[shard].append(slice_id)
            self.bytes_of[shard] += max(self.nbytes_S[slice_id], LEAST_BYTES)
        self.seq_S += [0] * count
        self.base_S += [0] * count
        self.min_clock_S += [0] * count
        self.mark_S += [0] * count
        self.finished_S += [0] * count
        self.round_S += [-1] * count
        self.shift_S += self.cadence.shift_E(np.arange(first, first + count)).tolist()
        self.cached_S += [False] * count
        self.wrote_S += [False] * count
        self.old_S += [False] * count
        for welcome in self.welcomed.values():  # an earlier incarnation may have been here
            for slice_id, seq, clock in zip(welcome.slice_E, welcome.seq_E, welcome.clock_E, strict=True):
                if first <= slice_id < first + count:
                    self.seq_S[slice_id] = seq
                    if not (welcome.joined or self.by_version):
                        self.finished_S[slice_id] = clock
        self.is_back = any(self.finished_S)

    def has(self, slice_ids: list[int]) -> bool:
        """Values of all these slices were pulled."""
        return False not in [self.cached_S[i] for i in slice_ids]

    # ---- what travels -----------------------------------------------------------------------------------------------

    @property
    def push_travels(self) -> bool:
        """What was pushed in this round leaves the worker with this clock; else it is accumulated."""
        return self.clock % self.cadence.stretch + 1 >= self.steps

    def ending(self, slice_ids: list[int]) -> list[int]:
        """Of these slices those whose round ends with this clock."""
        return [i for i in slice_ids if (self.clock + 1 + self.shift_S[i]) % self.cadence.push_every == 0]

    @property
    def pull_travels(self) -> bool:
        """A pull after this clock fetches values, however fresh the worker's own are."""
        cadence = self.cadence
        ends = cadence.carries == "delta" and self.push_travels
        return ends or (self.clock + 1 - cadence.overlap) % (cadence.pull_every // cadence.fragments) == 0

    @property
    def ended(self) -> list[int]:
        """The slices in hand whose round has ended with the last clock."""
        push_every = self.cadence.push_every
        return [
            i for i, shift in enumerate(self.shift_S) if self.cached_S[i] and (self.clock + shift) % push_every == 0
        ]

    def travelling(self, slice_ids: list[int]) -> list[int]:
        """Of these slices the ones that a pull has to fetch now; the others are served from the replica."""
        cadence = self.cadence
        if cadence.elastic is not None or cadence.overlap:
            return [i for i in slice_ids if not self.cached_S[i]]
        if self.steps_locally:  # once per round: a second fetch would undo the local steps
            return [i for i in slice_ids if self.round_S[i] != self._round(i) or self.old_S[i]]
        if not cadence.lazy:
            return slice_ids
        clock_E = np.full(len(slice_ids), self.clock)
        min_clock_E = np.array([self.min_clock_S[i] for i in slice_ids], np.int64)
        version_E = np.array([self.base_S[i] for i in slice_ids], np.int64)
        open_E = self.model.gate(clock_E, min_clock_E, version_E, False).tolist()
        return [i for i, is_open in zip(slice_ids, open_E, strict=True) if not (is_open and self._serves(i))]

    def _serves(self, slice_id: int) -> bool:
        """What is in hand of this slice has the own pushes in it, and nothing has made it old."""
        is_whole = self.overlays or not self.wrote_S[slice_id]
        return is_whole and self.cached_S[slice_id] and not self.old_S[slice_id]

    def _round(self, slice_id: int) -> int:
        """The round between pulls in which this slice is."""
        return (self.clock + self.shift_S[slice_id]) // self.cadence.pull_every

    def skip_to_travelling_clock(self) -> None:
        """Nothing more is computed before the next exchange: the clock that ends with it is the next to be finished."""
        stretch = self.cadence.stretch
        self.clock = Clock(self.clock - self.clock % stretch + stretch - 1)

    def follows(self, message: Values) -> bool:
        """Every frame takes the view in hand to the next mark."""
        return not message.codec_K or all(
            codec == RAW or self.mark_S[slice_id] + (codec != SAME) == mark
            for slice_id, codec, mark in zip(message.slice_E, message.codec_K, message.mark_K, strict=True)
        )

    # ---- an earlier incarnation -------------------------------------------------------------------------------------

    @property
    def repeats(self) -> bool:
        """Pushes of this clock may be left out: an earlier incarnation has begun it, and closed it on some slices."""
        begun = any(count > 0 and clock >= self.clock for (_, clock), count in self.ahead.items())
        return begun or any(clock > self.clock for clock in self.finished_S)

    def _is_repeated(self, slice_id: int) -> bool:
        """An earlier incarnation's push of this clock was applied in this one's place."""
        repeated = self.ahead[slice_id, self.clock] > 0
        if repeated:
            self.ahead[slice_id, self.clock] -= 1
        return repeated

    def last_exchange(self) -> Clock:
        """The clock after the last exchange that all slices have seen, once every shard has said where it stands."""
        cadence, clock = self.cadence, max(w.clock for w in self.welcomed.values())
        every = cadence.push_every
        for w in self.welcomed.values():
            shifts = cadence.shift_E(np.array(w.slice_E, np.int64)).tolist()
            rows = zip(w.clock_E, shifts, strict=True)
            ends = [((done + shift) // every + 1) * every - shift for done, shift in rows]  # of the open round
            clock = Clock(min([clock + cadence.stretch, *ends]) - cadence.stretch)
        return Clock(clock - clock % cadence.stretch)
