"""A test driver for one `Shard`, with a method per event and a line of text per resulting action.

The driver tracks what a correct worker would send (clock, sequence numbers, base versions, pull ids), so a test
specifies only the fields it cares about. In the output, `2#5` is the push with sequence number 5 on slice 2.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ps.consistency import consistency
from ps.keyspace import Parameter
from ps.messages import (
    CommandAck,
    Committed,
    CommittedByAll,
    Gap,
    InitDone,
    Join,
    JoinReply,
    Leave,
    LeaveDone,
    LrChange,
    PlaceSlices,
    Pull,
    Push,
    PushResults,
    PushStatus,
    PushStatusRequest,
    Rejected,
    SlicesPlaced,
    Spec,
    Tick,
    TickAck,
    Waiting,
    WorkerLost,
)
from ps.messages.data_plane import PullStatus, PullStatusRequest
from ps.optim import optimizer, schedule
from ps.server.core.actions import (
    Action,
    AnswerPull,
    ApplyCommits,
    PruneVersions,
    ReleaseFrames,
    ReleaseUnfinished,
    ReplicatePending,
    ReportPullWait,
    RetainFrames,
    SendAfterReplies,
    ShardSend,
    StoreInitialValues,
)
from ps.server.core.log_records import (
    ClockFinished,
    Commit,
    LrChanged,
    OptimizerAdopted,
    PushRefused,
    Record,
    SlicesAdded,
    SlicesInitialized,
    SlicesSent,
    WorkerJoined,
    WorkerLeft,
)
from ps.server.core.shard import Shard
from ps.types import Clock, WorkerId

Ids = int | Sequence[int] | None
Numbers = int | Sequence[int] | None

PARAMETER_SHAPE = (64, 64)  # 16 KiB: too large for a bundle, so each parameter is one slice


@dataclass
class TrackedWorker:
    """The protocol state that a correct worker tracks."""

    incarnation: int = 1
    clock: int = 0
    number: dict[int, int] = field(default_factory=dict)  # slice -> last sequence number
    base: dict[int, int] = field(default_factory=dict)  # slice -> version last pulled
    pull: int = 0  # last pull id


class ShardDriver:
    """A shard with initialized slices and joined workers. Each event method returns the actions as lines of text."""

    def __init__(
        self, model: str, workers: int = 2, slices: int = 1, rule: str = "sgd:lr=0.1", keep: bool = False
    ) -> None:
        self.shard = Shard(0, workers, consistency(model), optimizer(rule), schedule("constant"), keep)
        self.workers = {worker: TrackedWorker() for worker in range(workers)}
        self.applies: list[list[Commit]] = []  # started, not yet reported
        self.records: list[Record] = []
        self.now = 0.0
        self.slices = 0
        if slices:
            self.place(slices)
            for worker in range(workers):
                self.join(worker)
            self.init(0)

    # ---- events -----------------------------------------------------------------------------------------------------

    def handle(self, message: Any) -> list[str]:
        return self._format_actions(self.shard.handle(message, self.now))

    def place(self, slices: int = 1, elsewhere: int = 0) -> list[str]:
        """Register `slices` new slices on this shard, followed by `elsewhere` slices on shard 1."""
        first, count = self.slices, slices + elsewhere
        self.slices += count
        specs = tuple(Spec.from_parameter(Parameter(f"w{first + i}", PARAMETER_SHAPE, "float32")) for i in range(count))
        shard_E = np.array([0] * slices + [1] * elsewhere)
        return self.handle(PlaceSlices(self.shard.slices.epoch, specs, self.shard.slices.epoch + 1, shard_E))

    def init(self, worker: int = 0, slices: Ids = None) -> list[str]:
        return self._format_actions(self.shard.on_init(worker, self._ids(slices), self.now))

    def join(self, worker: int, incarnation: int = 1) -> list[str]:
        self.workers.setdefault(worker, TrackedWorker()).incarnation = incarnation
        return self.handle(Join(WorkerId(worker), incarnation))

    def push(
        self,
        worker: int,
        slices: Ids = None,
        clock: int | None = None,
        number: Numbers = None,
        base: Numbers = None,
        weight: float = 1.0,
        incarnation: int | None = None,
    ) -> list[str]:
        state, ids = self.workers[worker], self._ids(slices)
        seq_E = self._numbers(number, [state.number.get(int(i), 0) + 1 for i in ids])
        base_E = self._numbers(base, [state.base.get(int(i), 0) for i in ids])
        if incarnation is None:
            for slice_id, seq in zip(ids, seq_E, strict=True):
                state.number[slice_id] = max(seq, state.number.get(slice_id, 0))
        sent_clock = Clock(state.clock if clock is None else clock)
        sent_incarnation = state.incarnation if incarnation is None else incarnation
        return self.handle(Push(WorkerId(worker), sent_incarnation, sent_clock, weight, ids, seq_E, base_E))

    def tick(
        self,
        worker: int,
        slices: Ids = None,
        clock: int | None = None,
        number: Numbers = None,
        base: Numbers = None,
        incarnation: int | None = None,
    ) -> list[str]:
        state, ids = self.workers[worker], self._ids(slices)
        seq_E = self._numbers(number, [state.number.get(int(i), 0) for i in ids])
        base_E = self._numbers(base, [state.base.get(int(i), 0) for i in ids])
        sent_clock = Clock(state.clock if clock is None else clock)
        state.clock = max(state.clock, sent_clock + 1)
        sent_incarnation = state.incarnation if incarnation is None else incarnation
        return self.handle(Tick(WorkerId(worker), sent_incarnation, sent_clock, ids, seq_E, base_E))

    def pull(
        self,
        worker: int,
        slices: Ids = None,
        clock: int | None = None,
        number: Numbers = None,
        id: int | None = None,
        oldest: int | None = None,
        late: bool = False,
        incarnation: int | None = None,
    ) -> list[str]:
        state, ids = self.workers[worker], self._ids(slices)
        seq_E = self._numbers(number, [state.number.get(int(i), 0) for i in ids])
        state.pull = state.pull + 1 if id is None else max(id, state.pull)
        pull_id = state.pull if id is None else id
        sent_clock = Clock(state.clock if clock is None else clock)
        sent_incarnation = state.incarnation if incarnation is None else incarnation
        minimum = pull_id if oldest is None else oldest
        return self.handle(Pull(WorkerId(worker), sent_incarnation, pull_id, minimum, sent_clock, late, ids, seq_E))

    def ask(self, worker: int, number: Numbers, slices: Ids = None) -> list[str]:
        ids = self._ids(slices)
        return self.handle(
            PushStatusRequest(WorkerId(worker), self.workers[worker].incarnation, ids, self._numbers(number, []))
        )

    def ask_pull(self, worker: int, id: int) -> list[str]:
        return self.handle(PullStatusRequest(WorkerId(worker), self.workers[worker].incarnation, id, 0, False))

    def leave(self, worker: int, incarnation: int | None = None) -> list[str]:
        sent_incarnation = self.workers[worker].incarnation if incarnation is None else incarnation
        return self.handle(Leave(WorkerId(worker), sent_incarnation))

    def lost(self, worker: int, wait: bool = False, incarnation: int | None = None) -> list[str]:
        sent_incarnation = self.workers[worker].incarnation if incarnation is None else incarnation
        return self.handle(WorkerLost(WorkerId(worker), sent_incarnation, wait))

    def committed_by_all(self, clock: int) -> list[str]:
        return self.handle(CommittedByAll(clock))

    def set_lr(self, lr: float, clock: int) -> list[str]:
        return self.handle(LrChange(1, lr, Clock(clock)))

    def applied(self) -> list[str]:
        """Complete the oldest pending apply."""
        return self._format_actions(self.shard.on_applied(self.applies.pop(0), self.now))

    def settle(self) -> list[str]:
        """Complete all pending applies, including those that they trigger."""
        lines = []
        while self.applies:
            lines += self.applied()
        return lines

    def step(self, worker: int, slices: Ids = None) -> list[str]:
        """Run one clock of a worker: push and tick, completing all applies immediately."""
        return self.push(worker, slices) + self.settle() + self.tick(worker) + self.settle()

    # ---- internals ----

    def _ids(self, slices: Ids) -> list[int]:
        if isinstance(slices, int):
            return [slices]
        return list(self.shard.ledger.ids_S if slices is None else slices)

    def _numbers(self, explicit: Numbers, default: Sequence[int]) -> list[int]:
        if isinstance(explicit, int):
            return [explicit] * max(len(default), 1)
        return list(default if explicit is None else explicit)

    def _format_actions(self, actions: list[Action]) -> list[str]:
        lines = []
        for action in actions:
            self._track(action)
            if isinstance(action, ApplyCommits):
                lines += map(format_commit, action.commits)
            elif not isinstance(action, ReplicatePending):  # there is no follower here
                lines.append(format_action(action))
        return lines

    def _track(self, action: Action) -> None:
        """Update the tracked applies, records and worker states from an action."""
        match action:
            case ApplyCommits(commits):
                self.applies.append(commits)
            case _ if isinstance(action, Record):
                self.records.append(action)
            case AnswerPull():
                state = self.workers.get(int(action.to.split(":")[1]))
                if state is not None:
                    ids = [self.shard.ledger.ids_S[index] for index in action.slices]
                    state.base.update(zip(ids, action.version_E, strict=True))
            case ShardSend(to, JoinReply() as welcome):
                state = self.workers[int(to.split(":")[1])]
                state.number = dict(zip(welcome.slice_E, welcome.seq_E, strict=True))
                clocks = [int(welcome.clock), *welcome.clock_E]
                state.clock = max(clocks) if welcome.joined else min(clocks)


# ---- formatting ----


def format_action(action: Action) -> str:
    """Format an action as one line."""
    match action:
        case ShardSend(to, body) | SendAfterReplies(to, body):
            return f"{to} <- {format_message(body)}"
        case AnswerPull():
            values = ", ".join(f"{i} v{v}" for i, v in zip(action.slices, action.version_E, strict=True))
            minimum = min(action.min_clock_E, default=0)
            rate = f"lr {action.lr:g} x {action.lr_multiplier:g}"
            return f"{action.to} <- values for pull {action.id}: {values}; min clock {minimum}; {rate}"
        case RetainFrames(worker, _, slices, numbers):
            return f"keep worker {worker}: {format_pushes(slices, numbers)}"
        case ReleaseFrames(keys):
            return "drop " + ", ".join(f"worker {worker}: {index}#{seq}" for worker, index, seq in keys)
        case ReleaseUnfinished(worker, kept_S):
            return f"drop worker {worker} above: {format_pushes(range(len(kept_S)), kept_S)}"
        case StoreInitialValues(_, slices):
            return f"store {format_list(slices)}"
        case _ if isinstance(action, Record):
            return f"log {format_record(action)}"
        case PruneVersions(version_S):
            return f"forget below {', '.join(f'{index} v{version}' for index, version in enumerate(version_S))}"
        case ReportPullWait(worker, waited_for, seconds):
            return f"waited worker {worker}: {seconds:g} s for worker {waited_for}"
        case ApplyCommits(commits):
            return "; ".join(map(format_commit, commits))


def format_message(body: Any) -> str:
    """Format a message as one line."""
    match body:
        case PushResults():
            columns = (body.slice_E, body.seq_E, body.code_E, body.version_E)
            return "verdicts " + ", ".join(format_push_result(*entry) for entry in zip(*columns, strict=True))
        case Gap():
            return f"gap, last taken {format_pushes(body.slice_E, body.seq_E)}"
        case TickAck():
            return f"ticked {body.clock}{' late' if body.late else ''}"
        case JoinReply():
            entries = zip(body.slice_E, body.seq_E, body.clock_E, strict=True)
            slices = ", ".join(f"{i}#{n} clock {c}" for i, n, c in entries)
            return f"welcome{' as joiner' if body.joined else ''}, clock {body.clock}: {slices}"
        case InitDone(slice_E):
            return f"init done {format_list(slice_E)}"
        case Waiting():
            return f"waiting for worker {body.worker} at clock {body.clock} on {body.slice}, silent {body.silent_s:g} s"
        case PullStatus():
            return f"pull {body.id} has {body.parked} parked"
        case LeaveDone():
            return "leave done"
        case Rejected():
            return f"rejected{' and fenced' if body.fenced else ''}: {body.reason}"
        case CommandAck(_, order):
            return f"confirmed {order}"
        case SlicesPlaced(_, epoch):
            return f"placed, epoch {epoch}"
        case Committed(_, clock):
            return f"committed clock {clock}"
    raise AssertionError(body)


def format_push_result(index: int, seq: int, code: int, version: int) -> str:
    suffix = "" if code == PushStatus.GATHERED else f" v{version}"
    return f"{index}#{seq} {PushStatus(code).name.lower()}{suffix}"


def format_record(record: Record) -> str:
    """Format a log record as one line."""
    match record:
        case Commit():
            return f"commit {record.slice} v{record.version}"
        case OptimizerAdopted(optimizer):
            return f"adopted {optimizer}"
        case PushRefused(worker, index, seq, version):
            return f"refused worker {worker}: {index}#{seq} v{version}"
        case ClockFinished(worker, slices, clock):
            return f"finished worker {worker}: {format_list(slices)} clock {clock}"
        case WorkerJoined(worker, incarnation, clock_S):
            return f"joined worker {worker}, incarnation {incarnation}, clock {format_list(clock_S)}"
        case WorkerLeft(worker, incarnation):
            return f"left worker {worker}, incarnation {incarnation}"
        case SlicesAdded(ids, version_E):
            return f"added {format_list(ids)} at v{format_list(version_E)}"
        case SlicesInitialized(slices):
            return f"initialised {format_list(slices)}"
        case LrChanged(lr, at_clock):
            return f"lr {lr:g} from clock {at_clock}"
        case SlicesSent(worker, slices):
            return f"sent worker {worker}: {format_list(slices)}"


def format_commit(commit: Commit) -> str:
    """Format a starting commit as one line."""
    contributions = ", ".join(
        f"worker {push.worker}#{push.seq}" + (f" x {push.weight:g}" if push.weight != 1 else "")
        for push in commit.contributions
    )
    late = ", late " + ", ".join(f"worker {w}#{seq}" for w, seq in commit.late) if commit.late else ""
    stale = f", staleness {commit.staleness}" if commit.staleness else ""
    return f"apply {commit.slice} -> v{commit.version}: {contributions or 'nothing'}; lr {commit.lr:g}{stale}{late}"


def format_pushes(slices: Iterable[int], numbers: Iterable[int]) -> str:
    return ", ".join(f"{index}#{seq}" for index, seq in zip(slices, numbers, strict=True))


def format_list(items: Iterable[int]) -> str:
    return ",".join(str(item) for item in items)


def pull_replies(lines: list[str], worker: int) -> list[str]:
    """Return the slices and versions of each pull reply to a worker, such as `0 v1, 1 v1`."""
    start = f"worker:{worker} <- values for pull"
    return [line.split(": ", 1)[1].split(";")[0] for line in lines if line.startswith(start)]


def messages_to(lines: list[str], to: str) -> list[str]:
    """Return the messages sent to one peer."""
    return [line.removeprefix(f"{to} <- ") for line in lines if line.startswith(f"{to} <- ")]
