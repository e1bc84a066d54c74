"""The streams of a statically sharded dataset, and the re-split of its remaining examples among other workers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from ps.intervals import Spans, difference, union
from ps.messages.data_progress import DataRevoked
from ps.static_data_sharding import ENDLESS, Layout, Piece, Split, Stream, positions_of


class SplitSettings(NamedTuple):
    """The settings of a new split. In lockstep, workers wait for each other, so their streams must end together."""

    batch: int
    layout: Layout
    epochs: int
    is_lockstep: bool


class UnsentSteps(NamedTuple):
    """Local steps from a checkpoint that have not reached the servers, and the data rank that has restored them."""

    first_batch: int
    holder: int


@dataclass
class Share:
    """One data shard's part of a dataset."""

    key: int  # identifies its cursor in ticks
    stream: Stream = field(default_factory=Stream)
    cursor: int = 0  # as last reported; the worker may be further
    skipped: Spans = field(default_factory=list)  # indices of batches that were passed over
    unsent: UnsentSteps | None = None  # the stream keeps their batches, so that they can be taken back

    @property
    def sent_cursor(self) -> int:
        """The index below which all batches have reached the servers."""
        return self.cursor if self.unsent is None else self.unsent.first_batch

    def count(self, end: int) -> Counter[str]:
        """Count the examples of the batches from the stream's base to `end`."""
        counts, handled = Counter[str](), union([(self.stream.base, end)])
        trained = difference(handled, self.skipped)
        for start, stop in trained:
            counts += self.stream.count(start, stop)
        for start, stop in difference(handled, trained):
            counts["skipped"] += self.stream.count(start, stop)["trained"]
        return counts

    def position(self, index: int) -> int:
        """Return a batch's step in the newest split. Batches kept from older splits count back from its first step."""
        if not self.stream.is_endless:
            return 0
        return self.stream.pieces[-1].first + index - self.stream.newest_index


class StaticShares:
    """All data shards' streams of one dataset, by data rank. Every untrained position is in exactly one stream."""

    def __init__(self, split: Split, shares: dict[int, Share], counts: Mapping[str, int] | None = None) -> None:
        self.split, self.shares = split, shares
        self._counts = Counter(counts)  # of the batches that no stream describes any longer

    @property
    def participants(self) -> list[int]:
        """The data ranks that have a slot in the newest split."""
        return sorted(rank for rank, share in self.shares.items() if share.stream.is_endless)

    def count(self) -> Counter[str]:
        """Count the trained, repeated and skipped examples."""
        latest = max(share.position(share.cursor) for share in self.shares.values())
        tails = Counter(skipped=self.split.dropped_until(self.split.epoch_of(max(latest, 0)) - 1))
        return sum((share.count(share.cursor) for share in self.shares.values()), self._counts + tails)

    def earliest_epoch(self) -> int:
        """Return the epoch of the last batch that the slowest participant has trained."""
        epochs = []
        for share in (self.shares[rank] for rank in self.participants):
            epoch = share.stream.batch_at(share.cursor).epoch
            epochs.append(epoch - (share.stream.first_index(epoch) == share.cursor))
        return max(min(epochs), 0)

    def first_untouched_epoch(self) -> int:
        """Return the first epoch of which no batch has been trained."""
        latest = max(share.position(share.cursor) for share in self.shares.values())
        if latest <= 0 and self.split.spans == [(0, self.split.examples)]:
            return 0
        return self.split.epoch_of(latest - 1) + 1

    def restore_unsent(self, round_starts: Mapping[int, int], holder_of: Callable[[int], int] | None) -> None:
        """Note the local steps in a checkpoint. Call it before the cursors move to those of the checkpoint.

        Args:
            round_starts: By data rank, the cursor at its last exchange, or -1 if it made none since it had started.
            holder_of: Maps a saved data rank to the one that restores its steps. None if there are no such steps, or
                if every worker restores their mean.
        """
        for rank, share in self.shares.items():
            start, holder = share.unsent or (share.cursor, rank)
            if round_starts.get(holder, -1) >= 0:
                start = max(round_starts.get(rank, -1), share.cursor)
            share.unsent = None
            if holder_of is not None and holder in round_starts:
                share.unsent = UnsentSteps(start, holder_of(holder))

    def held_by(self, holder: int) -> list[int]:
        """Return the data ranks whose unsent local steps `holder` has restored."""
        return [rank for rank, share in self.shares.items() if share.unsent and share.unsent.holder == holder]

    def settle_unsent(self, holder: int, is_lost: bool) -> None:
        """Record that a data rank has sent the local steps that it restored, or take back their batches."""
        for share in map(self.shares.__getitem__, self.held_by(holder)):
            if is_lost:
                share.cursor = share.sent_cursor
                share.skipped = difference(share.skipped, [(share.cursor, ENDLESS)])
            share.unsent = None

    def resplit(
        self,
        settings: SplitSettings,
        *,
        started: Mapping[int, int],
        continuing: Collection[int],
        joiners: Mapping[int, int],
        pace: tuple[int, DataRevoked] | None = None,
    ) -> dict[int, int]:
        """Deal all positions that nobody has started on to the continuing and the joining ranks.

        Args:
            started: By rank, the index below which it keeps its batches. The default is its cursor.
            joiners: The clock of each rank that is not in step with the old split.
            pace: A continuing rank and its report, which relates clocks to steps. None if no rank is training.

        Returns:
            The clock at which each joiner begins.
        """
        old, ranks = self.split, sorted({*continuing, *joiners})
        kept = {rank: started.get(rank, share.cursor) for rank, share in self.shares.items()}
        latest = max(share.position(kept[rank]) for rank, share in self.shares.items())
        epoch, head_epochs = old.epoch_of(max(latest - 1, 0)), tuple[int, ...]()
        origin = -ENDLESS  # the earliest step of the old split at which a rank may begin the new one
        if settings.layout != "even":  # a loader cannot return to an epoch that it has left
            current = {rank: self.shares[rank].stream.batch_at(kept[rank]).epoch for rank in continuing}
            if not settings.is_lockstep and (slowest := min(current.values(), default=epoch)) <= epoch:
                head_epochs = tuple(current.get(rank, slowest) for rank in ranks)
            else:
                epoch = old.epoch_of(max(latest, 0))
                origin = old.first_step(epoch) if epoch > old.epoch else origin
                for rank in continuing if pace is not None else ():  # it finishes its current epoch as planned
                    kept[rank] = max(kept[rank], self.shares[rank].stream.first_index(min(current[rank] + 1, epoch)))
        steps = {rank: max(self.shares[rank].position(kept[rank]), origin) for rank in continuing}
        begin_clocks, default = dict(joiners), min(steps.values(), default=0)
        for rank, clock in joiners.items():
            aligned = self._align(clock, origin, *pace) if pace and settings.is_lockstep else (clock, default)
            begin_clocks[rank], steps[rank] = aligned
        starts = tuple(steps[rank] - min(steps.values()) if settings.is_lockstep else 0 for rank in ranks)
        remaining = [piece for rank, share in self.shares.items() for piece in share.stream.between(kept[rank])]
        split = Split(old.examples, *settings[:2], epoch, positions_of(remaining, epoch), starts, head_epochs)
        if settings.layout == "even" and split.has_empty_batches and epoch + 1 < settings.epochs:
            split = replace(split, epoch=epoch + 1, spans=positions_of(remaining, epoch + 1))
        # Running loops keep counting their batches. New ones start at the number that ends the epoch at its usual one.
        taken = min(steps.values()) - old.first_step(epoch) + old.earlier_steps * (epoch == old.epoch)
        self._replace_streams(replace(split, earlier_steps=max(taken, 0) if pace else split.missing_steps), ranks, kept)
        return begin_clocks

    def _align(self, clock: int, origin: int, rank: int, report: DataRevoked) -> tuple[int, int]:
        """Return the first clock from `clock` on at which `rank` begins a batch at or after `origin`, and its step."""
        step = self.shares[rank].position(report.cursor)
        rounds = max(-((report.clock - clock) // report.clocks), -((step - origin) // report.batches))
        return report.clock + rounds * report.clocks, step + rounds * report.batches

    def _replace_streams(self, split: Split, ranks: list[int], kept: Mapping[int, int]) -> None:
        self._counts["skipped"] += self.split.dropped_until(split.epoch)
        for rank, share in self.shares.items():
            base = share.sent_cursor
            self._counts += share.count(base)
            share.stream = Stream(share.stream.between(base, kept[rank]), base)
            share.skipped = difference(share.skipped, [(0, base)])
        for slot, rank in enumerate(ranks):
            self.shares[rank].stream.pieces.append(Piece(split, slot, split.start_of(slot)))
        self.split = split

    def to_json(self) -> dict[str, Any]:
        """Convert the streams and counts to plain data for `from_json`."""
        shares = [
            {"rank": rank, "cursor": share.cursor, "skipped": list(share.skipped), **share.stream.to_json()}
            | ({} if share.unsent is None else {"unsent": list(share.unsent)})
            for rank, share in sorted(self.shares.items())
        ]
        return {"shares": shares, "counts": dict(self._counts)}

    @classmethod
    def from_json(cls, data: Mapping[str, Any], keys: Iterator[int]) -> StaticShares:
        """Rebuild the streams from `to_json`, with new cursor keys."""
        shares = {
            item["rank"]: Share(next(keys), Stream.from_json(item), item["cursor"], union(map(tuple, item["skipped"])))
            for item in data["shares"]
        }
        for item in data["shares"]:
            shares[item["rank"]].unsent = UnsentSteps(*item["unsent"]) if "unsent" in item else None
        pieces = [piece for share in shares.values() for piece in share.stream.pieces]
        return cls(next(piece.split for piece in pieces if piece.stop == ENDLESS), shares, data["counts"])
