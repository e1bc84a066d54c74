"""Dynamic data sharding: the controller leases ranges of examples to workers on request.

Positions span all epochs: example p of epoch e has position e * examples + p. Each position is free, held by one rank,
or done.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from ps.intervals import Spans, united, without
from ps.messages import RATE_MAX, Lease, Leased
from ps.wire_fields import COUNT_MAX

AHEAD_MAX = 1 << 20  # clocks that a request may be ahead of the worker's last progress report (sent every 0.1 s)


@dataclass(slots=True)
class DataSet:
    """The lease state of one dataset. Positions that are neither free nor held are done."""

    name: str
    examples: int
    epochs: int
    free: Spans
    held: dict[int, Spans] = field(default_factory=dict)  # by rank
    open: dict[int, Lease] = field(default_factory=dict)  # unanswered requests, by rank
    answers: dict[int, Leased] = field(default_factory=dict)  # latest reply, by rank
    reach: dict[int, int] = field(default_factory=dict)  # the highest clock that each rank may have reached
    until: int = 0  # once all positions are done, the clock at which every worker stops
    rates: dict[int, float] = field(default_factory=dict)  # reported positions per second, by rank

    @property
    def is_over(self) -> bool:
        return not self.free and not any(self.held.values())

    @property
    def done(self) -> Spans:
        """The ranges that have been completed by any worker."""
        remaining = united([*self.free, *(span for spans in self.held.values() for span in spans)])
        return without([(0, self.examples * self.epochs)], remaining)

    @property
    def floor(self) -> int:
        """The lowest position that is not done."""
        starts = [spans[0][0] for spans in (self.free, *self.held.values()) if spans]
        return min(starts, default=self.examples * self.epochs)

    def take_done(self, rank: int, done: Spans) -> None:
        """Record ranges that a rank has completed. Ranges since leased to another rank stay open until it reports."""
        self.held[rank] = without(self.held.get(rank, []), done)
        self.free = without(self.free, done)

    def let(self, rank: int, clock: int) -> None:
        """Record that a rank has reached `clock`, or may reach it without contacting the controller."""
        self.reach[rank] = max(self.reach.get(rank, 0), clock)

    def answer(self, rank: int) -> Leased | None:
        """Answer a rank's pending request, or return None while all remaining positions are held.

        A repeated request gets the same reply.
        """
        request, last = self.open[rank], self.answers.get(rank)
        if last is None or last.id < request.id:
            if not (self.free or self.is_over):
                return None
            last = self.answers[rank] = self._grant(rank, request)
        del self.open[rank]
        return last

    def _grant(self, rank: int, request: Lease) -> Leased:
        """Lease up to `request.size` of the first free positions within one epoch, or an empty range if all are
        done.
        """
        start = stop = self.examples * self.epochs
        if self.free:
            start, end = self.free[0]
            stop = min(start + request.size, end, (start // self.examples + 1) * self.examples)
            self.free = without(self.free, [(start, stop)])
            self.held[rank] = united([*self.held.get(rank, []), (start, stop)])
        else:
            self.until = self.until or max(self.reach.values())
        return Leased(self.name, request.id, start, stop, self.floor, *self._relative_speed(rank), self.until)

    def _relative_speed(self, rank: int) -> tuple[float, float]:
        """Return a rank's throughput relative to the mean and relative to the fastest worker."""
        if rank not in self.rates:
            return 1.0, 1.0
        rate, rates = self.rates[rank], self.rates.values()
        return rate * len(rates) / sum(rates), rate / max(rates)


class Leases:
    """The lease state of all datasets in a job."""

    def __init__(self) -> None:
        self.sets: dict[str, DataSet] = {}
        self.done: dict[str, Spans] = {}  # ranges completed before the resumed checkpoint, by dataset

    def check(self, message: Lease, clock: int) -> str:
        """Return why a lease request is invalid or inconsistent with other workers' requests, or an empty string.

        Args:
            clock: The worker's last reported clock.
        """
        size = message.examples, message.epochs
        if not 0 < message.examples * message.epochs <= COUNT_MAX:
            return f"expected 1 to 2^62 examples over all epochs, got {size[0]} x {size[1]}"
        if not 0 <= message.rate <= RATE_MAX:
            return f"rate: expected 0 to {RATE_MAX:g} positions per second, got {message.rate!r}"
        if message.clock > clock + AHEAD_MAX:
            return f"clock: expected at most {clock + AHEAD_MAX} (last reported: {clock}), got {message.clock}"
        known = self.sets.get(message.data)
        if known is not None and size != (known.examples, known.epochs):
            expected = f"{known.examples} examples, {known.epochs} epochs"
            return (
                f"expected {expected} like the other workers, got {size[0]} examples, {size[1]} epochs. "
                "Use a separate name for each dataset."
            )
        return ""

    def ask(self, message: Lease) -> None:
        """Record the completed ranges in a message, and queue its request for more data unless it is outdated."""
        rank = int(message.worker)
        if message.data not in self.sets:
            free = without([(0, message.examples * message.epochs)], self.done.get(message.data, []))
            self.sets[message.data] = DataSet(message.data, message.examples, message.epochs, free)
        dataset = self.sets[message.data]
        dataset.let(rank, message.clock)
        dataset.take_done(rank, united(zip(message.start_P.tolist(), message.stop_P.tolist(), strict=True)))
        newest = max(
            (previous.id for previous in (dataset.answers.get(rank), dataset.open.get(rank)) if previous is not None),
            default=0,
        )
        if message.rate > 0:
            dataset.rates[rank] = message.rate
        if message.size and message.id >= newest:
            dataset.open[rank] = message

    def give_back(self, rank: int) -> None:
        """Free the unfinished ranges of a rank that has left or restarted."""
        for dataset in self.sets.values():
            dataset.free = united([*dataset.free, *dataset.held.pop(rank, [])])
            dataset.open.pop(rank, None)
            dataset.answers.pop(rank, None)
            dataset.rates.pop(rank, None)
            dataset.reach.pop(rank, None)

    def answers(self) -> list[tuple[int, Leased]]:
        """Answer all pending requests that can be answered now, and return them as (rank, reply) pairs."""
        pending = [(dataset, rank) for dataset in self.sets.values() for rank in sorted(dataset.open)]
        return [(rank, answer) for dataset, rank in pending if (answer := dataset.answer(rank)) is not None]

    def holder(self, name: str) -> int:
        """Return the rank that holds the lowest leased position of a dataset."""
        held = self.sets[name].held
        return min((rank for rank, spans in held.items() if spans), key=lambda rank: held[rank])
