"""Write a process's checkpoint files in the background while training continues."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from ps.checkpoint.process_files import CheckpointFile
from ps.checkpoint.store import TIMEOUT_S, CheckpointStore
from ps.messages import TEXT_MAX, CheckpointFileWritten

WriteFile = Callable[[CheckpointStore, str], CheckpointFile]  # writes one file, given the store and the file name


class CheckpointWriter:
    """A queue that writes checkpoint files one at a time on a background thread.

    In synchronous mode, which the simulator uses, `write` finishes the file before it returns. A write fails
    once the storage has made no progress for `timeout_s`.
    """

    def __init__(self, url: str, synchronous: bool = False, timeout_s: float = TIMEOUT_S) -> None:
        self._url, self._timeout_s = url, timeout_s
        self._store: CheckpointStore | None = None
        self._executor = None if synchronous else ThreadPoolExecutor(1, "ps checkpoint")
        self._pending: list[Future[CheckpointFileWritten]] = []

    @property
    def is_synchronous(self) -> bool:
        """Whether files are written on the calling thread instead of in the background."""
        return self._executor is None

    def write(self, cut: int, name: str, write_file: WriteFile) -> None:
        """Schedule `write_file` to write the file `name` for the controller's checkpoint attempt `cut`."""
        if self._executor is not None:
            self._pending.append(self._executor.submit(self._run_write, cut, name, write_file))
            return
        done: Future[CheckpointFileWritten] = Future()
        done.set_result(self._run_write(cut, name, write_file))
        self._pending.append(done)

    def take_finished(self) -> list[CheckpointFileWritten]:
        """Return the results of the writes that finished since the last call, for reporting to the controller."""
        done = [future for future in self._pending if future.done()]
        if done:
            self._pending = [future for future in self._pending if future not in done]
        return [future.result() for future in done]

    @property
    def is_idle(self) -> bool:
        """Whether all writes have finished and their results have been collected."""
        return not self._pending

    def close(self) -> None:
        """Finish the current file, cancel the queued ones and stop the thread."""
        if self._executor is not None:
            self._executor.shutdown(cancel_futures=True)

    def _run_write(self, cut: int, name: str, write_file: WriteFile) -> CheckpointFileWritten:
        try:
            if self._store is None:
                self._store = CheckpointStore(self._url, timeout_s=self._timeout_s)
            file = write_file(self._store, name)
        except Exception as error:  # a storage failure must not stop training; the controller reports it
            return CheckpointFileWritten(cut, name, 0, 0, f"{type(error).__name__}: {error}"[: TEXT_MAX // 4])
        return CheckpointFileWritten(cut, name, file.nbytes, file.crc32)
