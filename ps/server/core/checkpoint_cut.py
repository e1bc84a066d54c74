"""When the slices of this shard belong to a checkpoint: each as it is once every worker has come through one clock."""

from __future__ import annotations

from collections.abc import Collection
from itertools import compress

from ps.messages import Cut, Passed
from ps.server.core.actions import Send, Take
from ps.server.core.context import Desk
from ps.types import CONTROLLER


class Cuts:
    """One checkpoint at a time: the last that was asked for."""

    def __init__(self, desk: Desk) -> None:
        self._desk = desk
        self.cut: Cut | None = None  # under way
        self._open: set[int] = set()  # slices still to be taken
        self._news: set[int] = set()  # of these, which may have got there since they were looked at
        self._slices = 0  # that there were when it began

    def begin(self, cut: Cut) -> None:
        """One that was under way is given up."""
        self.cut, self._slices = cut, len(self._desk.ledger.ids_S)
        self._open = set(range(self._slices))
        self._news = self._open.copy()

    def stir(self, slices: Collection[int] | None) -> None:
        """A clock or a version has changed on these slices; None: on all."""
        if self.cut is not None:
            self._news.update(self._open if slices is None else self._open.intersection(slices))

    def look(self) -> None:
        """Takes what has got there. Before the next commit begins: a slice that is beyond the cut is lost for it."""
        assert self.cut is not None
        ledger, index_E = self._desk.ledger, sorted(self._news)
        self._news.clear()
        ready_E, is_beyond = self._desk.engine.cut_E(index_E, self.cut.clock_W.tolist())
        if ledger.unready or len(ledger.ids_S) != self._slices or is_beyond:
            self._desk.actions.append(Send(CONTROLLER, Passed(self._desk.shard, self.cut.cut)))
            self.cut = None
            return
        taken = list(compress(index_E, ready_E))
        self._open.difference_update(taken)
        if taken or not self._open:
            self._desk.actions.append(Take(self.cut.cut, self.cut.number, taken, not self._open))
        if not self._open:
            self.cut = None
