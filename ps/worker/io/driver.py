"""Where a client waits: its one contact with time and the network. Real here; the simulator has its own."""

from __future__ import annotations

import time
from typing import Any, Protocol

import numpy as np

from ps.buffers import own_memory
from ps.metrics import Metrics
from ps.transport.base import Message, Transport
from ps.types import Array, PeerId


class Port(Protocol):
    """One peer's transport and clock, as a blocking caller sees them.

    waits_for_files: what goes to a disk is there before time goes on. place: where other workers dial this one, if any.
    """

    @property
    def waits_for_files(self) -> bool: ...

    @property
    def place(self) -> str: ...

    def empty(self, size: int, dtype: np.dtype[Any] | str) -> Array:
        """As `own_memory`, for pools from which this peer sends."""

    def is_read_by(self, peer: PeerId) -> bool:
        """It reads large arrays of this process where they lie: there is no link between the two."""

    def now(self) -> float:
        """Seconds, monotonic."""

    def send_nowait(self, to: PeerId, message: Message) -> None:
        """As Transport.send_nowait."""

    def recv(self, until: float) -> tuple[PeerId, Message] | None:
        """The next message, or None at the time `until`; returns at once what is there."""

    def is_known_as(self, address: PeerId) -> None:
        """The controller has said what this peer's address is."""

    def is_led(self, shard: int, seat: int, place: str) -> None:
        """Another server leads this shard: what others of its servers have sent is of no use any more."""

    def is_reached(self, worker: int, place: str) -> None:
        """Another worker listens there from now on."""

    def measured(self, metrics: Metrics) -> None:
        """Tells the controller what this peer has measured, if that is another process."""

    def spend(self, seconds: float) -> None:
        """Lets declared compute time pass."""

    def close(self) -> None:
        """Ends this peer."""


class TransportPort:
    """A port on a real transport and the machine's clock."""

    waits_for_files = False
    place = ""
    empty = staticmethod(own_memory)
    now = staticmethod(time.monotonic)

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def send_nowait(self, to: PeerId, message: Message) -> None:
        self._transport.send_nowait(to, message)

    def recv(self, until: float) -> tuple[PeerId, Message] | None:
        return self._transport.recv(max(0.0, min(until - time.monotonic(), 3600.0)))

    def is_read_by(self, peer: PeerId) -> bool:
        return False

    def is_known_as(self, address: PeerId) -> None:
        """It has its address from the start."""

    def is_led(self, shard: int, seat: int, place: str) -> None:
        """Nothing moves here."""

    def is_reached(self, worker: int, place: str) -> None:
        """Everybody reaches everybody here."""

    def measured(self, metrics: Metrics) -> None:
        """Whoever wants it has the object."""

    def spend(self, seconds: float) -> None:
        time.sleep(seconds)

    def close(self) -> None:
        self._transport.close()
