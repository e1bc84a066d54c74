"""Writes the parts of one process to checkpoints, beside its work."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from ps.checkpoint.process_files import Part
from ps.checkpoint.store import Store
from ps.messages import TEXT_MAX, Written

Write = Callable[[Store, str], Part]  # to a store, under a name


class Writer:
    """One part after the other. at_once: each before `write` returns, as virtual time has it."""

    def __init__(self, url: str, at_once: bool = False) -> None:
        self._url = url
        self._store: Store | None = None
        self._executor = None if at_once else ThreadPoolExecutor(1, "ps checkpoint")
        self._begun: list[Future[Written]] = []

    @property
    def is_at_once(self) -> bool:
        """See the class."""
        return self._executor is None

    def write(self, cut: int, name: str, do: Write) -> None:
        """Lets `do` write this part, for one try of the controller's."""
        if self._executor is not None:
            self._begun.append(self._executor.submit(self._written, cut, name, do))
            return
        done: Future[Written] = Future()
        done.set_result(self._written(cut, name, do))
        self._begun.append(done)

    def take_done(self) -> list[Written]:
        """What the controller is to hear of since the last call."""
        done = [one for one in self._begun if one.done()]
        if done:
            self._begun = [one for one in self._begun if one not in done]
        return [one.result() for one in done]

    @property
    def is_idle(self) -> bool:
        """Nothing is being written, and all that was is told."""
        return not self._begun

    def close(self) -> None:
        """Ends its thread, with the part that it is at; others are not begun."""
        if self._executor is not None:
            self._executor.shutdown(cancel_futures=True)

    def _written(self, cut: int, name: str, do: Write) -> Written:
        try:
            if self._store is None:
                self._store = Store(self._url)
            part = do(self._store, name)
        except Exception as error:  # a full disk, a store that refuses: training goes on, the controller says it
            return Written(cut, name, 0, 0, f"{type(error).__name__}: {error}"[: TEXT_MAX // 4])
        return Written(cut, name, part.nbytes, part.crc32)
