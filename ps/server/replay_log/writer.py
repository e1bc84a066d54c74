"""Background writer for a server's recording.

At most QUEUE_BYTES are queued, although an empty queue accepts an entry of any size. A full queue blocks the server,
which slows training to the speed of the disk. If the server is blocked for WAIT_S or a write fails, the recording stops
with one warning and training continues.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from ps.compression.slice_codecs import Frame
from ps.errors import ConfigError
from ps.server.replay_log.format import (
    Entry,
    RecordingEnd,
    RecordingHeader,
    encode_entry,
    encode_prefix,
    recording_path,
)

log = logging.getLogger("ps")

QUEUE_BYTES = 256 << 20
BATCH_BYTES = 1 << 20  # wakes the writer thread; smaller amounts are written after FLUSH_S
FLUSH_S = 0.1
ENTRY_BYTES = 1 << 10  # estimated Python memory overhead per queued entry
WAIT_S = 10.0  # longest wait for queue space, and for the final flush


class _Block(NamedTuple):
    header: bytes
    buffers: list[memoryview]
    done: Sequence[Callable[[], None]]

    @property
    def nbytes(self) -> int:
        return ENTRY_BYTES + len(self.header) + sum(buffer.nbytes for buffer in self.buffers)


class Recorder:
    """The writer of one recording file. All methods and all `done` callbacks run on the server's thread."""

    def __init__(self, folder: Path, header: RecordingHeader) -> None:
        """Create the file and start the writer thread. Raises ConfigError if the file exists or cannot be created."""
        self.path = recording_path(folder, header.shard)
        self._written = 0
        try:
            self._file = self.path.open("xb")
            self._file.write(header.line())
            self._file.flush()
        except OSError as error:
            raise ConfigError(f"record: Cannot create {str(self.path)!r}: {error}") from None
        self._start_time: float | None = None
        self._queue: deque[_Block] = deque()  # the first one is being written
        self._queued_bytes = 0
        self._done: deque[Callable[[], None]] = deque()
        self._changed = threading.Condition()
        self._closing = self._aborted = False
        self._thread = threading.Thread(target=self._write_all, name=f"ps {self.path.name}", daemon=True)
        self._thread.start()

    def add(
        self, entry: Entry, now: float, frames: Sequence[Frame] = (), done: Sequence[Callable[[], None]] = ()
    ) -> None:
        """Queue an entry for writing. Its frames must not change until the `done` callbacks have been called."""
        self._call_done()
        if self._aborted or self._closing:
            self._done.extend(done)
            self._call_done()
            return
        if self._start_time is None:
            self._start_time = now
        block = _Block(*encode_entry(entry, now - self._start_time, frames), done)
        with self._changed:
            if not self._changed.wait_for(lambda: self._has_room(block.nbytes), WAIT_S):
                self._abort(f"the disk stalled for {WAIT_S:g} s with {self._queued_bytes >> 20} MiB queued")
            self._queue.append(block)
            self._queued_bytes += block.nbytes
            if self._queued_bytes >= BATCH_BYTES:
                self._changed.notify_all()

    def end(self, checksum: int, now: float) -> None:
        """Complete the recording with the checksum of the server's final values and state, and close it."""
        self.add(RecordingEnd(checksum), now)
        self.close()

    def close(self) -> None:
        """Flush the queue, waiting at most WAIT_S. Unless `end` was called, the recording remains incomplete."""
        with self._changed:
            self._closing = True
            self._changed.notify_all()
        self._thread.join(WAIT_S)
        with self._changed:
            if self._thread.is_alive():
                self._abort(f"the last {self._queued_bytes >> 20} MiB were not written within {WAIT_S:g} s")
        self._call_done()

    def _has_room(self, nbytes: int) -> bool:
        return self._aborted or not self._queue or self._queued_bytes + nbytes <= QUEUE_BYTES

    def _call_done(self) -> None:
        while self._done:
            self._done.popleft()()

    def _abort(self, reason: str) -> None:
        """Stop recording permanently, since a gap would be worse than a truncated file. The caller holds the lock."""
        if not self._aborted:
            self._aborted = True
            log.warning(
                "Recording %s stopped after %d records: %s. Training continues.", self.path, self._written, reason
            )

    # ---- writer thread ----

    def _write_all(self) -> None:
        """Write queued entries in batches until the recorder is closed and the queue is empty."""
        closing = False
        while not closing:
            with self._changed:
                self._changed.wait_for(lambda: self._closing or self._queued_bytes >= BATCH_BYTES, FLUSH_S)
                closing = self._closing
            while self._queue:
                self._write(self._queue[0])
            self._try_io(self._file.flush)
        try:
            self._file.close()
        except OSError as error:
            with self._changed:
                self._abort(error.strerror or str(error))

    def _write(self, block: _Block) -> None:
        """Write the block at the head of the queue and dequeue it."""
        buffers: list[bytes | memoryview] = [encode_prefix(block.header, block.buffers), block.header, *block.buffers]
        self._try_io(lambda: self._file.writelines(buffers))
        self._written += not self._aborted
        self._done.extend(block.done)
        with self._changed:
            self._queue.popleft()
            self._queued_bytes -= block.nbytes
            self._changed.notify_all()

    def _try_io(self, operation: Callable[[], object]) -> None:
        """Run a file operation unless recording has stopped. An I/O error stops the recording."""
        try:
            if not self._aborted:
                operation()
        except OSError as error:
            with self._changed:
                self._abort(error.strerror or str(error))
