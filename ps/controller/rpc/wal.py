"""What a controller was told, written down as it comes: one that is started again reads it, and is where it was.

A MessagePack stream: first what the run is, then an entry for each event. It is handed to the operating system before
anything leaves that rests on it, so it outlives the process; a power cut only as far as the disk had it.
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
from ps.errors import ConfigError

FORMAT = "ps controller 1"
ENTRY_BYTES_MAX = 80 << 20  # a message, and what stands around it

Entry = list[Any]  # seconds, what happened, more of it


class EventLog:
    """One run's file. A run that is over leaves none.

    given: the options as they were asked for, which must be the same when the run goes on. config: as they became then.
    Raises: ConfigError naming the file when it is of another run, or cannot be written.
    """

    def __init__(self, path: Path, given: RunConfig) -> None:
        self.path, self._given = path, given
        self.config, self.job, self.address = given, b"", ""  # of the run that goes on
        self.entries: list[Entry] = []  # that were there
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file = path.open("ab", buffering=0)
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self._file.close()
            raise ConfigError(f"state: expected a file that no other controller has, got {str(path)!r}") from None
        except OSError as error:
            raise ConfigError(f"state: expected a file that can be written, got {str(path)!r}: {error}") from None
        try:
            if not self.is_new:
                self._read()
        except BaseException:
            self.close()
            raise

    @property
    def port(self) -> int:
        """At which the others look for the controller."""
        return int(self.address.rpartition(":")[2])

    @property
    def is_new(self) -> bool:
        """No run goes on."""
        return self._file.tell() == 0

    def begin(self, config: RunConfig, job: bytes, address: str) -> None:
        """A new run. address: where the controller listens, and will again."""
        head = [FORMAT, job, address, self._given.model_dump_json(), config.model_dump_json()]
        self._file.write(msgpack.packb(head))

    def write(self, seconds: float, what: str, *more: Any) -> None:
        """One event. Raises: OSError when the disk is full."""
        entry = msgpack.packb([seconds, what, *more])
        begin = self._file.tell()
        if self._file.write(entry) != len(entry):  # the disk took a part of it
            self._file.truncate(begin)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def remove(self) -> None:
        """The run is over. The second call does nothing."""
        self._file.close()
        self.path.unlink(missing_ok=True)

    def close(self) -> None:
        """The run goes on when its controller is started again."""
        self._file.close()

    def _read(self) -> None:
        rows = _rows(self.path)
        head = next(rows, None)
        if not isinstance(head, list) or len(head) != 5 or head[0] != FORMAT:
            raise ConfigError(
                f"state: expected the file of a controller of this release, got {str(self.path)!r}, which is something "
                f"else; name another file, or remove it to begin anew"
            )
        _, self.job, self.address, before, config = head
        then, now = RunConfig.model_validate_json(before).model_dump(), self._given.model_dump()
        for name, value in now.items():
            if value != then[name]:
                raise ConfigError(
                    f"{name}: expected {then[name]} as in {self.path}, whose run goes on, got {value}; give the same "
                    f"options, or remove the file to begin anew"
                )
        self.config = RunConfig.model_validate_json(config)
        self.entries = list(rows)


def _rows(path: Path) -> Iterator[Any]:
    """As far as it is whole. What stands behind was just being written, and nobody has heard of it: it goes away."""
    whole = 0
    with path.open("rb") as file:
        reader = msgpack.Unpacker(file, max_buffer_size=ENTRY_BYTES_MAX)
        while True:
            try:
                row = reader.unpack()
            except (msgpack.OutOfData, ValueError, msgpack.UnpackException):
                break
            whole = reader.tell()
            yield row
    if 0 < whole < path.stat().st_size:
        with path.open("r+b") as file:
            file.truncate(whole)
