"""The state that a shard's components share: ledger, committer, worker states and pending actions."""

from __future__ import annotations

from typing import Any

from ps.config.pipeline import count_pipelines
from ps.consistency import Consistency, Gather, OnArrival
from ps.messages import PushResults
from ps.optim.base import Optimizer
from ps.optim.schedules import Schedule
from ps.server.core.actions import Action, ApplyCommits, ShardSend
from ps.server.core.async_commit import AsyncCommitter
from ps.server.core.ledger import Ledger
from ps.server.core.log_records import Record
from ps.server.core.sync_commit import SyncCommitter
from ps.server.core.worker_state import ShardWorkerState
from ps.types import worker_peer

ResultsByWorker = dict[int, list[tuple[int, int, int, int]]]  # worker -> (slice, sequence number, code, version)


class ShardContext:
    """The shared state through which all ledger changes and outgoing actions of a shard pass, in order."""

    def __init__(
        self, shard: int, ledger: Ledger, model: Consistency, optimizer: Optimizer, schedule: Schedule, stages: int = 1
    ) -> None:
        """Create the context. `stages` is the number of workers per pipeline, of which one updates each slice."""
        self.stages = stages
        self.shard, self.model, self.optimizer, self.schedule = shard, model, optimizer, schedule
        self.ledger, workers = ledger, len(ledger.live_W)
        self._lr_cache: tuple[tuple[int, float, int], float] = (-1, 0.0, 0), 0.0  # cached (inputs, result) of `lr`
        self._multiplier_cache = -1, 1.0
        synchronous = isinstance(model.commit(max(workers, 1)), Gather)
        self.committer: SyncCommitter | AsyncCommitter = (
            SyncCommitter(ledger, model, self.lr)
            if synchronous
            else AsyncCommitter(ledger, lambda clock: self.lr_multiplier() * self.lr(clock))
        )
        self.members = [ShardWorkerState() for _ in range(workers)]
        self.actions: list[Action] = []
        self.now = 0.0
        # the worker behind the current event; pulls that it unblocks count as having waited for it
        self.current_worker = -1

    def lr(self, clock: int) -> float:
        """Return the learning rate in effect at a clock. The last result is cached."""
        cache_key = clock, self.optimizer.lr, len(self.ledger.rates)
        if cache_key != self._lr_cache[0]:
            self._lr_cache = cache_key, self.ledger.lr(clock, self.optimizer.lr * self.schedule.factor(clock))
        return self._lr_cache[1]

    def lr_multiplier(self) -> float:
        """Return the learning-rate multiplier for asynchronous updates."""
        if (worker_count := self.ledger.effective_workers) != self._multiplier_cache[0]:
            decision = self.model.commit(count_pipelines(worker_count, self.stages))
            self._multiplier_cache = worker_count, decision.rate if isinstance(decision, OnArrival) else 1.0
        return self._multiplier_cache[1]

    def record(self, record: Record) -> None:
        """Apply a record to the ledger and emit it to the log. All ledger changes go through this method."""
        self.ledger.apply(record)
        self.actions.append(record)

    def send(self, worker: int, body: Any) -> None:
        self.actions.append(ShardSend(worker_peer(worker), body))

    def send_push_results(self, results: ResultsByWorker) -> None:
        """Send push results, batched into one message per worker."""
        ids_S = self.ledger.ids_S
        for worker, entries in sorted(results.items()):
            index_E, seq_E, code_E, version_E = map(list, zip(*entries, strict=True))
            ids = [ids_S[index] for index in index_E]
            self.send(worker, PushResults(self.ledger.incarnation_W[worker], ids, seq_E, code_E, version_E))

    def start_commits(self) -> None:
        """Emit an action that applies all commits that are ready to start."""
        if commits := self.committer.start_ready():
            self.actions.append(ApplyCommits(commits))

    def take_actions(self) -> list[Action]:
        actions, self.actions = self.actions, []
        return actions
