"""The simulator's cost model: hosts with NICs, the placement of peers on them, and CPU costs.

Each direction of a NIC is shared fairly, as under TCP: every connection (pair of peers) with queued bytes gets an equal
share of the bandwidth and sends its messages one at a time, by priority. A message arrives once both NICs have
transmitted it and both hosts' delays have passed. NICs are work-conserving, and a lone message takes its size divided
by the lower bandwidth.

Two effects are not modeled. A flow limited by one NIC still takes its full share of the other, whereas TCP would give
the excess to other flows. The receiving NIC is occupied from the moment a message is sent, not one delay later.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from functools import partial

from ps.errors import ConfigError
from ps.server.core.log_records import Commit
from ps.server.core.shard import Shard
from ps.sim.event_queue import Timeline
from ps.types import CONTROLLER, PeerId

Callback = Callable[[], None]
UNLIMITED = float("inf")  # infinite bandwidth
TIME_TOLERANCE = 1e-12  # rounding tolerance for finish times, relative to the current time


def _check_cost(name: str, value: float) -> None:
    if not (math.isfinite(value) and value >= 0):
        raise ConfigError(f"{name}: expected a finite number >= 0, got {value!r}")


@dataclass(frozen=True, slots=True)
class Host:
    """A simulated machine with one full-duplex NIC."""

    rate: float = UNLIMITED  # bytes per second, each way
    delay_s: float = 0.0  # one-way latency to the network core; a path adds up the delays of both ends
    loopback: float = UNLIMITED  # bytes per second between peers on this host, which have no latency

    def __post_init__(self) -> None:
        for name in ("rate", "loopback"):
            if not getattr(self, name) > 0:
                raise ConfigError(f"host: {name}: expected bytes per second > 0, got {getattr(self, name)!r}")
        _check_cost("host: delay_s", self.delay_s)


@dataclass(frozen=True, slots=True)
class Network:
    """The placement of peers on hosts and the cost of their work. Unspecified costs are zero.

    Each worker and server gets its own host, described by `worker` or `server`, unless `place` assigns it to one of
    `hosts`. The controller and read-only clients have no host: their messages incur only the other end's delay and use
    no bandwidth.
    """

    worker: Host = Host()
    server: Host = Host()
    hosts: Mapping[str, Host] = field(default_factory=dict)
    place: Mapping[str, str] = field(default_factory=dict)  # "worker:0" -> name of a host
    frame_bytes: int = 0  # per-message overhead of TCP, IP and the link layer
    encode_s_per_byte: float = 0.0  # worker CPU time per pushed byte, spent before sending
    decode_s_per_byte: float = 0.0  # worker CPU time per byte received, counted as sent on the wire
    apply_s_per_byte: float = 0.0  # server CPU time per uncompressed byte of each push in a commit
    worker_message_s: float = 0.0  # worker CPU time per data message sent or received
    server_message_s: float = 0.0  # server CPU time per message received

    def __post_init__(self) -> None:
        for option in fields(self):
            if option.name.endswith(("_s", "_byte", "_bytes")):
                _check_cost(f"network: {option.name}", getattr(self, option.name))
        for peer, name in self.place.items():
            kind, _, number = peer.partition(":")
            if kind not in ("worker", "server") or not number.isdecimal():
                raise ConfigError(f"network: place: expected a peer such as worker:0 or server:0, got {peer!r}")
            if name not in self.hosts:
                known = ", ".join(sorted(self.hosts)) or "none"
                raise ConfigError(f"network: place: {peer}: expected one of its hosts ({known}), got {name!r}")

    def host_of(self, peer: PeerId) -> tuple[str, Host]:
        """Return the name and description of the host on which a worker or server runs."""
        if (name := self.place.get(peer)) is not None:
            return name, self.hosts[name]
        return f"host of {peer}", self.worker if peer.startswith("worker:") else self.server

    def encode_s(self, nbytes: int) -> float:
        """Return a worker's CPU time, in seconds, to send a data message with `nbytes` of payload."""
        return self.worker_message_s + self.encode_s_per_byte * nbytes

    def decode_s(self, nbytes: int) -> float:
        """Return a worker's CPU time, in seconds, to receive a data message with `nbytes` of payload."""
        return self.worker_message_s + self.decode_s_per_byte * nbytes

    def apply_s(self, shard: Shard, commits: list[Commit]) -> float:
        """Return a server's CPU time, in seconds, to apply these commits."""
        if not self.apply_s_per_byte:
            return 0.0
        nbytes_S = shard.slices.nbytes_S
        return self.apply_s_per_byte * sum(
            int(nbytes_S[commit.slice]) * len(commit.contributions) for commit in commits
        )


class Lane:
    """One connection's message queue on a simulated NIC."""

    __slots__ = ("last", "queued", "waiting")

    def __init__(self) -> None:
        self.last = 0.0  # finish tag of the message being transmitted
        self.queued = 0  # messages including that one; an idle connection takes no bandwidth
        self.waiting: list[tuple[int, int, float, Callback]] = []  # heap of (priority, order, bytes, callback)


class Card:
    """One direction of a NIC, whose connections share the bandwidth equally (generalized processor sharing).

    Follows Parekh and Gallager, IEEE/ACM Transactions on Networking, 1993: `_served` counts the bytes served to each
    busy connection, and a message finishes when that count reaches its tag. Each event therefore costs O(log n) in the
    number of queued messages.
    """

    def __init__(self, rate: float, timeline: Timeline) -> None:
        self.rate, self._timeline = rate, timeline
        self._served = self._since = 0.0  # bytes; seconds
        self._busy = 0  # connections
        self._heap: list[tuple[float, int, Lane, Callback]] = []
        self._order = 0
        self._due = UNLIMITED  # time of the next check, never later than the next finish

    def add(self, lane: Lane, nbytes: float, then: Callback, priority: int = 0) -> None:
        """Queue a message on a connection and call `then` once it has been transmitted."""
        self._order = order = self._order + 1
        lane.queued += 1
        if lane.queued > 1:
            heapq.heappush(lane.waiting, (priority, order, nbytes, then))
            return
        now, heap = self._timeline.now, self._heap
        self._advance(now)
        self._busy += 1
        lane.last = self._served + nbytes
        heapq.heappush(heap, (lane.last, order, lane, then))
        if heap[0][1] == order:
            self._schedule_finish(now)

    def _advance(self, now: float) -> None:
        if self._busy:
            self._served += (now - self._since) * self.rate / self._busy
        self._since = now

    def _schedule_finish(self, now: float) -> None:
        # time to the next finish, absent new messages
        left_s = (self._heap[0][0] - self._served) * self._busy / self.rate
        time = now + left_s if left_s > 0 else now
        if time < self._due:
            self._due = time
            self._timeline.at(time, partial(self._finish, time))

    def _finish(self, due: float) -> None:
        if due != self._due:
            return  # superseded by a shorter message
        now = self._timeline.now
        self._due = UNLIMITED
        self._advance(now)
        heap = self._heap
        finished: list[Callback] = []
        while heap and (heap[0][0] - self._served) * self._busy / self.rate <= TIME_TOLERANCE * now:
            _, _, lane, then = heap[0]
            finished.append(then)
            lane.queued -= 1
            if lane.waiting:
                _, order, nbytes, then = heapq.heappop(lane.waiting)
                lane.last += nbytes
                heapq.heapreplace(heap, (lane.last, order, lane, then))
            else:
                heapq.heappop(heap)
                self._busy -= 1
        if heap:
            self._schedule_finish(now)
        else:
            self._served = 0.0  # reset when idle, so that rounding error does not grow in long runs
        for then in finished:
            then()


class Wires:
    """The simulated network fabric, which transmits messages through the hosts' NICs in virtual time."""

    def __init__(self, network: Network, timeline: Timeline) -> None:
        self.network, self._timeline = network, timeline
        self._nics: dict[tuple[str, str], Card] = {}  # (host, direction)
        self._paths: dict[tuple[PeerId, PeerId], tuple[list[tuple[Card, Lane]], float]] = {}
        self.bytes = 0.0  # carried so far

    def carry(self, sender: PeerId, to: PeerId, nbytes: int, then: Callback, priority: int = 0) -> None:
        """Transmit `nbytes` from one peer to another and call `then`, in a later event, when they arrive.

        `priority` has the same meaning as in `Message`.
        """
        path = self._paths.get((sender, to))
        if path is None:
            path = self._paths[sender, to] = self._path(sender, to)
        lanes, delay_s = path
        size = nbytes + self.network.frame_bytes
        self.bytes += size
        remaining = len(lanes)
        if not remaining:
            self._timeline.at(self._timeline.now + delay_s, then)

        def on_transmitted() -> None:
            nonlocal remaining
            remaining -= 1
            if not remaining:
                if delay_s:
                    self._timeline.at(self._timeline.now + delay_s, then)
                else:
                    then()

        for nic, lane in lanes:
            nic.add(lane, size, on_transmitted, priority)

    def _path(self, sender: PeerId, to: PeerId) -> tuple[list[tuple[Card, Lane]], float]:
        ends = [None if _has_no_host(peer) else self.network.host_of(peer) for peer in (sender, to)]
        source, target = ends
        if source is None or target is None:
            return [], sum(end[1].delay_s for end in ends if end is not None)
        if source[0] == target[0]:
            hops, delay_s = [(source[0], "loopback", source[1].loopback)], 0.0
        else:
            hops = [(source[0], "out", source[1].rate), (target[0], "in", target[1].rate)]
            delay_s = source[1].delay_s + target[1].delay_s
        return [
            (self._nic(host, direction, rate), Lane()) for host, direction, rate in hops if rate != UNLIMITED
        ], delay_s

    def _nic(self, host: str, direction: str, rate: float) -> Card:
        return self._nics.setdefault((host, direction), Card(rate, self._timeline))


def _has_no_host(peer: PeerId) -> bool:
    return peer == CONTROLLER or peer.startswith("reader:")


class Processor:
    """A peer's single simulated CPU. It runs tasks in order, and each takes effect when its duration has passed."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._continuations: deque[tuple[float, Callback]] = deque()  # continuations of the current task
        self._tasks: deque[tuple[float, Callback]] = deque()
        self._is_busy = False

    def do(self, seconds: float, then: Callback) -> None:
        """Queue a task that takes `seconds` and then calls `then`."""
        self._tasks.append((seconds, then))
        self._run_next()

    def do_first(self, seconds: float, then: Callback) -> None:
        """Queue a continuation of the current task, ahead of all tasks queued by `do`."""
        self._continuations.append((seconds, then))
        self._run_next()

    def _run_next(self) -> None:
        while not self._is_busy and (self._continuations or self._tasks):
            seconds, then = (self._continuations or self._tasks).popleft()
            self._is_busy = True
            if seconds:
                self._timeline.at(self._timeline.now + seconds, partial(self._done, then))
                return
            then()
            self._is_busy = False

    def _done(self, then: Callback) -> None:
        then()  # tasks that the callback queues start after it returns
        self._is_busy = False
        self._run_next()
