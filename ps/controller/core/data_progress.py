"""The job's record of which examples have been trained on, kept exact across losses, joins and resumes.

Workers report little while nothing happens. When one is lost, the shards report the cursor of its last complete tick.
The others then give back the batches that they have not started, and all remaining examples are split anew.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from itertools import count
from typing import Any, cast

from ps.consistency import Consistency, Gather
from ps.controller.core.context import ControllerContext
from ps.controller.core.data_leases import LeaseManager
from ps.controller.core.static_data_sharding import Share, SplitSettings, StaticShares
from ps.intervals import union
from ps.messages import Rejected
from ps.messages.data_progress import (
    LEASED,
    AssignmentPoll,
    DataAssignment,
    DataRevoked,
    DataSkipped,
    DataTrained,
    EpochQuery,
    EpochReply,
    LastCursors,
    OpenDataset,
    RevokeData,
    StepPeriod,
)
from ps.static_data_sharding import LAYOUTS, Layout, Piece, Split, Stream, cursors_at
from ps.types import worker_peer
from ps.wire_fields import COUNT_MAX

UNREPORTED_BATCHES_MAX = 1 << 26  # far more than a worker trains or skips between two reports
STORED_FIELDS = ("examples", "epochs", "seeds", "fingerprint", "repeated", "is_stale")


@dataclass
class DatasetRecord:
    """One dataset's identity and progress. Ranks are worker ranks; `static` uses data ranks."""

    name: str
    examples: int
    epochs: int
    seeds: list[tuple[int, int]]  # (first epoch, seed)
    fingerprint: int
    static: StaticShares | None = None  # None if the dataset is leased
    repeated: int = 0  # examples that reached only some shards before their worker was lost
    is_stale: bool = False  # the split does not match the membership
    is_restored: bool = False  # from a checkpoint, and not opened since
    opened: set[int] = field(default_factory=set)  # ranks whose current process uses the dataset
    cursors: dict[int, int] = field(default_factory=dict)  # as last reported
    next_epochs: dict[int, int] = field(default_factory=dict)  # the epoch of each rank's next batch, as last reported
    dropped: set[int] = field(default_factory=set)  # data ranks whose stream no worker will continue
    step_period: tuple[int, int] = (1, 0)  # clocks per batch, and a clock at which a batch began
    lease_keys: dict[int, int] = field(default_factory=dict)
    suspended: set[int] = field(default_factory=set)  # ranks whose replacement will continue their stream
    joiners: dict[int, int] = field(default_factory=dict)  # rank -> clock, for those without a place in the split
    unanswered: dict[int, OpenDataset] = field(default_factory=dict)
    revoked: dict[int, DataRevoked | None] | None = None  # the replies, while a re-split is under way
    barrier_epoch: int = -1  # the epoch that followed the last barrier
    notice: str = ""  # for the next worker that gets a reply


class DataProgress:
    """The records of all datasets of a job.

    Args:
        on_cursor_known: Called with a lost rank once its progress has been recorded.
        on_resplit: Called when streams have changed, which outdates earlier results of `to_json`.
    """

    def __init__(
        self,
        context: ControllerContext,
        leases: LeaseManager,
        model: Consistency,
        stages: int,
        on_cursor_known: Callable[[int], None],
        on_resplit: Callable[[], None],
    ) -> None:
        self._context, self._leases, self._stages = context, leases, stages
        self._on_cursor_known, self._on_resplit = on_cursor_known, on_resplit
        decision, self._cadence = model.commit(1), model.cadence
        self._has_common_clock = isinstance(decision, Gather) and decision.by == "clock"
        self._is_lockstep = model.waits_for_clocks
        self.records: dict[str, DatasetRecord] = {}
        self.warnings: list[str] = []  # for the run's summary
        self.unsent_until = -1  # the clock in mid-round at which the workers resumed with their unsent local steps
        self._keys = count(1)
        self._open_rounds: dict[int, int] = {}  # by lost rank: its last clocks that reached only some fragments
        self._opened_at: dict[int, int] = {}  # by rank: the clock at which its process first opened a dataset
        self._last_cursors: dict[int, dict[int, LastCursors]] = {}  # by lost rank, then shard, until all have reported

    # Worker messages

    def on_open(self, message: OpenDataset) -> None:
        """Create or check a dataset's record, and answer with the worker's batches as soon as they are known."""
        rank, record = int(message.worker), self.records.get(message.data)
        if self._context.members[rank].state != "running":  # a share of a dropped worker would never be reclaimed
            reason = f"worker {rank}: dataset {message.data!r}: This worker was declared lost and dropped."
            self._context.post(worker_peer(rank), Rejected(message.incarnation, reason, fenced=True))
            return
        if error := _check(record, message):
            reason = f"worker {rank}: dataset {message.data!r}: {error}"
            self._context.post(worker_peer(rank), Rejected(message.incarnation, reason, fenced=False))
            return
        record = record or self._create(message)
        record.epochs = message.epochs if record.is_restored else max(record.epochs, message.epochs)
        if record.is_restored:
            self._adapt(record, message)
        record.unanswered[rank] = message
        self._opened_at.setdefault(rank, message.clock)
        self._advance(record)

    def on_message(self, message: DataRevoked | DataTrained | DataSkipped | StepPeriod) -> None:
        """Record a worker's report on a statically sharded dataset."""
        rank, record = int(message.worker), self.records.get(message.data)
        if record is None or record.static is None or rank not in record.opened:
            return
        claimed = max(getattr(message, "cursor", 0), getattr(message, "started", 0))
        if claimed > record.static.shares[rank // self._stages].cursor + UNREPORTED_BATCHES_MAX:
            reason = f"worker {rank}: dataset {record.name!r}: Batch {claimed} is implausibly far ahead."
            self._context.post(worker_peer(rank), Rejected(message.incarnation, reason, fenced=False))
        elif isinstance(message, DataTrained):
            self._set_cursor(record, rank, message.cursor)
            record.next_epochs[rank] = message.epoch
        elif isinstance(message, StepPeriod):
            record.step_period = message.clocks, message.clock
        elif isinstance(message, DataSkipped):
            share = record.static.shares[rank // self._stages]
            share.skipped = union([*share.skipped, (message.start, message.stop)])
        elif record.revoked is not None and rank in record.revoked:
            record.revoked[rank] = message
            self._advance(record)

    def on_query(self, message: AssignmentPoll | EpochQuery) -> None:
        """Tell a worker whom its assignment waits for, or in which epoch to begin."""
        to, record = worker_peer(message.worker), self.records.get(message.data)
        if isinstance(message, EpochQuery):
            epoch = 0 if record is None or record.static is None else record.static.earliest_epoch()
            self._context.post(to, EpochReply(message.data, epoch))
        elif record is not None:
            silent = [rank for rank, report in (record.revoked or {}).items() if report is None]
            if blockers := sorted(record.suspended) or silent:
                self._context.post(to, self._context.waiting_for(blockers[0], 0))

    def on_barrier(self) -> None:
        """Note where a barrier has opened. Workers that iterate epoch by epoch report their position before it."""
        for record in self.records.values():
            record.barrier_epoch = min((record.next_epochs.get(rank, -1) for rank in record.opened), default=-1)

    # Membership

    def awaits_cursor(self, rank: int) -> bool:
        """Return whether the shards have yet to report how far a lost process of this rank got."""
        return rank in self._last_cursors

    def on_process_lost(self, rank: int, is_replaced: bool, has_left: bool = False) -> None:
        """Handle the end of a worker process that did not finish. The shards must be told of the loss.

        Args:
            is_replaced: Another process will continue at its clock.
            has_left: It shut down gracefully, so it has skipped to the end of its round of local steps.
        """
        was_awaited = self.awaits_cursor(rank)
        for record in self.records.values():
            if rank not in record.opened and not was_awaited:
                record.lease_keys.pop(rank, None)  # it belongs to an earlier process of this rank
            if rank in record.opened:
                self._last_cursors[rank] = {}
                self._open_rounds[rank] = 0 if has_left else self._cadence.push_every - self._cadence.stretch
            if record.static is not None and is_replaced and rank in record.opened:
                record.suspended.add(rank)
            is_out_of_step = self._cadence.stretch > 1 if has_left else self._cadence.fragments > 1
            if is_out_of_step and self._stages == 1 and rank in record.suspended:
                record.joiners[rank] = 0  # its clock is ahead of its cursor
            if not is_replaced:
                record.suspended.discard(rank)
                record.joiners.pop(rank, None)
                if record.static is not None and rank // self._stages in record.static.participants:
                    record.dropped.add(rank // self._stages)
                    record.is_stale = True
            self._forget(record, rank)

    def on_worker_done(self, rank: int) -> None:
        """Stop waiting for a worker that has finished. What it has left of its share causes no re-split."""
        for record in self.records.values():
            record.suspended.discard(rank)
            record.joiners.pop(rank, None)
            self._forget(record, rank)

    def on_revived(self, rank: int) -> None:
        """Handle a worker that was declared lost but turns out to be alive, and still holds its stream."""
        for record in self.records.values():
            if rank in record.suspended or rank in record.lease_keys:
                record.suspended.discard(rank)
                record.joiners.pop(rank, None)
                record.opened.add(rank)
                if record.revoked is not None:
                    self._revoke(record, rank)
                self._advance(record)

    def on_last_cursors(self, message: LastCursors) -> None:
        """Collect a shard's report on a lost worker. Once all have reported, record what it trained."""
        rank = int(message.lost_worker)
        reports = self._last_cursors.get(rank)
        if reports is None:
            return
        reports[message.shard] = message
        if len(reports) < self._context.shards:
            return
        del self._last_cursors[rank]
        history = [entry for report in reports.values() for entry in report.history]
        finished = min(report.finished for report in reports.values())
        touched = max(report.touched for report in reports.values())
        open_clocks, opened_at = self._open_rounds.pop(rank), self._opened_at.pop(rank, 0)
        complete, lost = cursors_at(history, finished - open_clocks), f"Worker {rank} was lost at clock {finished}"
        # Steps that reached only some fragments are repeated, except by a pipeline stage or from before a resume.
        if open_clocks and (self._stages > 1 or 0 < finished - open_clocks < opened_at):
            self.warnings.append(f"{lost}, so up to {open_clocks} of its steps may have reached only some fragments.")
        is_unknown = not history and opened_at + self._cadence.push_every < finished < COUNT_MAX
        if is_unknown:  # followers do not hold cursors
            self.warnings.append(f"{lost} together with its servers, so its last few seconds of data may repeat.")
        for record in self.records.values():
            if is_unknown and rank in record.suspended and self._stages == 1:
                record.joiners[rank] = 0
            if finished <= self.unsent_until and (rank not in record.suspended or self._context.stopped is not None):
                self._return_unsent(record, rank)
            begun = _extrapolate_cursors(history, touched, opened_at)
            self._record_loss(record, rank, complete, begun, touched > finished)
        self._on_cursor_known(rank)
        for record in self.records.values():
            self._advance(record)

    def _return_unsent(self, record: DatasetRecord, rank: int) -> None:
        """Take back the batches of the local steps that a lost worker had restored, but never sent."""
        if (static := record.static) is None:
            return
        holder = rank // self._stages
        if any(other != holder and other in static.participants for other in static.held_by(holder)):
            self.warnings.append(f"Worker {rank} was lost with local steps that it had taken over from a removed one.")
        static.settle_unsent(holder, is_lost=True)
        if rank in record.cursors:
            record.cursors[rank] = static.shares[holder].cursor

    def _record_loss(
        self,
        record: DatasetRecord,
        rank: int,
        finished: Mapping[int, int],
        touched: Mapping[int, int],
        is_partial: bool,
    ) -> None:
        if record.static is None:
            if (key := record.lease_keys.get(rank)) is not None:
                self._leases.mark_trained(record.name, rank, finished.get(key, 0))
                record.repeated += max(touched.get(key, 0) - finished.get(key, 0), 0)
        elif rank in record.cursors:
            share = record.static.shares[rank // self._stages]
            self._set_cursor(record, rank, finished.get(share.key, 0))
            continues = rank in record.suspended and rank not in record.joiners  # and so skips its partial pushes
            if not continues and rank % self._stages == 0:
                end = touched.get(share.key, share.cursor + is_partial)  # its first tick may be missing
                record.repeated += share.stream.count(share.cursor, end)["trained"]

    def _forget(self, record: DatasetRecord, rank: int) -> None:
        record.opened.discard(rank)
        record.unanswered.pop(rank, None)
        if record.revoked is not None:
            record.revoked.pop(rank, None)
        self._advance(record)

    # Records

    @property
    def _data_ranks(self) -> list[int]:
        return sorted({rank // self._stages for rank in self._context.members.live})

    def _create(self, message: OpenDataset) -> DatasetRecord:
        record = DatasetRecord(message.data, message.examples, message.epochs, [(0, message.seed)], message.fingerprint)
        if message.layout != LEASED:
            ranks, whole = self._data_ranks, [(0, message.examples)]
            split = Split(message.examples, message.batch, cast(Layout, message.layout), 0, whole, (0,) * len(ranks))
            streams = {rank: Stream([Piece(split, slot, 0)]) for slot, rank in enumerate(ranks)}
            record.static = StaticShares(split, {r: Share(next(self._keys), stream) for r, stream in streams.items()})
        if unused := [other.name for other in self.records.values() if other.is_restored]:
            record.notice = f"It starts at epoch 0. The checkpoint has the progress of {', '.join(map(repr, unused))}."
        self.records[record.name] = record
        self._on_resplit()
        return record

    def _adapt(self, record: DatasetRecord, message: OpenDataset) -> None:
        """Apply the settings and membership of a resumed job to a restored record."""
        record.is_restored, notices = False, []
        if message.fingerprint and record.fingerprint not in (0, message.fingerprint):
            notices.append("Its contents or order differ from the checkpoint's, so this epoch may repeat examples.")
        record.fingerprint = message.fingerprint
        if (static := record.static) is not None:
            ranks, old = self._data_ranks, static.split
            kept = {rank: static.shares[rank].cursor for rank in ranks if rank in static.participants}
            is_uneven = self._has_common_clock and len({static.shares[r].position(c) for r, c in kept.items()}) > 1
            is_changed = (message.batch, message.layout, ranks) != (old.batch, old.layout, static.participants)
            if is_changed or is_uneven or record.is_stale:
                has_spread = self._is_lockstep and not self._has_common_clock
                settings = SplitSettings(message.batch, cast(Layout, message.layout), record.epochs, has_spread)
                joiners = {rank: 0 for rank in ranks if rank not in kept}
                self._add_shares(static, joiners)
                static.resplit(settings, started=kept, continuing=kept, joiners=joiners)
                record.is_stale = False
                record.dropped.clear()
            if message.batch != old.batch:
                notices.append(f"The batch size changes from {old.batch} to {message.batch}.")
        if message.seed != record.seeds[-1][1]:
            epoch = self._first_untouched_epoch(record)
            notices.append(
                f"The seed has changed. The new one applies from epoch {epoch}, the first that has not begun."
            )
            record.seeds = [*(entry for entry in record.seeds if entry[0] < epoch), (epoch, message.seed)]
        record.notice = " ".join(notices)
        self._on_resplit()

    def _first_untouched_epoch(self, record: DatasetRecord) -> int:
        if record.static is None:
            return -(-max((stop for _, stop in self._leases.completed(record.name)), default=0) // record.examples)
        return record.static.first_untouched_epoch()

    def _add_shares(self, static: StaticShares, data_ranks: Mapping[int, int]) -> None:
        for rank in data_ranks.keys() - static.shares.keys():
            static.shares[rank] = Share(next(self._keys))

    def _set_cursor(self, record: DatasetRecord, rank: int, cursor: int) -> None:
        """Raise a rank's cursor. A pipeline has trained a batch once all stages that read it have."""
        assert record.static is not None
        share, first = record.static.shares[rank // self._stages], rank - rank % self._stages
        record.cursors[rank] = max(cursor, record.cursors.get(rank, 0), share.cursor)
        stages = range(first, first + self._stages)
        before, share.cursor = share.cursor, min(record.cursors[other] for other in stages if other in record.cursors)
        if share.unsent is not None and share.cursor > before:
            record.static.settle_unsent(rank // self._stages, is_lost=False)

    # Assignment

    def _advance(self, record: DatasetRecord) -> None:
        """Admit the workers whose position is known, re-split if necessary, and answer those that can start."""
        for rank, message in record.unanswered.items():
            if rank not in record.opened and not self.awaits_cursor(rank):
                self._admit(record, rank, message)
        if record.is_stale and not (record.is_restored or record.suspended) and self._context.stopped is None:
            self._try_resplit(record)
        if record.revoked is None:
            for rank in [rank for rank in record.unanswered if rank in record.opened and rank not in record.joiners]:
                self._assign(record, rank)

    def _admit(self, record: DatasetRecord, rank: int, message: OpenDataset) -> None:
        record.opened.add(rank)
        if (static := record.static) is None:
            record.lease_keys[rank] = next(self._keys)
            return
        data_rank = rank // self._stages
        self._add_shares(static, {data_rank: 0})
        if rank in record.joiners:
            record.suspended.discard(rank)
        elif rank in record.suspended:
            record.suspended.discard(rank)
            cursors = dict(zip(message.cursor_key_P, message.cursor_P, strict=True))
            self._set_cursor(record, rank, cursors.get(static.shares[data_rank].key, 0))
            period, origin = record.step_period
            if (message.clock - origin) % period and self._stages == 1:  # it was lost between two clocks of one batch
                record.joiners[rank] = message.clock
        elif data_rank not in static.participants or data_rank in record.dropped:
            record.joiners[rank] = message.clock
        else:
            self._set_cursor(record, rank, message.derived_cursor)
        if rank in record.joiners:
            record.joiners[rank], record.is_stale = message.clock, True

    def _revoke(self, record: DatasetRecord, rank: int) -> None:
        assert record.revoked is not None
        record.revoked[rank] = None
        self._context.post(worker_peer(rank), RevokeData(record.name))

    def _try_resplit(self, record: DatasetRecord) -> None:
        if record.revoked is None:
            record.revoked = {}
            for rank in sorted(record.opened - record.joiners.keys()):
                self._revoke(record, rank)
        reports = {rank: report for rank, report in record.revoked.items() if report is not None}
        is_leaving = self._stages > 1 and any(rank // self._stages in record.dropped for rank in record.opened)
        if len(reports) < len(record.revoked) or self._last_cursors or is_leaving:
            return
        begin_clocks, record.revoked = self._resplit(record, reports), None
        record.joiners.clear()
        for rank in sorted(record.opened):
            self._assign(record, rank, begin_clocks.get(rank // self._stages, 0))

    def _resplit(self, record: DatasetRecord, reports: Mapping[int, DataRevoked]) -> dict[int, int]:
        """Re-split a dataset if some worker can take more of it, and return the joiners' first clocks."""
        static, stages = record.static, self._stages
        assert static is not None
        finished = {rank // stages for rank, report in reports.items() if report.is_finished}
        finished -= {rank // stages for rank in record.unanswered}  # those have begun another loop
        joiners = {rank // stages: clock for rank, clock in record.joiners.items()}
        active = set(self._data_ranks).intersection(static.participants) - record.dropped
        kept = {rank: static.shares[rank].cursor for rank in active}
        for rank, report in reports.items():
            if rank // stages in kept:
                kept[rank // stages] = max(kept[rank // stages], report.started)
        continuing = active - finished - joiners.keys()
        if not (continuing or joiners) or (finished and self._is_lockstep):  # extra clocks would wait for the finished
            return {}
        paces = [(rank // stages, report) for rank, report in reports.items() if report.batches and report.clocks]
        pace = next((pace for pace in paces if pace[0] in continuing), None)
        settings = SplitSettings(static.split.batch, static.split.layout, record.epochs, self._is_lockstep)
        begin_clocks = static.resplit(settings, started=kept, continuing=continuing, joiners=joiners, pace=pace)
        record.is_stale = False
        record.dropped.clear()
        self._on_resplit()
        return begin_clocks

    def _assign(self, record: DatasetRecord, rank: int, begin_clock: int = 0) -> None:
        record.unanswered.pop(rank, None)
        key, cursor, stream = record.lease_keys.get(rank, 0), 0, Stream()
        if record.static is not None:
            share = record.static.shares[rank // self._stages]
            self._set_cursor(record, rank, 0)
            key, cursor, stream = share.key, record.cursors[rank], share.stream
            if rank // self._stages in record.dropped:  # the others have finished, so it cannot fall in step
                stream = Stream([], cursor)
        plan = json.dumps({"seeds": record.seeds, "period": record.step_period[0], **stream.to_json()})
        barrier_is_due = record.barrier_epoch < stream.batch_at(cursor).epoch
        notice, record.notice = record.notice, ""
        self._context.post(
            worker_peer(rank), DataAssignment(record.name, key, cursor, begin_clock, barrier_is_due, plan, notice)
        )

    # Status and checkpoints

    def summary(self) -> list[dict[str, Any]]:
        """Return each dataset's examples over all epochs: `trained`, `skipped`, `repeated` and `remaining`."""
        rows = []
        for record in self.records.values():
            epochs = record.epochs
            if record.static is None:
                counts = Counter(trained=sum(stop - start for start, stop in self._leases.completed(record.name)))
            else:
                counts = record.static.count()
                if record.static.split.layout != "even":  # a sampler does not declare its epochs
                    epochs = max(epochs, record.static.first_untouched_epoch())
            remaining = max(record.examples * epochs - counts["trained"] - counts["skipped"], 0)
            totals = {"trained": counts["trained"], "skipped": counts["skipped"], "remaining": remaining}
            rows.append({"name": record.name, **totals, "repeated": counts["repeated"] + record.repeated})
        return rows

    def can_resume_at_own_clocks(self, ranks: Collection[int], exited: Collection[int]) -> bool:
        """Return whether ranks that share rounds can each resume at their own clock, with the streams that they had.

        A new split needs a common clock, and so do the stages of a pipeline.

        Args:
            exited: Those of the ranks that have reported their clock on exit, so that it matches their cursor.
        """
        return self._stages == 1 and all(
            not record.is_stale and record.static.participants == sorted(ranks) == sorted(exited)
            for record in self.records.values()
            if record.static is not None
        )

    def to_json(self) -> dict[str, Any]:
        """Return the records for a checkpoint manifest. The workers' files add their cursors at the cut."""
        return {
            name: {key: getattr(record, key) for key in STORED_FIELDS}
            | {"period": record.step_period[0]}
            | (record.static.to_json() if record.static else {})
            for name, record in self.records.items()
        }

    def restore(
        self,
        saved: Mapping[str, Any],
        positions: Mapping[tuple[str, int], Mapping[str, Any]],
        has_unequal_clocks: bool = False,
        holder_of: Callable[[int], int] | None = None,
    ) -> None:
        """Restore the result of `to_json`, advanced by each saved worker's position by (dataset, rank).

        Args:
            has_unequal_clocks: The workers resume at different clocks.
            holder_of: See `StaticShares.restore_unsent`.
        """
        self._has_common_clock &= not has_unequal_clocks
        for name, data in saved.items():
            fields = {key: data[key] for key in STORED_FIELDS}
            fields["seeds"] = list(map(tuple, data["seeds"]))
            fields["step_period"] = data.get("period", 1), 0
            static = StaticShares.from_json(data, self._keys) if "shares" in data else None
            self.records[name] = DatasetRecord(name, static=static, is_restored=True, **fields)
            if static is not None:
                own = {rank // self._stages: at for (dataset, rank), at in positions.items() if dataset == name}
                static.restore_unsent({rank: at.get("round_start", -1) for rank, at in own.items()}, holder_of)
        for (name, rank), position in positions.items():
            if name in self.records and (static := self.records[name].static) is not None:
                share = static.shares[rank // self._stages]
                share.cursor = position["cursor"]
                share.skipped = union([*share.skipped, *map(tuple, position["skipped"])])


def _extrapolate_cursors(history: list[tuple[int, int, int]], clock: int, opened_at: int) -> dict[int, int]:
    """Return the cursors at a clock whose tick may never have arrived, assuming that the worker kept its pace.

    Ticks from before `opened_at` are those of an earlier process, and the rank trained nothing in between.
    """
    known = min(max((entry[0] for entry in history), default=clock), clock)
    latest, previous = cursors_at(history, known), cursors_at(history, known - 1)
    paces = {key: at - previous.get(key, 0 if known == 1 else max(at - 1, 0)) for key, at in latest.items()}
    unseen = max(clock - max(known, opened_at), 0)
    return {key: at + unseen * paces[key] for key, at in latest.items()}


def _check(record: DatasetRecord | None, message: OpenDataset) -> str:
    """Return why a worker cannot open a dataset, or an empty string."""
    if message.layout not in (*LAYOUTS, LEASED) or not message.batch:
        return f"expected a known layout and a batch size >= 1, got {message.layout!r} and {message.batch}"
    if not 0 < message.examples <= COUNT_MAX // max(message.epochs, 1):
        return f"expected 1 to 2^62 examples over all epochs, got {message.examples} x {message.epochs}"
    if record is None:
        return ""
    if (record.static is None) != (message.layout == LEASED):
        return "This name is used both for leasing and for static sharding. Give one of them another name."
    if message.examples != record.examples:
        if record.is_restored:
            return (
                f"expected {record.examples} examples as in the checkpoint, got {message.examples}. Restore the old "
                "data, or pass a new name= to keep the model and start this data at epoch 0."
            )
        return (
            f"expected {record.examples} examples like the other workers, got {message.examples}. Every worker must "
            "pass the whole dataset. Use a separate name for each dataset."
        )
    if record.static is not None and not record.is_restored and message.batch != record.static.split.batch:
        return (
            f"expected batch size {record.static.split.batch} as in the rest of the run, got {message.batch}. Use "
            "ps.data.leased for batch sizes that differ between workers."
        )
    return ""
