"""The controller's write-ahead log (`--state`), from which a restarted controller rebuilds its state.

The file is a MessagePack stream: a header that describes the job, then one entry per event. Each entry is written
before any message that depends on it is sent. Writes are not synced, so the log survives a process crash but may lose
its tail in a power failure.
"""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack

from ps.config import RunConfig
from ps.control.handshake import numerics_id
from ps.errors import ConfigError

FORMAT = "ps controller 1"
ENTRY_BYTES_MAX = 80 << 20  # the largest message plus its framing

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
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file = path.open("ab", buffering=0)
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self._file.close()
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
        header = [FORMAT, job, address, self._requested.model_dump_json(), config.model_dump_json()]
        self._file.write(msgpack.packb([*header, self.numerics_id]))

    def write(self, seconds: float, name: str, *args: Any) -> None:
        """Append one event. Raises OSError if the disk is full."""
        entry = msgpack.packb([seconds, name, *args])
        offset = self._file.tell()
        if self._file.write(entry) != len(entry):  # remove a partial entry
            self._file.truncate(offset)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def remove(self) -> None:
        """Close and delete the log after the job has ended. Repeated calls do nothing."""
        self._file.close()
        self.path.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the log but keep the file, so that a restarted controller can recover the job."""
        self._file.close()

    def _read(self) -> None:
        records = _read_records(self.path)
        header = next(records, None)
        if not isinstance(header, list) or len(header) not in (5, 6) or header[0] != FORMAT:
            raise ConfigError(
                f"state: {str(self.path)!r} is not a controller state file that this release can read. Use another "
                "file, or delete it to start a new job."
            )
        _, self.job, self.address, requested_json, config = header[:5]
        self.numerics_id = header[5] if len(header) > 5 else "1"
        saved, current = RunConfig.model_validate_json(requested_json).model_dump(), self._requested.model_dump()
        for name, value in current.items():
            if value != saved[name]:
                raise ConfigError(
                    f"{name}: expected {saved[name]} as in {self.path}, got {value}. Pass the same options to recover "
                    "that job, or delete the file to start a new one."
                )
        self.config = RunConfig.model_validate_json(config)
        self.entries = list(records)


def _read_records(path: Path) -> Iterator[Any]:
    """Yield all complete records, then truncate any partial one. No message can have depended on a partial record."""
    valid_bytes = 0
    with path.open("rb") as file:
        reader = msgpack.Unpacker(file, max_buffer_size=ENTRY_BYTES_MAX)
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
