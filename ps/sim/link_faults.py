"""Seeded link faults for the simulated network: delay, loss, duplication, reordering and partitions."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from ps.types import CONTROLLER, PeerId


@dataclass(frozen=True, slots=True)
class LinkFaults:
    """The faults that can affect each message between a worker and a server.

    Times are virtual seconds and probabilities are in [0, 1]. Control links, to and from the controller, are only
    delayed: they model gRPC over TCP, which is reliable and ordered.
    """

    delay_s: float = 1e-3
    jitter_s: float = 1e-3  # maximum of a uniform extra delay that preserves each link's order
    drop: float = 0.0
    repeat: float = 0.0  # probability that a duplicate arrives later
    reorder: float = 0.0  # probability that a message is held back, so that later ones can overtake it
    reorder_s: float = 2e-2  # maximum time that it is held back


class LinkFaultInjector:
    """The fault injector that decides whether, when and how many times each message arrives."""

    def __init__(self, faults: LinkFaults, random: Random) -> None:
        self.faults, self.random = faults, random
        self.random_of_readers = Random(0)  # a separate generator, so that observing a run does not change it
        self.cuts: set[PeerId] = set()
        self._last_arrival: dict[tuple[PeerId, PeerId], float] = {}

    def arrivals(self, sender: PeerId, to: PeerId, now: float) -> list[float]:
        """Return the arrival time of each copy of a message sent at `now`. The list is empty if it is lost."""
        is_reader = sender.startswith("reader:") or to.startswith("reader:")
        faults, random = self.faults, self.random_of_readers if is_reader else self.random
        control = CONTROLLER in (sender, to)
        if not control and (sender in self.cuts or to in self.cuts or random.random() < faults.drop):
            return []
        arrival = now + faults.delay_s + random.random() * faults.jitter_s
        if not control and random.random() < faults.reorder:
            return [arrival + random.random() * faults.reorder_s]
        arrival = max(arrival, self._last_arrival.get((sender, to), 0.0))
        self._last_arrival[sender, to] = arrival
        if not control and random.random() < faults.repeat:
            return [arrival, arrival + random.random() * faults.reorder_s]
        return [arrival]

    def delay(self) -> float:
        """Draw the latency of one message on a reliable link."""
        return self.faults.delay_s + self.random.random() * self.faults.jitter_s

    def cut(self, peer: PeerId) -> None:
        """Partition a peer: drop all data messages to and from it until `mend` is called."""
        self.cuts.add(peer)

    def mend(self, peer: PeerId) -> None:
        """End a peer's partition."""
        self.cuts.discard(peer)
