"""Deadlines for storage operations, counted from their last progress.

A call into a hung network mount cannot be interrupted. Operations therefore run on daemon threads, which the caller can
abandon and which do not keep the process from exiting.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from threading import Event, Thread
from typing import TypeVar

T = TypeVar("T")

POLL_S = 0.25
THREADS_MAX = 8  # tasks of one operation that run concurrently


class Watchdog:
    """The deadline of one storage operation, whose tasks call `progress` whenever they advance.

    Args:
        subject: The file or location, for the error message.
        timeout_s: How long the operation may go without progress.

    Attributes:
        last_error: A failure that is being retried. It is named if the operation then times out.
    """

    def __init__(self, subject: str, timeout_s: float) -> None:
        self._subject, self._timeout_s = subject, timeout_s
        self._idle_s = self._extra_s = 0.0
        self._is_abandoned = False
        self._threads: list[Thread] = []
        self.last_error: OSError | None = None

    def progress(self, extra_s: float = 0.0) -> None:
        """Restart the deadline. Raise TimeoutError if the caller has given up.

        Args:
            extra_s: Additional time for the next step, if its progress cannot be observed.
        """
        self.raise_if_abandoned()
        self._idle_s, self._extra_s = 0.0, extra_s

    def raise_if_abandoned(self) -> None:
        """End the calling task with TimeoutError if nobody waits for it any more."""
        if self._is_abandoned:
            raise TimeoutError(f"{self._subject}: The operation was abandoned.")

    def run(self, tasks: Sequence[Callable[[], T]]) -> list[T]:
        """Run tasks concurrently and return their results in order. Raise the first failure, or TimeoutError."""
        queue, results, errors = deque(enumerate(tasks)), dict[int, T](), list[BaseException]()
        ended = Event()

        def work() -> None:
            while not self._is_abandoned:
                try:
                    index, task = queue.popleft()
                except IndexError:
                    return
                try:
                    results[index] = task()
                except BaseException as error:  # raised again in the caller's thread
                    errors.append(error)
                if errors or len(results) == len(tasks):
                    ended.set()

        self._threads = [Thread(target=work, name="ps storage", daemon=True) for _ in tasks[:THREADS_MAX]]
        try:
            for thread in self._threads:
                thread.start()
            if tasks:
                self._wait(ended)
        finally:
            self._is_abandoned = True
        if errors:
            raise errors[0]
        return [results[index] for index in range(len(tasks))]

    def join(self) -> None:
        """Wait for the threads of an operation that has timed out. Raise TimeoutError if they stay blocked."""
        for thread in self._threads:
            thread.join(self._timeout_s)
            if thread.is_alive():
                raise TimeoutError(f"{self._subject}: The storage is still not responding")

    def _wait(self, ended: Event) -> None:
        poll_s = min(POLL_S, self._timeout_s)
        while not ended.wait(poll_s):
            self._idle_s += poll_s  # not read from a clock, so that time spent suspended does not count
            if self._idle_s > self._timeout_s + self._extra_s:
                detail = self.last_error or "check the mount or service, or raise --timeout-s"
                raise TimeoutError(f"{self._subject}: The storage made no progress for {self._idle_s:.0f} s ({detail})")
