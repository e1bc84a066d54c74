"""What the parts of a shard share: its numbers, its engine, its workers, and the actions of the event at hand."""

from __future__ import annotations

from typing import Any

from ps.config.pipeline import replicas
from ps.consistency import Consistency, Gather, OnArrival
from ps.messages import Verdicts
from ps.optim.base import Optimizer
from ps.optim.schedules import Schedule
from ps.server.core.actions import Action, Apply, Send
from ps.server.core.async_commit import Arrivals
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import Record
from ps.server.core.sync_commit import Rounds
from ps.server.core.worker_state import Member
from ps.types import worker_peer

Settled = dict[int, list[tuple[int, int, int, int]]]  # worker -> (slice, push number, code, version)


class Desk:
    """Whatever changes the ledger or leaves the shard goes over it, in order."""

    def __init__(
        self, shard: int, ledger: Ledger, model: Consistency, optimizer: Optimizer, schedule: Schedule, parts: int = 1
    ) -> None:
        """parts: workers that share a replica of the model; each slice has gradients of one of them."""
        self.parts = parts
        self.shard, self.model, self.optimizer, self.schedule = shard, model, optimizer, schedule
        self.ledger, workers = ledger, len(ledger.live_W)
        self._lr: tuple[tuple[int, float, int], float] = (-1, 0.0, 0), 0.0  # what was asked last, and the answer
        self._rate = -1, 1.0
        gathers = isinstance(model.commit(max(workers, 1)), Gather)
        self.engine: Rounds | Arrivals = (
            Rounds(ledger, model, self.lr) if gathers else Arrivals(ledger, lambda clock: self.rate() * self.lr(clock))
        )
        self.members = [Member() for _ in range(workers)]
        self.actions: list[Action] = []
        self.now = 0.0
        self.cause = -1  # the worker whose message led here: who opens a gate was waited for

    def lr(self, clock: int) -> float:
        """The learning rate in force at a clock: the same as last time, as long as it is asked for the same."""
        asked = clock, self.optimizer.lr, len(self.ledger.rates)
        if asked != self._lr[0]:
            self._lr = asked, self.ledger.lr(clock, self.optimizer.lr * self.schedule.factor(clock))
        return self._lr[1]

    def rate(self) -> float:
        """What models that apply on arrival multiply it with."""
        if (sharing := self.ledger.sharing) != self._rate[0]:
            decision = self.model.commit(replicas(sharing, self.parts))
            self._rate = sharing, decision.rate if isinstance(decision, OnArrival) else 1.0
        return self._rate[1]

    def record(self, record: Record) -> None:
        """Writes to the log: the only way that numbers change."""
        self.ledger.apply(record)
        self.actions.append(record)

    def send(self, worker: int, body: Any) -> None:
        self.actions.append(Send(worker_peer(worker), body))

    def send_verdicts(self, settled: Settled) -> None:
        """One message for each worker, however many slices a commit settles."""
        ids_S = self.ledger.ids_S
        for worker, entries in sorted(settled.items()):
            index_E, seq_E, code_E, version_E = map(list, zip(*entries, strict=True))
            ids = [ids_S[index] for index in index_E]
            self.send(worker, Verdicts(self.ledger.incarnation_W[worker], ids, seq_E, code_E, version_E))

    def apply(self) -> None:
        """Starts the commits that can start now."""
        if commits := self.engine.due():
            self.actions.append(Apply(commits))

    def take_actions(self) -> list[Action]:
        actions, self.actions = self.actions, []
        return actions
