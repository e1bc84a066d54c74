"""The file format of a recording: a header line followed by length-prefixed, checksummed entries.

    {"recording": 2, "shard": 0, "config": {...}, ...} CRC-32 in hex, newline
    entry, entry, ... (a complete recording ends with `RecordingEnd`)

An entry consists of:

- A prefix: header length, total buffer length, CRC-32 of header and buffers, CRC-32 of the prefix itself.
- A MessagePack header: kind, seconds since the first entry, fields, and for each frame its (codec, length, shared
  buffer length or -1).
- The raw frame buffers.

Fields are packed and validated like message fields (`ps.wire_fields`). Pickle is never used.
"""

from __future__ import annotations

import json
import math
import reprlib
import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

import msgpack
import numpy as np

from ps import wire_fields
from ps.compression.slice_codecs import Frame
from ps.config import RunConfig
from ps.config.onebit_migration import unrotated_config
from ps.errors import ConfigError, FrameError
from ps.messages import Number, RecordedSpecs
from ps.server.core.log_records import (
    ClockFinished,
    Commit,
    LrChanged,
    OptimizerAdopted,
    PushRefused,
    Record,
    SlicesAdded,
    SlicesInitialized,
    SlicesSent,
    WorkerJoined,
    WorkerLeft,
)
from ps.types import UInt8

VERSION = 2
UNROTATED_VERSION = 1  # the same layout, but `onebit` means `onebit:rotate=false`
PREFIX = struct.Struct("<IQI")
CRC = struct.Struct("<I")
PREFIX_BYTES = PREFIX.size + CRC.size
HEADER_LINE_MAX = 16 << 20  # bytes
ALIGNMENT = 16  # bytes; matches NumPy's own allocations


@dataclass(frozen=True, slots=True)
class ParametersRegistered:
    """An entry listing newly registered parameters. The next `SlicesAdded` record names this server's slices."""

    specs: RecordedSpecs


@dataclass(frozen=True, slots=True)
class RecordingEnd:
    """The last entry of a complete recording, with the CRC-32 of the server's final values and optimizer state."""

    checksum: Number


Entry: TypeAlias = Record | ParametersRegistered | RecordingEnd
KINDS: tuple[type[Any], ...] = (
    Commit, PushRefused, ClockFinished, WorkerJoined, WorkerLeft, OptimizerAdopted, SlicesAdded,
    SlicesInitialized, LrChanged, SlicesSent, ParametersRegistered, RecordingEnd,
)  # fmt: skip
KIND_OF = {kind: number for number, kind in enumerate(KINDS)}


@dataclass(frozen=True)
class RecordingHeader:
    """A recording's metadata. `job` is the job id in hex, which is the same in the files of all servers of a run."""

    shard: int
    job: str
    config: RunConfig
    version: int = VERSION

    def line(self) -> bytes:
        """Encode the header as the first line of the file."""
        config = json.loads(self.config.model_dump_json())
        text = json.dumps({"recording": self.version, "shard": self.shard, "job": self.job, "config": config})
        return f"{text} {zlib.crc32(text.encode()):08x}\n".encode()

    @classmethod
    def read(cls, path: Path, line: bytes) -> RecordingHeader:
        """Parse a recording's first line. Raises ConfigError if it is foreign, corrupt or of an unknown version."""
        text, _, crc = line.removesuffix(b"\n").rpartition(b" ")
        if not line.startswith(b'{"recording": '):
            raise ConfigError(f"{path}: This file is not a recording. Create one with `psctl run --record`.")
        if not line.endswith(b"\n") or crc != b"%08x" % zlib.crc32(text):
            raise ConfigError(f"{path}: The recording's header line is truncated or corrupt.")
        metadata = json.loads(text)
        if metadata["recording"] not in (UNROTATED_VERSION, VERSION):
            raise ConfigError(
                f"{path}: The recording has format version {metadata['recording']}, but this release reads versions "
                f"up to {VERSION}. Replay it with the release that created it."
            )
        try:
            config = RunConfig.check(metadata["config"], allow_divergent=True)
        except ConfigError as error:
            raise ConfigError(f"{path}: {error}") from None
        if metadata["recording"] == UNROTATED_VERSION:
            config = unrotated_config(config)
        return cls(metadata["shard"], metadata["job"], config, metadata["recording"])


def recording_path(folder: Path, shard: int) -> Path:
    """Return the path of a shard's recording within a recording directory."""
    return folder / f"server-{shard}.record"


def create_recording_dir(option: str, folder: Path) -> Path:
    """Create a new recording directory. Raises ConfigError, prefixed by `option`, if it exists or cannot be created."""
    try:
        folder.mkdir()
    except FileExistsError:
        raise ConfigError(f"{option}: {str(folder)!r} already exists. Choose a new directory.") from None
    except OSError as error:
        raise ConfigError(f"{option}: Cannot create directory {str(folder)!r}: {error.strerror}") from None
    return folder


def encode_entry(entry: Entry, seconds: float, frames: Sequence[Frame]) -> tuple[bytes, list[memoryview]]:
    """Encode an entry as its header and zero-copy byte views of its frames."""
    buffers: list[memoryview] = []
    sizes = []
    for frame in frames:
        shared = () if frame.shared is None else (frame.shared,)
        views = [array.reshape(-1).view(np.uint8).data for array in (frame.data, *shared)]
        buffers += views
        sizes.append((frame.codec, views[0].nbytes, views[1].nbytes if shared else -1))
    header: bytes = msgpack.packb([KIND_OF[type(entry)], seconds, wire_fields.pack_fields(entry), sizes])
    return header, buffers


def encode_prefix(header: bytes, buffers: Sequence[memoryview]) -> bytes:
    """Return the length and checksum prefix of an encoded entry."""
    crc = zlib.crc32(header)
    for buffer in buffers:
        crc = zlib.crc32(buffer, crc)
    prefix = PREFIX.pack(len(header), sum(buffer.nbytes for buffer in buffers), crc)
    return prefix + CRC.pack(zlib.crc32(prefix))


def decode_entry(header: bytes, body: UInt8) -> tuple[Entry, float, list[Frame]]:
    """Decode an entry into (entry, seconds, frames). Raises FrameError if the bytes are malformed."""
    try:
        kind, seconds, fields, sizes = msgpack.unpackb(header)
        cls = KINDS[kind]
        rows = [(int(codec), int(data), int(shared)) for codec, data, shared in sizes]
    except Exception as error:  # msgpack raises many exception types for malformed input
        raise FrameError(f"Cannot decode the entry header ({type(error).__name__}).") from None
    claimed = sum(data + max(shared, 0) for _, data, shared in rows)
    if type(seconds) is not float or not math.isfinite(seconds):
        raise FrameError(f"expected finite seconds, got {reprlib.repr(seconds)}")
    if (min_size := min((data for _, data, _ in rows), default=0)) < 0:
        raise FrameError(f"expected sizes of buffers >= 0, got {min_size}")
    if claimed != body.nbytes:
        raise FrameError(f"expected {claimed} bytes of buffers, got {body.nbytes}")
    frames, offset = [], 0
    for codec, data, shared in rows:
        split, end = offset + data, offset + data + max(shared, 0)
        frames.append(Frame(codec, _aligned(body, offset, split), _aligned(body, split, end) if shared >= 0 else None))
        offset = end
    return wire_fields.unpack_fields(cls, fields), seconds, frames


def _aligned(body: UInt8, first: int, last: int) -> UInt8:
    """Return `body[first:last]`, copied if necessary so that it is aligned for any dtype."""
    data = body[first:last]
    return data.copy() if first % ALIGNMENT else data
