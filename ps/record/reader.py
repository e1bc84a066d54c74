"""Reading recordings entry by entry, with checksums that distinguish a corrupt file from a truncated one."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np

from ps.compression.slice_codecs import Frame
from ps.config.onebit_migration import unbounded, unrotated_parameter
from ps.errors import ConfigError, FrameError
from ps.server.core.log_records import OptimizerAdopted
from ps.server.replay_log.format import (
    CRC,
    HEADER_LINE_MAX,
    PREFIX,
    PREFIX_BYTES,
    UNROTATED_VERSION,
    Entry,
    ParametersRegistered,
    RecordingHeader,
    decode_entry,
    recording_path,
)


class Recording:
    """One server's recording file."""

    def __init__(self, path: Path) -> None:
        """Read the file's header. Raises ConfigError if the file is unreadable or not a supported recording."""
        self.path = path
        try:
            self.nbytes = path.stat().st_size
            with path.open("rb") as file:
                line = file.readline(HEADER_LINE_MAX)
        except OSError as error:
            raise ConfigError(f"{path}: Cannot read the recording: {error.strerror}") from None
        self.header, self._entries_offset = RecordingHeader.read(path, line), len(line)

    def entries(self, progress: Callable[[int], object]) -> Iterator[tuple[Entry, float, list[Frame]]]:
        """Yield (entry, seconds, frames) until the file ends. A truncated last entry is ignored.

        Args:
            progress: Called after each entry with the number of bytes read so far.

        Raises:
            FrameError: An entry is corrupt.
        """
        number, offset = 0, self._entries_offset
        with self.path.open("rb") as file:
            file.seek(offset)
            while (prefix := file.read(PREFIX_BYTES)) and len(prefix) == PREFIX_BYTES:
                number += 1
                header_bytes, body_bytes, crc = PREFIX.unpack_from(prefix)
                if CRC.unpack_from(prefix, PREFIX.size)[0] != zlib.crc32(prefix[: PREFIX.size]):
                    raise self._corruption_error(number, offset, "checksum mismatch in its length prefix.")
                offset += PREFIX_BYTES + header_bytes + body_bytes
                if offset > self.nbytes:
                    return
                header, body = file.read(header_bytes), np.empty(body_bytes, np.uint8)
                file.readinto(body.data)
                if zlib.crc32(body.data, zlib.crc32(header)) != crc:
                    raise self._corruption_error(number, offset, "checksum mismatch in its contents.")
                try:
                    entry, seconds, frames = decode_entry(header, body)
                except FrameError as error:
                    raise self._corruption_error(number, offset, str(error)) from None
                if isinstance(entry, ParametersRegistered) and self.header.version == UNROTATED_VERSION:
                    entry = ParametersRegistered(tuple(map(unrotated_parameter, entry.specs)))
                if isinstance(entry, OptimizerAdopted) and self.header.version == UNROTATED_VERSION:
                    entry = OptimizerAdopted(unbounded(entry.optimizer))
                progress(offset)
                yield entry, seconds, frames

    def _corruption_error(self, number: int, offset: int, reason: str) -> FrameError:
        return FrameError(f"{self.path}: Entry {number}, before byte {offset}, is corrupt: {reason}")


def open_recordings(folder: Path) -> list[Recording]:
    """Open a run's recordings in shard order. Raises ConfigError if a file is missing or from another run or shard."""
    if folder.is_file():
        raise ConfigError(f"{folder}: This is a file. Pass the recording directory instead: {folder.parent}")
    if not folder.is_dir():
        raise ConfigError(f"{folder}: No such recording directory. Create one with `psctl run --record`.")
    first = Recording(recording_path(folder, 0))
    opened = [first, *(Recording(recording_path(folder, shard)) for shard in range(1, first.header.config.servers))]
    for shard, recording in enumerate(opened):
        if (recording.header.shard, recording.header.job) != (shard, first.header.job):
            raise ConfigError(f"{recording.path}: This file was not recorded by server {shard} of this run.")
    return opened
