"""Training scripts in virtual time. Each has a thread, but only one runs at a time, yielding inside client calls."""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from ps.buffer_pool import allocate_private
from ps.metrics import Metrics
from ps.sim.event_queue import Timeline
from ps.sim.network import Network
from ps.transport.base import Message, Unreachable
from ps.types import CONTROLLER, PeerId


class ScriptKilled(BaseException):
    """The exception that unwinds a script whose simulated process was killed. Its later messages are not sent."""


def acquired_lock() -> threading.Lock:
    """Return an acquired lock for handing control between threads, which is three times as fast as a semaphore."""
    lock = threading.Lock()
    lock.acquire()
    return lock


class Script:
    """A simulated process: a script's thread and its driver. `recv` and `spend` yield to the event loop."""

    synchronous_writes, has_network, partitioned_at = True, False, -math.inf
    listen_address = ""
    empty = staticmethod(allocate_private)

    def __init__(
        self,
        timeline: Timeline,
        address: PeerId,
        body: Callable[[Script], Any],
        send: Callable[[PeerId, Message], None],
        network: Network | None,
        primaries: Mapping[int, int],
    ) -> None:
        self._timeline, self.address, self._send = timeline, address, send
        self.inbox: deque[tuple[PeerId, Message]] = deque()
        self.result: Any = None
        self.error: BaseException | None = None
        self.is_over = False
        self.is_killed = False
        self.is_closed = False
        self.waits_for_message = False
        self.wake_generation = 0  # timers set for earlier wake-ups are ignored
        self._costs = network if address.startswith("worker:") else None
        self.primaries = dict(primaries)  # shard -> replica id of the primary that this script knows
        self._body = body
        self._resumed, self._yielded = acquired_lock(), acquired_lock()
        self._thread = threading.Thread(target=self._run, name=f"sim {address}", daemon=True)

    # ---- driver interface, called on the script's thread ----

    def now(self) -> float:
        return self._timeline.now

    def send_nowait(self, to: PeerId, message: Message) -> None:
        if self.is_killed or self.is_closed:
            raise Unreachable(f"{self.address}: Cannot send, because this peer is closed.")
        if self._costs is not None and to != CONTROLLER:
            self._busy(self._costs.encode_s(sum(buffer.nbytes for buffer in message.buffers)))
        self._send(to, message)

    def recv(self, until: float) -> tuple[PeerId, Message] | None:
        if not self.inbox and until > self._timeline.now:
            self._yield_until(until, wake_on_message=True)
        if self.is_killed:
            raise ScriptKilled
        if not self.inbox:
            return None
        sender, message = self.inbox.popleft()
        if self._costs is not None and sender != CONTROLLER:
            self._busy(self._costs.decode_s(sum(buffer.nbytes for buffer in message.buffers)))
        return sender, message

    def is_zero_copy_reader(self, peer: PeerId) -> bool:
        return False

    def set_address(self, address: PeerId) -> None:
        """Do nothing: a simulated script has its address from the start."""

    def set_primary(self, shard: int, replica_id: int, address: str) -> None:
        self.primaries[shard] = replica_id

    def set_worker_address(self, worker: int, address: str) -> None:
        """Do nothing: all simulated peers can already reach each other."""

    def publish_metrics(self, metrics: Metrics) -> None:
        """Do nothing: in a simulation, metrics are read directly instead of being reported."""

    def restart_process(self, rank: int, reason: str) -> None:
        """Do nothing: the test decides whether to start another worker."""

    def spend(self, seconds: float) -> None:
        self._yield_until(self._timeline.now + seconds, wake_on_message=False)
        if self.is_killed:
            raise ScriptKilled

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
        """Run the script until it yields or ends."""
        self.wake_generation += 1
        self._resumed.release()
        self._yielded.acquire()

    def kill(self) -> None:
        """Terminate the script immediately, wherever it is blocked."""
        if not self.is_over:
            self.is_killed = True
            self.drain()
            if self._thread.ident is not None:
                self.resume()

    def join(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the script's thread to exit."""
        if self._thread.ident is not None:
            self._thread.join(timeout)

    def drain(self) -> None:
        """Release all unread messages."""
        while self.inbox:
            self.inbox.popleft()[1].release()

    # ---- internals ----

    def _yield_until(self, until: float, wake_on_message: bool) -> None:
        self.waits_for_message = wake_on_message
        if until != float("inf"):
            generation = self.wake_generation
            self._timeline.at(until, lambda: self._wake(generation))
        self._yielded.release()
        self._resumed.acquire()
        self.waits_for_message = False

    def _wake(self, generation: int) -> None:
        if generation == self.wake_generation and not self.is_over:
            self.resume()

    def _run(self) -> None:
        try:
            self.result = self._body(self)
        except ScriptKilled:
            pass
        except BaseException as error:
            self.error = error
        self.is_over = self.is_closed = True
        self.drain()
        self._yielded.release()
