"""An invariant checker that observes a simulated cluster and recomputes its results in plain NumPy.

The checker follows every shard's log and every worker's session, event by event. It trusts neither the ledger nor the
gate: its state comes from log records, the scripts' pushes and the replies they receive. Each parameter must be one
slice. Violations are labeled with one of these check names:

- exactly once: each sequence number of a (worker, slice) is a real push with one result in the log, without gaps.
- verdicts: the push results that workers receive match the log, and surviving workers receive all of them.
- values: every value read, and every final value, is bitwise identical to a replay of the log up to its version.
- frames: the frames sent encode what the script pushed (accumulated or as a delta), plus any refused gradients.
- clocks: a clock closes only when all its pushes have a result.
- versions: versions grow by one, minimum clocks never decrease, and each round holds the pushes that belong to it.
- reads: reads meet the model's guarantee, include the reader's and all other due pushes, and are monotonic.
- follower: each follower has the same values and ledger as its primary.
- leaks: no frame, message or buffer is still referenced at the end.
- liveness: all scripts finish in time and without errors.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from ps.compression.slice_codecs import RAW, Frame
from ps.config import RunConfig
from ps.consistency import Consistency, Gather
from ps.consistency.bsp import BulkSynchronous
from ps.consistency.local import LocalSteps
from ps.consistency.ssp import StaleSynchronous
from ps.keyspace import Keyspace, Options, Parameter
from ps.messages import PushStatus
from ps.optim.base import Step
from ps.optim.sgd import Sgd
from ps.server.core.log_records import (
    ClockFinished,
    Commit,
    Contribution,
    PushRefused,
    Record,
    SlicesAdded,
    SlicesInitialized,
    WorkerJoined,
    WorkerLeft,
)
from ps.testing.pull_delta_model import ViewModel
from ps.types import Array

RegisteredArrays = Mapping[str, tuple[Array, Options]]  # one registration: initial values and options by name


class Violation(NamedTuple):
    """A violated invariant: the name of the check and a description."""

    check: str
    text: str


@dataclass(slots=True)
class ObservedPush:
    """An observed push to one slice, and the result that its worker received."""

    worker: int
    incarnation: int
    slice: int
    seq: int
    clock: int
    base: int
    weight: float
    frame: Array  # decoded
    codec: int = RAW
    result: tuple[PushStatus, int] | None = None

    def __str__(self) -> str:
        return f"push {self.seq} of worker {self.worker} (incarnation {self.incarnation}, clock {self.clock})"


@dataclass
class ObservedShard:
    """One shard's state as reconstructed from its log, keyed by slice id."""

    ids: list[int] = field(default_factory=list)
    version: dict[int, int] = field(default_factory=dict)
    live: set[int] = field(default_factory=set)
    incarnation: dict[int, int] = field(default_factory=dict)
    clock: dict[tuple[int, int], int] = field(default_factory=dict)  # (worker, slice)
    floor: dict[int, int] = field(default_factory=dict)  # by slice: the last minimum clock observed

    def min_clock(self, slice_id: int) -> int:
        """Return the minimum finished clock of the live workers, or the maximum of all if none is live."""
        if self.live:
            return min(self.clock.get((worker, slice_id), 0) for worker in self.live)
        return max((clock for (_, s), clock in self.clock.items() if s == slice_id), default=0)


class InvariantChecker:
    """An observer of log records, pushes, push results and reads that collects invariant violations."""

    def __init__(self, config: RunConfig, batches: Sequence[RegisteredArrays], fails_over: bool = False) -> None:
        """Create a checker. With `fails_over`, a gathered push may be lost when both its server and its worker die."""
        self.fails_over = fails_over
        self.model, self.rule = config.model(), config.rule()
        decision = self.model.commit(config.workers)
        self.gather = decision if isinstance(decision, Gather) else None
        self.by_version = self.gather is not None and self.gather.by == "version"
        self.codecs = config.codecs()
        self.waits = config.on_worker_loss == "wait"
        self.keyspace = Keyspace()
        self.initial: list[Array] = []
        self.initial_slice_count = len(batches[0])  # number of slices in the first registration
        for batch in batches:
            self.keyspace.extend(
                [Parameter.from_array(name, values, options) for name, (values, options) in batch.items()]
            )
            self.initial += [values.reshape(-1) for values, _ in batch.values()]
        self.names = [f"slice {i} ({self.keyspace.describe(i)})" for i in range(len(self.keyspace.slices))]
        assert len(self.keyspace.slices) == len(self.initial), (
            "Each parameter needs distinct options to get its own slice."
        )
        self.shards = [ObservedShard(live=set(range(config.workers))) for _ in range(config.servers)]
        self.shard_of: dict[int, ObservedShard] = {}
        self.history: dict[int, dict[int, Array]] = {}  # slice -> version -> values
        self.state: dict[int, list[Array]] = {}  # of the optimizer, by slice
        self.views = ViewModel(self.codecs, self.keyspace, self.gather is not None, self.history)
        # (worker, slice) -> sequence number -> latest push
        self.pushes: dict[tuple[int, int], dict[int, ObservedPush]] = {}
        self.results: dict[tuple[int, int], dict[int, tuple[PushStatus, int]]] = {}  # push results according to the log
        self.ticks: dict[tuple[int, int, int], int] = {}  # (worker, slice, base) -> first clock finished on it
        self.violations: list[Violation] = []
        self.counts = {"pushes": 0, "commits": 0, "late": 0, "reads": 0}

    def expect(self, holds: bool, check: str, *text: Any) -> None:
        """Record a violation unless `holds`. `text` is formatted only on failure, because printing arrays is slow."""
        if not holds:
            self.violations.append(Violation(check, " ".join(map(str, text))))

    def name(self, slice_id: int) -> str:
        return self.names[slice_id]

    # ---- the log ----------------------------------------------------------------------------------------------------

    def on_record(self, shard: int, record: Record) -> None:
        """Process the next log record of a shard."""
        shard_model = self.shards[shard]
        touched = shard_model.ids
        match record:
            case Commit():
                touched = [shard_model.ids[record.slice]]
                self._commit(shard_model, touched[0], record)
            case PushRefused(worker, index, seq, version):
                touched = []
                self._record_result(worker, shard_model.ids[index], seq, (PushStatus.LATE, version))
            case ClockFinished(worker, slices, clock):
                touched = [shard_model.ids[index] for index in slices]
                for slice_id in touched:
                    self._finish(shard_model, worker, slice_id, clock, clock)
            case WorkerJoined(worker, incarnation, clock_S):
                known = shard_model.incarnation.get(worker, 0)
                self.expect(incarnation > known, "versions", f"worker {worker} joined as {incarnation} after {known}")
                shard_model.live.add(worker)
                shard_model.incarnation[worker] = incarnation
                shard_model.clock.update({(worker, s): c for s, c in zip(shard_model.ids, clock_S, strict=True)})
            case WorkerLeft(worker):
                shard_model.live.discard(worker)
            case SlicesAdded():
                self._add(shard_model, record)
            case SlicesInitialized(slices):
                for slice_id in (shard_model.ids[index] for index in slices):
                    self.expect(slice_id not in self.history, "values", self.name(slice_id), "was initialized twice")
                    self.history[slice_id] = {shard_model.version[slice_id]: self.initial[slice_id].copy()}
                    self.views.start(slice_id, shard_model.version[slice_id])
        for slice_id in touched:
            minimum = shard_model.min_clock(slice_id)
            before = shard_model.floor.get(slice_id, 0)
            label = self.name(slice_id)
            self.expect(minimum >= before, "versions", label, "min clock", before, "became", minimum, record)
            shard_model.floor[slice_id] = minimum

    def _add(self, shard_model: ObservedShard, added: SlicesAdded) -> None:
        for position, slice_id in enumerate(added.ids):
            self.shard_of[slice_id] = shard_model
            shard_model.ids.append(slice_id)
            shard_model.version[slice_id] = added.version_E[position]
            shard_model.clock.update(
                {(worker, slice_id): clock for worker, clock in enumerate(row[position] for row in added.clock_WE)}
            )

    def _commit(self, shard_model: ObservedShard, slice_id: int, commit: Commit) -> None:
        before = shard_model.version[slice_id]
        label = f"{self.name(slice_id)}, version {commit.version}:"
        self.expect(commit.version == before + 1, "versions", label, f"came after {before}")
        order = [(c.worker, c.seq) for c in commit.contributions]
        self.expect(order == sorted(order), "versions", label, "not in rank order:", order)
        self.counts["commits"] += bool(order)
        pushes = [self._check_contribution(slice_id, commit, c, label) for c in commit.contributions]
        known = [push for push in pushes if push is not None]
        if len(known) == len(pushes) and before in self.history.get(slice_id, {}):
            old = self.history[slice_id][before]
            self.history[slice_id][commit.version] = self._recompute(slice_id, old, commit, known)
            self.views.commit(slice_id, commit.version, commit.clock)
        shard_model.version[slice_id] = commit.version
        for worker, seq in commit.late:
            self._record_result(worker, slice_id, seq, (PushStatus.LATE, commit.version))
        for worker in commit.finished:
            self._finish(shard_model, worker, slice_id, commit.version, commit.clock)

    def _check_contribution(self, slice_id: int, commit: Commit, c: Contribution, label: str) -> ObservedPush | None:
        self._record_result(c.worker, slice_id, c.seq, (PushStatus.APPLIED, commit.version))
        push = self.pushes.get((c.worker, slice_id), {}).get(c.seq)
        if push is None:
            self.expect(False, "exactly once", label, f"push {c.seq} of worker {c.worker} was never made")
            return None
        self.expect(
            push.weight == c.weight, "values", label, push, "has weight", push.weight, "but was logged with", c.weight
        )
        if self.gather is None:
            stale = commit.version - 1 - push.base
            self.expect(stale == commit.staleness >= 0, "versions", label, push, "has staleness", stale, commit)
        else:
            round_ = self._round(push)
            self.expect(round_ == commit.version - 1, "versions", label, push, "belongs to round", round_)
        return push

    def _round(self, push: ObservedPush) -> int:
        """Return the round that a push belongs to or, for asynchronous models, its clock."""
        if self.gather is None:
            return push.clock
        return push.base if self.by_version else self.rounds(push.slice, push.clock)

    def rounds(self, slice_id: int, clock: int) -> int:
        """Return how many clock-based rounds of a slice have ended by `clock`."""
        assert self.gather is not None
        every, fragments = self.gather.clocks, self.model.cadence.fragments
        first = slice_id % fragments * every // fragments
        return sum((c - first) % every == 0 for c in range(1, clock + 1))

    def _recompute(self, slice_id: int, old: Array, commit: Commit, pushes: Sequence[ObservedPush]) -> Array:
        """Recompute a commit in the slice's dtype and push order. Only `add` and `sgd` are reimplemented here."""
        if not pushes:
            return old
        kind = old.dtype.type
        grad = pushes[0].frame
        if self.gather is not None or self.rule.TAKES == "sum":
            encoded = any(push.codec != RAW for push in pushes)  # then the sum starts from zeros
            grad = kind(pushes[0].weight) * pushes[0].frame + (kind(0) if encoded else kind(-0.0))
            for push in pushes[1:]:
                grad = grad + kind(push.weight) * push.frame
        if self.rule.TAKES == "sum":
            return np.asarray(old + grad)
        if self.gather is not None:
            grad = grad / kind(math.fsum(kind(push.weight) for push in pushes))
        lr = commit.lr * self.keyspace.slices[slice_id].options.lr_scale
        if isinstance(self.rule, Sgd):
            return np.asarray(old - kind(lr) * grad)
        state = self.state.setdefault(slice_id, [np.zeros_like(old) for _ in self.rule.state])
        new = np.empty_like(old)
        self.rule.update(old, np.asarray(grad), state, new, Step(lr, number=commit.number))
        return new

    def _record_result(self, worker: int, slice_id: int, seq: int, result: tuple[PushStatus, int]) -> None:
        settled = self.results.setdefault((worker, slice_id), {})
        push = f"push {seq} of worker {worker} on {self.name(slice_id)}"
        self.expect(seq not in settled, "exactly once", push, f"has {settled.get(seq)} and {result}")
        settled[seq] = result
        self.counts["late"] += result[0] == PushStatus.LATE

    def _finish(self, shard_model: ObservedShard, worker: int, slice_id: int, rounds: int, clock: int) -> None:
        """Close a worker's clock and check that all its pushes from earlier rounds are in the log."""
        shard_model.clock[worker, slice_id] = max(clock, shard_model.clock.get((worker, slice_id), 0))
        settled = self.results.get((worker, slice_id), {})
        until = sys.maxsize
        if self.by_version:  # a tick sent before the slice was registered also closes one of its rounds
            until = self.ticks.get((worker, slice_id, rounds - 1), -1) if slice_id < self.initial_slice_count else -1
        for seq, push in self.pushes.get((worker, slice_id), {}).items():
            before = self._round(push) < rounds and push.clock <= until
            if before and push.incarnation == shard_model.incarnation.get(worker):
                label = (self.name(slice_id), "clock", clock, "of worker", worker)
                self.expect(seq in settled, "clocks", *label, "is closed, but there is no result for", push)

    # ---- workers ----------------------------------------------------------------------------------------------------

    def on_push(self, push: ObservedPush) -> None:
        """Record the first transmission of a push."""
        self.counts["pushes"] += 1
        settled = self.results.get((push.worker, push.slice), {})
        self.expect(
            push.seq not in settled, "exactly once", push, "reuses a sequence number with result", settled.get(push.seq)
        )
        self.pushes.setdefault((push.worker, push.slice), {})[push.seq] = push

    def on_tick(self, worker: int, slice_id: int, base: int, clock: int) -> None:
        """Record a tick. With version-based rounds, a worker's first tick on a version may close that round."""
        self.ticks.setdefault((worker, slice_id, base), clock)

    def on_push_result(
        self, worker: int, incarnation: int, slice_id: int, seq: int, result: tuple[PushStatus, int]
    ) -> None:
        """Record a push result that a worker received, and check it against the log."""
        push = self.pushes.get((worker, slice_id), {}).get(seq)
        own = push is not None and push.incarnation == incarnation
        if result[0] != PushStatus.GATHERED:
            logged = self.results.get((worker, slice_id), {}).get(seq)
            label = f"worker {worker}, {self.name(slice_id)}, push {seq}"
            self.expect(logged == result, "verdicts", label, f"received {result}, but the log has {logged}")
        if push is not None and own and (push.result is None or push.result[0] == PushStatus.GATHERED):
            push.result = result

    def on_read(self, worker: int, slice_id: int, version: int, min_clock: int, frame: Frame) -> Array:
        """Check that a pull reply has correct values and includes all required pushes. Returns the worker's view."""
        self.counts["reads"] += 1
        shard_model = self.shard_of[slice_id]
        label = f"worker {worker} read {self.name(slice_id)} at version {version}:"
        expected = self.views.expected(worker, slice_id, version, frame)
        values = self.views.received(worker, slice_id, version, frame)
        if expected is None:
            self.expect(False, "values", label, "no such version")
        else:
            same = values.tobytes() == expected.tobytes()
            self.expect(same, "values", label, "expected", expected, "got", values)
        minimum = shard_model.min_clock(slice_id)
        self.expect(min_clock <= minimum, "reads", label, f"received min clock {min_clock}, but it is {minimum}")
        if self.gather is None:
            for other in sorted(shard_model.live):
                self._check_includes_pushes(
                    shard_model, label, slice_id, version, other, None if other == worker else min_clock
                )
        return values

    def _check_includes_pushes(
        self, shard_model: ObservedShard, label: str, slice_id: int, version: int, worker: int, clock: int | None
    ) -> None:
        """Check that a version includes the worker's pushes from clocks below `clock`, or all of them if it is None."""
        settled = self.results.get((worker, slice_id), {})
        for seq, push in self.pushes.get((worker, slice_id), {}).items():
            if push.incarnation == shard_model.incarnation.get(worker) and (clock is None or push.clock < clock):
                included = seq in settled and settled[seq][1] <= version
                self.expect(included, "reads", label, push, "is missing:", settled.get(seq))

    def read_violation(
        self, slice_id: int, clock: int, since: int, version: int, min_clock: int, restarted: bool
    ) -> str | None:
        """Describe how a read at `clock` violates the consistency model's guarantee, or return None if it does not.

        `since` is the clock of the worker's first read of the slice. A `restarted` worker may read a newer version if
        the run did not wait for it.
        """
        model: Consistency = self.model
        if isinstance(model, BulkSynchronous | LocalSteps):
            exact = self.rounds(slice_id, max(clock - model.cadence.overlap, since))
            if version > exact and restarted and not self.waits:
                return None
            return None if version == exact else f"expected exactly version {exact}"
        if isinstance(model, StaleSynchronous):
            return None if clock - min_clock <= model.staleness else f"expected min clock >= {clock - model.staleness}"
        if self.by_version or model.cadence.pull_every > 1:
            return None
        open_E = model.gate(np.array([clock]), np.array([min_clock]), np.array([version]), True)
        return None if bool(open_E.all()) else "expected an open gate"
