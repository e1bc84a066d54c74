"""Pulls: parked until the gate is open, answered as far as it is."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import compress

from ps.messages import Pull, Read
from ps.server.core.actions import Answer, Waited
from ps.server.core.context import Desk
from ps.server.core.gate import Gate
from ps.server.core.log_records import Sent
from ps.server.core.slices import Slices
from ps.server.core.worker_state import Parked
from ps.types import PeerId, worker_peer
from ps.wire import PART_BYTES

NO_NEWS: frozenset[int] = frozenset()
NO_MARKS: dict[int, int] = {}


class Pulls:
    """Answers what workers and readers ask one shard for."""

    def __init__(self, desk: Desk, slices: Slices, gate: Gate) -> None:
        self.desk, self.slices, self.gate = desk, slices, gate
        self.parked: set[int] = set()  # workers, of whom some may have left since
        self._stirred: set[int] = set()  # of these, who may read more than when it was looked at last
        self._news: frozenset[int] | None = NO_NEWS  # slices on which this may hold for all of them; None: all slices

    def park(self, pull: Pull) -> None:
        """Takes the pull down, to be answered as far as it is open; asked again, it says for whom the rest waits."""
        desk, worker = self.desk, pull.worker
        if not desk.ledger.live_W[worker]:
            return  # a copy that came after its Leave
        member, index_E = desk.members[worker], self.slices.local(pull.slice_E)
        if pull.oldest > member.oldest:
            member.oldest = pull.oldest
            for stale in [i for i in member.pulls if i < pull.oldest]:
                del member.pulls[stale]
        if pull.id < member.oldest:
            return  # a late copy of a pull that was answered
        parked = member.pulls.get(pull.id)
        since = desk.now if parked is None else parked.since
        mark_of = dict(zip(index_E, pull.mark_K, strict=True)) if pull.mark_K else NO_MARKS
        member.pulls[pull.id] = Parked(pull, dict(zip(index_E, pull.seq_E, strict=True)), mark_of, since)
        self.parked.add(worker)
        self._stirred.add(worker)
        if parked is not None:
            self.answer_open(worker, None)
            if pull.id in member.pulls:
                desk.send(worker, self.gate.why_waiting(pull, index_E, desk.now))

    def stir(self, worker: int, slices: Iterable[int] | None = None) -> None:
        """Something has changed for this worker on these slices; None: on all."""
        if worker in self.parked:
            self._stirred.add(worker)
            for parked in self.desk.members[worker].pulls.values():
                parked.news = None if slices is None or parked.news is None else parked.news.union(slices)

    def stir_all(self, slices: Iterable[int] | None = None) -> None:
        """The same for every worker."""
        if self.parked:
            self._news = None if slices is None or self._news is None else self._news.union(slices)

    def answer(self) -> None:
        """Answers all that has become open."""
        news, stirred = self._news, self._stirred
        if news is None or news:
            self._news, stirred = NO_NEWS, self.parked
        for worker in sorted(stirred):
            self.answer_open(worker, news)
        self._stirred.clear()

    def answer_open(self, worker: int, news_of_all: frozenset[int] | None) -> None:
        """Answers parked pulls as far as the gate is open; a part only when it is worth a message."""
        desk, member = self.desk, self.desk.members[worker]
        pulls = member.pulls
        for parked in list(pulls.values()):
            pull, waits = parked.pull, parked.waits
            news = None if news_of_all is None or parked.news is None else parked.news | news_of_all
            if pull.clock > member.clock or (news is not None and not news):
                parked.news = news
                continue
            if news is None or len(news) >= len(waits):
                index_E, seq_E = list(waits), list(waits.values())
            else:
                index_E = sorted(news & waits.keys())
                seq_E = [waits[index] for index in index_E]
            readable_E = self.gate.readable_E(pull, index_E, seq_E)
            if False in readable_E:
                index_E = list(compress(index_E, readable_E))
            if len(index_E) == len(waits):
                del pulls[pull.id]
                if desk.now > parked.since:
                    desk.actions.append(Waited(worker, desk.cause, desk.now - parked.since))
            elif sum([self.slices.nbytes_S[index] for index in index_E]) < PART_BYTES:
                parked.news = frozenset(index_E)  # with what comes next they may be
                continue
            else:
                parked.news = NO_NEWS
                for index in index_E:
                    del waits[index]
            mark_E = [parked.mark_of[index] for index in index_E] if parked.mark_of else [0] * len(index_E)
            if (version_E := self.gate.version_E(index_E, pull.clock)) is not None:
                self._answer(worker_peer(worker), pull.id, pull.clock, index_E, version_E, mark_E)
            if desk.optimizer.needs_base:
                desk.record(Sent(worker, index_E))
        if not pulls:
            self.parked.discard(worker)

    def _answer(
        self, to: PeerId, id: int, clock: int, index_E: list[int], version_E: list[int], mark_E: list[int]
    ) -> None:
        ledger = self.desk.ledger
        min_clock_E = ledger.min_clock_E(index_E)
        lr = self.desk.lr(min(min_clock_E)) if index_E else 0.0
        columns = (index_E, mark_E, version_E, min_clock_E)
        self.desk.actions.append(Answer(to, id, clock, *columns, lr, self.desk.rate()))

    def read(self, to: PeerId, read: Read) -> None:
        """Answers a reader with the current values; not while some are not initialised."""
        index_E, ledger = self.slices.local(read.slice_E), self.desk.ledger
        if all(ledger.ready_S[index] for index in index_E):
            changed_E = [ledger.changed_S[index] for index in index_E]
            self._answer(to, read.id, -1, index_E, changed_E, read.mark_K or [0] * len(index_E))
