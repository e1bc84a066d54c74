"""Training scripts in virtual time: one thread each, of which only one runs, handing over at client calls."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from ps.buffers import own_memory
from ps.metrics import Metrics
from ps.sim.network import Network
from ps.sim.timeline import Timeline
from ps.transport.base import Message, Unreachable
from ps.types import CONTROLLER, PeerId


class Killed(BaseException):
    """Raised inside a script whose process was killed; nothing it sends from then on leaves."""


def closed_lock() -> threading.Lock:
    """For handing over: who waits takes it, and another thread opens it. A third of the time of a semaphore."""
    lock = threading.Lock()
    lock.acquire()
    return lock


class Script:
    """One script's thread and its port. `recv` and `spend` hand over to the simulator."""

    waits_for_files = True
    place = ""
    empty = staticmethod(own_memory)

    def __init__(
        self,
        timeline: Timeline,
        address: PeerId,
        body: Callable[[Script], Any],
        send: Callable[[PeerId, Message], None],
        network: Network | None,
        seats: Mapping[int, int],
    ) -> None:
        self._timeline, self.address, self._send = timeline, address, send
        self.inbox: deque[tuple[PeerId, Message]] = deque()
        self.result: Any = None
        self.error: BaseException | None = None
        self.is_over = False
        self.is_killed = False
        self.is_closed = False
        self.waits_for_mail = False
        self.waking = 0  # only the wake-up of this number counts
        self._costs = network if address.startswith("worker:") else None
        self.seats = dict(seats)  # who leads each shard, as it knows
        self._body = body
        self._go, self._yielded = closed_lock(), closed_lock()
        self._thread = threading.Thread(target=self._run, name=f"sim {address}", daemon=True)

    # ---- the port, called in the script's thread --------------------------------------------------------------------

    def now(self) -> float:
        return self._timeline.now

    def send_nowait(self, to: PeerId, message: Message) -> None:
        if self.is_killed or self.is_closed:
            raise Unreachable(f"{self.address}: this peer is closed")
        if self._costs is not None and to != CONTROLLER:
            self._busy(self._costs.encode_s(sum(buffer.nbytes for buffer in message.buffers)))
        self._send(to, message)

    def recv(self, until: float) -> tuple[PeerId, Message] | None:
        if not self.inbox and until > self._timeline.now:
            self._hand_over(until, mail=True)
        if self.is_killed:
            raise Killed
        if not self.inbox:
            return None
        sender, message = self.inbox.popleft()
        if self._costs is not None and sender != CONTROLLER:
            self._busy(self._costs.decode_s(sum(buffer.nbytes for buffer in message.buffers)))
        return sender, message

    def is_read_by(self, peer: PeerId) -> bool:
        return False

    def is_known_as(self, address: PeerId) -> None:
        """It has its address from the start."""

    def is_led(self, shard: int, seat: int, place: str) -> None:
        self.seats[shard] = seat

    def is_reached(self, worker: int, place: str) -> None:
        """Everybody reaches everybody here."""

    def measured(self, metrics: Metrics) -> None:
        """Whoever wants it has the object."""

    def spend(self, seconds: float) -> None:
        self._hand_over(self._timeline.now + seconds, mail=False)
        if self.is_killed:
            raise Killed

    def _busy(self, seconds: float) -> None:
        if seconds:
            self.spend(seconds)

    def close(self) -> None:
        self.is_closed = True
        self.drain()

    # ---- called by the simulator ------------------------------------------------------------------------------------

    def start(self) -> None:
        self._thread.start()
        self._yielded.acquire()

    def resume(self) -> None:
        """Lets the script run until it hands over again or ends."""
        self.waking += 1
        self._go.release()
        self._yielded.acquire()

    def kill(self) -> None:
        """Ends the script at once, wherever it waits."""
        if not self.is_over:
            self.is_killed = True
            self.drain()
            if self._thread.ident is not None:
                self.resume()

    def join(self, timeout: float) -> None:
        """Waits until its thread has ended."""
        if self._thread.ident is not None:
            self._thread.join(timeout)

    def drain(self) -> None:
        """Lets go of messages that nobody will read."""
        while self.inbox:
            self.inbox.popleft()[1].release()

    # ---- inside -----------------------------------------------------------------------------------------------------

    def _hand_over(self, until: float, mail: bool) -> None:
        self.waits_for_mail = mail
        if until != float("inf"):
            number = self.waking
            self._timeline.at(until, lambda: self._wake(number))
        self._yielded.release()
        self._go.acquire()
        self.waits_for_mail = False

    def _wake(self, number: int) -> None:
        if number == self.waking and not self.is_over:
            self.resume()

    def _run(self) -> None:
        try:
            self.result = self._body(self)
        except Killed:
            pass
        except BaseException as error:
            self.error = error
        self.is_over = self.is_closed = True
        self.drain()
        self._yielded.release()
