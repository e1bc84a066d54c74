"""Dynamic data sharding: the controller leases ranges of examples to workers on request.

Positions span all epochs: example p of epoch e has position e * examples + p. Each position is free, held by one rank,
or done.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from ps.intervals import Span, Spans, difference, union
from ps.messages import RATE_MAX, LeaseGranted, LeaseRequest
from ps.wire_fields import COUNT_MAX

CLOCK_LEAD_MAX = 1 << 20  # clocks that a request may be ahead of the worker's last progress report (sent every 0.1 s)


@dataclass(slots=True)
class LeasedDataset:
    """The controller's record of which examples of a dataset are free or leased to a worker. The rest are done."""

    name: str
    examples: int
    epochs: int
    free: Spans
    held: dict[int, Spans] = field(default_factory=dict)  # by rank
    pending: dict[int, LeaseRequest] = field(default_factory=dict)  # unanswered requests, by rank
    last_replies: dict[int, LeaseGranted] = field(default_factory=dict)  # latest reply, by rank
    max_clocks: dict[int, int] = field(default_factory=dict)  # the highest clock that each rank may have reached
    final_clock: int = 0  # once all positions are done, the clock at which every worker stops
    rates: dict[int, float] = field(default_factory=dict)  # reported positions per second, by rank
    # by rank: the leases that it may still hold, each with the number of positions that it was granted before
    grants: dict[int, deque[tuple[int, Span]]] = field(default_factory=dict)

    @property
    def is_complete(self) -> bool:
        return not self.free and not any(self.held.values())

    @property
    def done(self) -> Spans:
        """The ranges that have been completed by any worker."""
        remaining = union([*self.free, *(span for spans in self.held.values() for span in spans)])
        return difference([(0, self.examples * self.epochs)], remaining)

    @property
    def floor(self) -> int:
        """The position of the first unfinished example, counted across all epochs."""
        starts = [spans[0][0] for spans in (self.free, *self.held.values()) if spans]
        return min(starts, default=self.examples * self.epochs)

    def mark_done(self, rank: int, done: Spans) -> None:
        """Record ranges that a rank has completed. Ranges since leased to another rank stay open until it reports."""
        self.held[rank] = difference(self.held.get(rank, []), done)
        self.free = difference(self.free, done)

    def allow_clock(self, rank: int, clock: int) -> None:
        """Record that a rank has reached `clock`, or may reach it without contacting the controller."""
        self.max_clocks[rank] = max(self.max_clocks.get(rank, 0), clock)

    def reply_to(self, rank: int) -> LeaseGranted | None:
        """Answer a rank's pending request, or return None while all remaining positions are held.

        A repeated request gets the same reply.
        """
        request, last = self.pending[rank], self.last_replies.get(rank)
        if last is None or last.id < request.id:
            if not (self.free or self.is_complete):
                return None
            last = self.last_replies[rank] = self._grant(rank, request)
        del self.pending[rank]
        return last

    def _grant(self, rank: int, request: LeaseRequest) -> LeaseGranted:
        """Lease the first free range, up to `request.size` and within one epoch. It is empty if all are done."""
        start = stop = self.examples * self.epochs
        if self.free:
            start, end = self.free[0]
            stop = min(start + request.size, end, (start // self.examples + 1) * self.examples)
            self.free = difference(self.free, [(start, stop)])
            self.held[rank] = union([*self.held.get(rank, []), (start, stop)])
            self._note_grant(rank, (start, stop))
        else:
            self.final_clock = self.final_clock or max(self.max_clocks.values())
        return LeaseGranted(
            self.name, request.id, start, stop, self.floor, *self._relative_speed(rank), self.final_clock
        )

    def _note_grant(self, rank: int, span: Span) -> None:
        grants = self.grants.setdefault(rank, deque())
        before, (start, stop) = grants[-1] if grants else (0, (0, 0))
        grants.append((before + stop - start, span))
        while difference([grants[0][1]], self.held[rank]) == [grants[0][1]]:
            grants.popleft()

    def _relative_speed(self, rank: int) -> tuple[float, float]:
        """Return a rank's throughput relative to the mean and relative to the fastest worker."""
        if rank not in self.rates:
            return 1.0, 1.0
        rate, rates = self.rates[rank], self.rates.values()
        return rate * len(rates) / sum(rates), rate / max(rates)


class LeaseManager:
    """The lease state of all datasets in a job."""

    def __init__(self) -> None:
        self.datasets: dict[str, LeasedDataset] = {}
        self.done: dict[str, Spans] = {}  # ranges completed before the resumed checkpoint, by dataset

    def validate(self, message: LeaseRequest, clock: int) -> str:
        """Return why a lease request is invalid or inconsistent with other workers' requests, or an empty string.

        Args:
            clock: The worker's last reported clock.
        """
        size = message.examples, message.epochs
        if not 0 < message.examples * message.epochs <= COUNT_MAX:
            return f"expected 1 to 2^62 examples over all epochs, got {size[0]} x {size[1]}"
        if not 0 <= message.rate <= RATE_MAX:
            return f"rate: expected 0 to {RATE_MAX:g} positions per second, got {message.rate!r}"
        if message.clock > clock + CLOCK_LEAD_MAX:
            return f"clock: expected at most {clock + CLOCK_LEAD_MAX} (last reported: {clock}), got {message.clock}"
        known = self.datasets.get(message.data)
        if known is not None and size != (known.examples, known.epochs):
            expected = f"{known.examples} examples, {known.epochs} epochs"
            return (
                f"expected {expected} like the other workers, got {size[0]} examples, {size[1]} epochs. "
                "Use a separate name for each dataset."
            )
        return ""

    def on_request(self, message: LeaseRequest) -> None:
        """Record the completed ranges in a message, and queue its request for more data unless it is outdated."""
        rank = int(message.worker)
        if message.data not in self.datasets:
            free = difference([(0, message.examples * message.epochs)], self.done.get(message.data, []))
            self.datasets[message.data] = LeasedDataset(message.data, message.examples, message.epochs, free)
        dataset = self.datasets[message.data]
        dataset.allow_clock(rank, message.clock)
        dataset.mark_done(rank, union(zip(message.start_P.tolist(), message.stop_P.tolist(), strict=True)))
        newest = max(
            (
                previous.id
                for previous in (dataset.last_replies.get(rank), dataset.pending.get(rank))
                if previous is not None
            ),
            default=0,
        )
        if message.rate > 0:
            dataset.rates[rank] = message.rate
        if message.size and message.id >= newest:
            dataset.pending[rank] = message

    def mark_trained(self, name: str, rank: int, cursor: int) -> None:
        """Record that a lost rank has completed the first `cursor` positions that it was granted."""
        if (dataset := self.datasets.get(name)) is not None:
            grants = dataset.grants.get(rank, ())
            trained = union((start, min(stop, start + cursor - before)) for before, (start, stop) in grants)
            dataset.mark_done(rank, trained)

    def completed(self, name: str) -> Spans:
        """Return the completed positions of a dataset, including those from before a resume."""
        return self.datasets[name].done if name in self.datasets else self.done.get(name, [])

    def withdraw(self, rank: int) -> None:
        """Drop the unanswered requests of a rank that has left or restarted."""
        for dataset in self.datasets.values():
            dataset.pending.pop(rank, None)

    def release(self, rank: int) -> None:
        """Free the unfinished ranges of a rank that has left or restarted."""
        for dataset in self.datasets.values():
            dataset.free = union([*dataset.free, *dataset.held.pop(rank, [])])
            dataset.pending.pop(rank, None)
            dataset.grants.pop(rank, None)
            dataset.last_replies.pop(rank, None)
            dataset.rates.pop(rank, None)
            dataset.max_clocks.pop(rank, None)

    def grant_pending(self) -> list[tuple[int, LeaseGranted]]:
        """Answer all pending requests that can be answered now, and return them as (rank, reply) pairs."""
        pending = [(dataset, rank) for dataset in self.datasets.values() for rank in sorted(dataset.pending)]
        return [(rank, answer) for dataset, rank in pending if (answer := dataset.reply_to(rank)) is not None]

    def holder(self, name: str) -> int:
        """Return the rank that holds the lowest leased position of a dataset."""
        held = self.datasets[name].held
        return min((rank for rank, spans in held.items() if spans), key=lambda rank: held[rank])
