"""The controller's write-ahead log (`--state`), from which a restarted controller rebuilds its state.

The file is a MessagePack stream: a header that describes the job, then one entry per event. Each entry is written
before any message that depends on it is sent. Writes are not synced, so the log survives a process crash but may lose
its tail in a power failure. Compaction replaces the file with one whose header ends with a snapshot of the state.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, BinaryIO

import msgpack

from ps.config import RunConfig
from ps.control.handshake import numerics_id
from ps.errors import ConfigError

FORMAT, COMPACTED_FORMAT = "ps controller 1", "ps controller 2"
HEADER_FIELDS = {FORMAT: (5, 6), COMPACTED_FORMAT: (7,)}
ENTRY_BYTES_MAX = 80 << 20  # the largest message plus its framing
COMPACT_BYTES = 256 << 10  # the log is compacted once its entries exceed both this and the snapshot

Entry = list[Any]  # [time in seconds, event name, *arguments]


class WriteAheadLog:
    """One job's write-ahead log file, which is locked while open and deleted when the job ends.

    Args:
        requested: The options that the user passed, which must be the same after a restart. The `config` attribute
            holds the options as they were resolved at the first start.

    Raises:
        ConfigError: The file is locked, is not writable, or belongs to a different job.
    """

    def __init__(self, path: Path, requested: RunConfig) -> None:
        self.path, self._requested = path, requested
        self.config, self.job, self.address = requested, b"", ""  # replaced by the header of an existing log
        self.numerics_id = numerics_id()  # of the job's peers, which may outlive an upgrade of the controller
        self.entries: list[Entry] = []  # events read from an existing log
        self.snapshot: tuple[float, bytes] | None = None  # the time and state that precede those events, if any
        self._description: list[Any] = []  # the header's fields that describe the job
        self._compacted_bytes = 0  # the file's size after the last attempt to compact it
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file = _open_locked(path)
        except BlockingIOError:
            raise ConfigError(
                f"state: {str(path)!r} is in use by another controller. Stop it or use another file."
            ) from None
        except OSError as error:
            raise ConfigError(f"state: Cannot write {str(path)!r}: {error}") from None
        try:
            if not self.is_new:
                self._read()
        except BaseException:
            self.close()
            raise

    @property
    def port(self) -> int:
        """The port on which the job's peers expect the controller."""
        return int(self.address.rpartition(":")[2])

    @property
    def is_new(self) -> bool:
        """Whether the log is empty, so that there is no job to recover."""
        return self._file.tell() == 0

    def write_header(self, config: RunConfig, job: bytes, address: str) -> None:
        """Write the header of a new job. A restarted controller listens at the same `address`."""
        options = self._requested.model_dump_json(), config.model_dump_json()
        self._description = [job, address, *options, self.numerics_id]
        self._file.write(msgpack.packb([FORMAT, *self._description]))

    def write(self, seconds: float, name: str, *args: Any) -> None:
        """Append one event. Raises OSError if the disk is full."""
        _append(self._file, [seconds, name, *args])

    @property
    def needs_compaction(self) -> bool:
        """Whether the entries have outgrown the snapshot, so that compaction costs constant time per logged byte."""
        return self._file.tell() - self._compacted_bytes > max(COMPACT_BYTES, self._compacted_bytes)

    def compact(self, seconds: float, save: Callable[[], bytes]) -> None:
        """Atomically replace all entries with the snapshot that `save` returns. After an error, the log is intact."""
        self._compacted_bytes = self._file.tell()  # after a failure, the next attempt waits until the size has doubled
        header = [COMPACTED_FORMAT, *self._description, [seconds, save()]]
        with ExitStack() as on_failure:
            on_failure.callback(self._temporary.unlink, missing_ok=True)
            self._temporary.unlink(missing_ok=True)
            file = on_failure.enter_context(_open_locked(self._temporary))
            shutil.copymode(self.path, self._temporary)
            _append(file, header)
            os.replace(self._temporary, self.path.resolve())
            on_failure.pop_all()
        self._file.close()
        self._file, self._compacted_bytes = file, file.tell()

    @property
    def _temporary(self) -> Path:
        target = self.path.resolve()
        return target.with_name(f".{target.name}.part")

    def remove(self) -> None:
        """Close and delete the log after the job has ended. Repeated calls do nothing."""
        self._file.close()
        with suppress(OSError):
            self._temporary.unlink()  # left by a crash during compaction
        self.path.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the log but keep the file, so that a restarted controller can recover the job."""
        self._file.close()

    def _read(self) -> None:
        records = _read_records(self.path)
        header = next(records, None)
        if not isinstance(header, list) or not header or len(header) not in HEADER_FIELDS.get(str(header[0]), ()):
            raise ConfigError(
                f"state: {str(self.path)!r} is not a controller state file that this release can read. Use another "
                "file, or delete it to start a new job."
            )
        _, self.job, self.address, requested_json, config = header[:5]
        self.numerics_id = header[5] if len(header) > 5 else "1"
        self._description = [*header[1:5], self.numerics_id]
        if header[0] == COMPACTED_FORMAT:
            seconds, state = header[6]
            self.snapshot, self._compacted_bytes = (seconds, state), len(state)
        saved, current = RunConfig.model_validate_json(requested_json).model_dump(), self._requested.model_dump()
        for name, value in current.items():
            if value != saved[name]:
                raise ConfigError(
                    f"{name}: expected {saved[name]} as in {self.path}, got {value}. Pass the same options to recover "
                    "that job, or delete the file to start a new one."
                )
        self.config = RunConfig.model_validate_json(config)
        self.entries = list(records)


def _open_locked(path: Path) -> BinaryIO:
    """Open a file for appending. Raises BlockingIOError if another controller has it open."""
    with ExitStack() as on_failure:
        file = on_failure.enter_context(path.open("ab", buffering=0))
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if not os.path.samestat(os.fstat(file.fileno()), path.stat()):  # its owner has just compacted it
            raise BlockingIOError
        on_failure.pop_all()
    return file


def _append(file: BinaryIO, record: list[Any]) -> None:
    packed, offset = msgpack.packb(record), file.tell()
    if file.write(packed) != len(packed):  # remove a partial record
        file.truncate(offset)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _read_records(path: Path) -> Iterator[Any]:
    """Yield all complete records, then truncate any partial one. No message can have depended on a partial record."""
    valid_bytes = 0
    with path.open("rb") as file:
        reader = msgpack.Unpacker(file, max_buffer_size=max(ENTRY_BYTES_MAX, path.stat().st_size))
        while True:
            try:
                record = reader.unpack()
            except (msgpack.OutOfData, ValueError, msgpack.UnpackException):
                break
            valid_bytes = reader.tell()
            yield record
    if 0 < valid_bytes < path.stat().st_size:
        with path.open("r+b") as file:
            file.truncate(valid_bytes)
