"""Static data sharding as pure arithmetic, which the controller and the workers evaluate identically.

A *position* identifies an example across epochs: index p of the shuffled epoch e is position e * examples + p. A
`Split` deals positions to *slots*, one per data shard, in numbered *steps*. A data shard's batches form one stream of
`Piece`s of successive splits. Its *cursor* is the number of batches of that stream that have been trained on.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, fields
from functools import cached_property
from itertools import accumulate
from typing import Any, Literal, NamedTuple, TypeAlias

from ps.intervals import Spans, union

# "even": all batch sizes differ by at most one. The others suit a DataLoader, which needs full batches until the last
# step. A slot without examples gets a batch of padding ("pad"), or the last step is dropped if a slot would be empty
# ("drop_empty") or short ("drop_short").
Layout: TypeAlias = Literal["even", "pad", "drop_empty", "drop_short"]
LAYOUTS: tuple[Layout, ...] = ("even", "pad", "drop_empty", "drop_short")
ENDLESS = 1 << 62  # the stop of a piece that no later split has cut off


class Batch(NamedTuple):
    """The positions of one batch, and the number of repeated examples with which it must be padded."""

    epoch: int
    spans: Spans
    padding: int


class Segment:
    """One epoch's positions, dealt in order: step by step, and slot by slot within a step.

    Args:
        starts: The first step of each slot. Slots that start early catch up, so that all end together.
    """

    def __init__(self, spans: Spans, starts: Sequence[int], batch: int, layout: Layout) -> None:
        self._spans, self.starts, self._batch, self._layout = spans, starts, batch, layout
        self._offsets = [0, *accumulate(stop - start for start, stop in spans)]
        self._all_started, self._started_sum = max(starts), sum(starts)
        self.steps = self._count_steps(self._offsets[-1])
        self._batches = self._batches_before(self.steps)
        self._full = self._batches_before(self.steps - 1)  # number of batches before the last step
        self.size = min(self._offsets[-1], self._batches * batch) if "drop" in layout else self._offsets[-1]
        self.dropped = self._offsets[-1] - self.size

    def _count_steps(self, examples: int) -> int:
        slots, batch = len(self.starts), self._batch
        steps = max(-(-(-(-examples // batch) + self._started_sum) // slots), self._all_started)
        if steps == self._all_started:
            return steps
        earlier = self._batches_before(steps - 1)
        if self._layout == "even":  # prefer slightly larger batches to empty ones
            return steps - (examples < earlier + slots and examples <= max(batch, 2) * earlier)
        smallest = {"pad": 0, "drop_empty": slots, "drop_short": slots * batch}[self._layout]
        return steps - (examples - earlier * batch < smallest)

    def _batches_before(self, step: int, slot: int = 0) -> int:
        """Return the number of batches that are dealt before this slot's batch of this step."""
        if step >= self._all_started:
            return step * len(self.starts) - self._started_sum + slot
        return sum(max(step - start + (index < slot), 0) for index, start in enumerate(self.starts))

    def _offset(self, index: int) -> int:
        """Return the number of examples in the first `index` batches."""
        full = 0 if self._layout == "even" else min(index, self._full)
        dealt = min(full, self.size // self._batch) * self._batch  # a batch before the last step is full or empty
        if index == full:
            return dealt
        size, larger = divmod(self.size - dealt, self._batches - full)
        return dealt + (index - full) * size + min(index - full, larger)

    def bounds(self, slot: int, step: int) -> tuple[int, int, int]:
        """Return the offsets at which a batch starts and stops, and its padding."""
        index = self._batches_before(step, slot)
        start, stop = self._offset(index), self._offset(index + 1)
        smallest = 0 if self._layout == "even" else self._batch if index < self._full else 1
        return start, stop, max(smallest - (stop - start), 0)

    def positions(self, start: int, stop: int) -> Spans:
        """Return the positions between two offsets."""
        spans, index = [], bisect_right(self._offsets, start) - 1
        while start < stop:
            end, shift = min(stop, self._offsets[index + 1]), self._spans[index][0] - self._offsets[index]
            spans.append((start + shift, end + shift))
            start, index = end, index + 1
        return spans

    def positions_from(self, step: int) -> Spans:
        """Return the positions of all slots in `step` and later steps."""
        return self.positions(self._offset(self._batches_before(step)), self.size)

    def count(self, slot: int, stop: int) -> Counter[str]:
        """Count the examples that a slot trains or repeats before step `stop`."""
        counts, step = Counter[str](), self.starts[slot]
        while step < stop:
            length = self._run_length(slot, step, stop)
            start, end, padding = self.bounds(slot, step)
            counts.update(trained=length * (end - start), repeated=length * padding)
            step += length
        return counts

    def _run_length(self, slot: int, step: int, stop: int) -> int:
        """Return the number of steps from `step` on with equal batch sizes, which never grow before the last step."""
        start, end, _ = self.bounds(slot, step)

        def is_smaller(later: int) -> bool:
            later_start, later_end, _ = self.bounds(slot, later)
            return later_end - later_start < end - start

        return max(bisect_right(range(step, min(stop, self.steps - 1)), False, key=is_smaller), 1)


@dataclass(frozen=True)
class Split:
    """A division of a dataset: first the positions `spans`, which count as `epoch`, and then every later epoch."""

    examples: int
    batch: int
    layout: Layout
    epoch: int
    spans: Spans
    starts: tuple[int, ...]  # each slot's first step
    # Loaders that are in different epochs train `spans` within their own: by slot, that epoch, or `ENDLESS` for a slot
    # that has already moved past them. Empty if all slots take them in `epoch`.
    head_epochs: tuple[int, ...] = ()
    earlier_steps: int = 0  # the steps of `epoch` that precede this split's step 0

    @cached_property
    def _head_slots(self) -> dict[int, int]:
        """The index in the first segment of each slot that takes part in it."""
        slots = [slot for slot in range(len(self.starts)) if self.head_epoch(slot) <= self.epoch]
        return {slot: index for index, slot in enumerate(slots)}

    @cached_property
    def _head(self) -> Segment:
        return Segment(self.spans, [self.starts[slot] for slot in self._head_slots], self.batch, self.layout)

    def head_epoch(self, slot: int) -> int:
        """Return the epoch in which a slot trains its share of `spans`."""
        return self.head_epochs[slot] if self.head_epochs else self.epoch

    def start_of(self, slot: int, epoch: int = 0) -> int:
        """Return a slot's first step that belongs to `epoch` or a later one."""
        if slot in self._head_slots and epoch <= self.head_epoch(slot):
            return self.starts[slot]
        return self.first_step(max(epoch, self.epoch + 1))

    @cached_property
    def _whole(self) -> Segment:
        return Segment([(0, self.examples)], [0] * len(self.starts), self.batch, self.layout)

    @property
    def has_empty_batches(self) -> bool:
        """Whether `spans` are too few to give every slot an example in each of its steps."""
        return self._head.size < sum(self._head.steps - start for start in self._head.starts)

    def first_step(self, epoch: int) -> int:
        """Return the step at which an epoch begins. Epochs before the split's own are empty."""
        return 0 if epoch <= self.epoch else self._head.steps + (epoch - self.epoch - 1) * self._whole.steps

    def epoch_of(self, step: int) -> int:
        """Return the epoch that contains a step."""
        later = step - self._head.steps
        return self.epoch if later < 0 else self.epoch + 1 + later // max(self._whole.steps, 1)

    def step_in_epoch(self, step: int) -> int:
        """Return a step's number, counted from the start of its epoch."""
        epoch, _, index, _ = self._locate(step)
        return index + self.earlier_steps * (epoch == self.epoch)

    @property
    def missing_steps(self) -> int:
        """The number of steps that `spans` lack of a whole epoch."""
        return max(self._whole.steps - self._head.steps, 0)

    def _locate(self, step: int) -> tuple[int, Segment, int, int]:
        """Return a step's epoch, its segment, its index there, and the shift of that segment's positions."""
        epoch = self.epoch_of(step)
        if epoch == self.epoch:
            return epoch, self._head, step, 0
        return epoch, self._whole, step - self.first_step(epoch), epoch * self.examples

    def batch_at(self, slot: int, step: int) -> Batch:
        """Return a slot's batch in one step."""
        epoch, segment, index, shift = self._locate(step)
        if not segment.steps:  # a loader drops the whole epoch
            return Batch(ENDLESS, [], 0)
        if epoch == self.epoch:
            epoch, slot = self.head_epoch(slot), self._head_slots[slot]
        start, stop, padding = segment.bounds(slot, index)
        return Batch(epoch, [(a + shift, b + shift) for a, b in segment.positions(start, stop)], padding)

    def positions_from(self, step: int, last_epoch: int) -> Spans:
        """Return the positions of all slots from `step` to the end of `last_epoch`."""
        spans: Spans = []
        for epoch in range(self.epoch_of(step), last_epoch + 1):
            segment, shift = (self._head, 0) if epoch == self.epoch else (self._whole, epoch * self.examples)
            spans += [(a + shift, b + shift) for a, b in segment.positions_from(max(step - self.first_step(epoch), 0))]
        return spans

    def dropped_until(self, last_epoch: int) -> int:
        """Return the number of examples that the layout drops up to the end of `last_epoch`."""
        if last_epoch < self.epoch:
            return 0
        return self._head.dropped + (last_epoch - self.epoch) * self._whole.dropped

    def count(self, slot: int, stop: int) -> Counter[str]:
        """Count the examples that a slot trains or repeats before step `stop`."""
        epoch, _, index, _ = self._locate(stop)
        counts = Counter[str]()
        if slot in self._head_slots:
            counts += self._head.count(self._head_slots[slot], min(stop, self._head.steps))
        if epoch > self.epoch:
            whole = self._whole.count(slot, self._whole.steps)
            counts += Counter({kind: count * (epoch - self.epoch - 1) for kind, count in whole.items()})
            counts += self._whole.count(slot, min(index, self._whole.steps))
        return counts


class Piece(NamedTuple):
    """The steps [first, stop) of one slot of a split."""

    split: Split
    slot: int
    first: int
    stop: int = ENDLESS


@dataclass
class Stream:
    """The batches of one data shard. Batch `base` is the first of `pieces`; earlier ones are no longer described."""

    pieces: list[Piece] = field(default_factory=list)
    base: int = 0

    @property
    def is_endless(self) -> bool:
        """Whether the stream has a slot in the newest split."""
        return bool(self.pieces) and self.pieces[-1].stop == ENDLESS

    @property
    def newest_index(self) -> int:
        """The index of the first batch from the newest split."""
        return self.base + sum(piece.stop - piece.first for piece in self.pieces if piece.stop != ENDLESS)

    def _indexed(self) -> Iterator[tuple[int, Piece]]:
        index = self.base
        for piece in self.pieces:
            yield index, piece
            index += piece.stop - piece.first

    def batch_at(self, index: int) -> Batch:
        """Return a batch. After the end of the stream, its epoch is `ENDLESS`."""
        for begin, (split, slot, first, stop) in self._indexed():
            if index - begin < stop - first:
                return split.batch_at(slot, first + index - begin)
        return Batch(ENDLESS, [], 0)

    def number_at(self, index: int) -> int:
        """Return a batch's number, counted from the start of its epoch, or 0 after the end of the stream."""
        return next((piece.split.step_in_epoch(piece.first) for piece in self.between(index)), 0)

    def first_index(self, epoch: int) -> int:
        """Return the index of the first batch that belongs to `epoch` or a later one."""
        end = self.base
        for begin, piece in self._indexed():
            if (step := max(piece.split.start_of(piece.slot, epoch), piece.first)) < piece.stop:
                return begin + step - piece.first
            end = begin + piece.stop - piece.first
        return end

    def between(self, start: int, stop: int = ENDLESS) -> list[Piece]:
        """Return the pieces that make up the batches [start, stop)."""
        pieces = []
        for begin, piece in self._indexed():
            first = piece.first + max(start - begin, 0)
            end = piece.stop if stop == ENDLESS else min(piece.stop, piece.first + stop - begin)
            if first < end:
                pieces.append(piece._replace(first=first, stop=end))
        return pieces

    def count(self, start: int, stop: int) -> Counter[str]:
        """Count the examples that the batches [start, stop) train or repeat."""
        counts = Counter[str]()
        for piece in self.between(start, stop):
            counts += piece.split.count(piece.slot, piece.stop) - piece.split.count(piece.slot, piece.first)
        return counts

    def to_json(self) -> dict[str, Any]:
        """Convert the stream to plain data for `from_json`."""
        return {"base": self.base, "pieces": [[_split_to_json(piece.split), *piece[1:]] for piece in self.pieces]}

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Stream:
        """Rebuild a stream from `to_json`."""
        return cls([Piece(_parse_split(split), *steps) for split, *steps in data["pieces"]], data["base"])


def _split_to_json(split: Split) -> dict[str, Any]:
    return {item.name: getattr(split, item.name) for item in fields(split)}


def _parse_split(data: dict[str, Any]) -> Split:
    converted: dict[str, Any] = {key: tuple(data[key]) for key in ("starts", "head_epochs")}
    converted["spans"] = [(start, stop) for start, stop in data["spans"]]
    return Split(**data | converted)


def positions_of(pieces: Sequence[Piece], last_epoch: int) -> Spans:
    """Return the positions of some pieces up to the end of `last_epoch`.

    Endless pieces must cover all slots of one split. The cost grows with their spread, not with their length.
    """
    endless = [piece for piece in pieces if piece.stop == ENDLESS]
    common = max((piece.first for piece in endless), default=0)
    spans = endless[0].split.positions_from(common, last_epoch) if endless else []
    for split, slot, first, stop in pieces:
        for step in range(first, min(stop, common) if stop == ENDLESS else stop):
            spans += split.batch_at(slot, step).spans
    return union(spans)


def cursors_at(history: Iterable[tuple[int, int, int]], clock: int) -> dict[int, int]:
    """Return the cursors by key after `clock` finished clocks, given the (clock, key, cursor) of some ticks."""
    return {key: cursor for ticked_at, key, cursor in sorted(history) if ticked_at <= clock}
