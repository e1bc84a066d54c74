"""The driver: a client's only access to time and the network. The simulator substitutes its own implementation."""

from __future__ import annotations

import math
import time
from typing import Any, Protocol

import numpy as np

from ps.buffer_pool import allocate_private
from ps.metrics import Metrics
from ps.transport.base import Message, Transport
from ps.types import Array, PeerId


class Driver(Protocol):
    """The transport and clock that a blocking client runs on.

    Attributes:
        synchronous_writes: File writes complete before time advances, as simulation requires.
        listen_address: Where other workers connect to this one, or an empty string.
        has_network: Messages cross a network, which can have outages.
        partitioned_at: The last time at which the controller was unreachable but not known to have exited.
    """

    @property
    def has_network(self) -> bool: ...

    @property
    def partitioned_at(self) -> float: ...

    @property
    def synchronous_writes(self) -> bool: ...

    @property
    def listen_address(self) -> str: ...

    def empty(self, size: int, dtype: np.dtype[Any] | str) -> Array:
        """Allocate an uninitialized array for a send buffer, like `allocate_private`."""

    def is_zero_copy_reader(self, peer: PeerId) -> bool:
        """Return whether `peer` reads this process's large arrays through shared memory instead of the network."""

    def now(self) -> float:
        """Return monotonic time in seconds."""

    def send_nowait(self, to: PeerId, message: Message) -> None:
        """Queue a message without blocking; see `Transport.send_nowait`."""

    def recv(self, until: float) -> tuple[PeerId, Message] | None:
        """Return the next message as soon as one is available, or None at time `until`."""

    def set_address(self, address: PeerId) -> None:
        """Adopt the peer id that the controller has assigned."""

    def set_primary(self, shard: int, replica_id: int, address: str) -> None:
        """Route a shard's traffic to its new primary, and discard messages from its previous servers."""

    def set_worker_address(self, worker: int, address: str) -> None:
        """Record the address at which another worker now listens."""

    def publish_metrics(self, metrics: Metrics) -> None:
        """Send this peer's metrics to the controller, if it runs in another process."""

    def restart_process(self, rank: int, reason: str) -> None:
        """Run this process's script again from the top, as worker `rank`. Return if that is impossible."""

    def spend(self, seconds: float) -> None:
        """Sleep for `seconds` of emulated compute time."""

    def close(self) -> None:
        """Close this peer's connections."""


class TransportDriver:
    """A driver backed by a real transport and the system's monotonic clock."""

    synchronous_writes = has_network = False
    listen_address = ""
    empty = staticmethod(allocate_private)
    now = staticmethod(time.monotonic)

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    @property
    def partitioned_at(self) -> float:
        return -math.inf

    def send_nowait(self, to: PeerId, message: Message) -> None:
        self._transport.send_nowait(to, message)

    def recv(self, until: float) -> tuple[PeerId, Message] | None:
        return self._transport.recv(max(0.0, min(until - time.monotonic(), 3600.0)))

    def is_zero_copy_reader(self, peer: PeerId) -> bool:
        return False

    def set_address(self, address: PeerId) -> None:
        """Do nothing: the transport's peer id is fixed."""

    def set_primary(self, shard: int, replica_id: int, address: str) -> None:
        """Do nothing: shard addresses do not change with this driver."""

    def set_worker_address(self, worker: int, address: str) -> None:
        """Do nothing: all peers are already reachable."""

    def publish_metrics(self, metrics: Metrics) -> None:
        """Do nothing: readers in this process access the metrics directly."""

    def restart_process(self, rank: int, reason: str) -> None:
        """Do nothing: other workers share this process."""

    def spend(self, seconds: float) -> None:
        time.sleep(seconds)

    def close(self) -> None:
        self._transport.close()
