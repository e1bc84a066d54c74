"""Runs a sink in a background thread, so that a slow or failing sink cannot block or crash the run."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable

from ps.launch.sinks.base import Sink

VALUES_MAX = 1 << 17  # queue capacity; twice what the controller buffers between polls
SinkCall = Callable[[Sink], None]


class QueuedSink:
    """A sink behind a bounded queue. All methods must be called from one thread.

    If more than `values_max` values are pending, new ones are dropped and counted.
    """

    def __init__(self, name: str, sink: Sink, values_max: int = VALUES_MAX) -> None:
        self.name, self.dropped = name, 0
        self._values_max = values_max
        self._calls: deque[tuple[SinkCall, int]] = deque()
        self._waiting = 0  # values in unfinished calls
        self._changed = threading.Condition()
        self._is_ending = False
        self._failed = False
        self._warnings: list[str] = []
        self._thread = threading.Thread(target=self._drain, args=(sink,), name=f"ps log to {name}", daemon=True)
        self._thread.start()

    def put(self, call: SinkCall, values: int = 0, last: bool = False) -> None:
        """Enqueue a sink call that carries `values` metric values, without blocking. `last` marks the final call."""
        with self._changed:
            self._is_ending = last
            if self._failed:
                return
            if values and self._waiting + values > self._values_max:
                if not self.dropped:
                    self._warn("The sink is too slow, so values are being dropped. The total is reported at exit.")
                self.dropped += values
                return
            self._waiting += values
            self._calls.append((call, values))
            self._changed.notify()

    def take_warnings(self) -> list[str]:
        """Return and clear the pending warnings. The sink's thread never prints them itself."""
        with self._changed:
            pending, self._warnings = self._warnings, []
        return pending

    def close(self, deadline: float) -> None:
        """Wait for the final call to finish, at most until `deadline` (in `time.monotonic` seconds)."""
        self._thread.join(max(0.0, deadline - time.monotonic()))
        with self._changed:
            if self._thread.is_alive() and not self._failed:
                self._failed = True
                self._warn(f"Flushing timed out; {self._waiting} values may be missing.")
            if self.dropped:
                self._warn(f"{self.dropped} values were dropped.")

    def _drain(self, sink: Sink) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._calls)
                call, values = self._calls.popleft()
            try:
                call(sink)
            except BaseException as error:  # third-party code may even raise SystemExit
                with self._changed:
                    self._disable(error)
                return
            with self._changed:
                self._waiting -= values
                if self._is_ending and not self._calls:
                    return

    def _disable(self, error: BaseException) -> None:
        message = str(error).strip().partition("\n")[0] or type(error).__name__
        if not self._failed:
            self._warn(f"{message.rstrip('.')}. The run continues without this sink.")
        self._failed = True
        self._calls.clear()

    def _warn(self, text: str) -> None:
        self._warnings.append(f"--log-to {self.name}: {text}")
