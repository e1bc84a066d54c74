"""What a checkpoint is: the file that says so, written last. Without it the others beside it are none."""

from __future__ import annotations

import json
import zlib
from datetime import UTC, datetime
from typing import Any

from pydantic import BaseModel, Field, ValidationError

from ps.checkpoint.process_files import Part
from ps.errors import ConfigError
from ps.keyspace import Parameter, Piece
from ps.plugins import describe
from ps.version import __version__

VERSION = 2  # of the format, since there are tables; what older releases may pass over is added without a new one
SUM = b',"crc32":'  # of all that stands before it, so that a wrong byte in a number is found, too


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


def values_name(slice_id: int) -> str:
    """The tensor with the values of a slice, in its master dtype."""
    return f"{slice_id}/values"


def keys_name(slice_id: int) -> str:
    """The tensor with the keys of a bucket of a table, see `ps.tables.keys`; its values are a row for each."""
    return f"{slice_id}/keys"


class SlicePlace(BaseModel, frozen=True):
    """A slice: in which file its arrays are, and of which elements of which parameters it is made."""

    part: str
    pieces: tuple[Piece, ...]


class Manifest(BaseModel, frozen=True, ser_json_inf_nan="strings"):
    """One checkpoint, in full."""

    version: int = 1  # the first that knows all that is in it
    number: int  # from 1
    written: str = Field(default_factory=_now)  # UTC, ISO 8601
    writer: str = f"ps {__version__}"
    clock: int  # of the cut
    clocks: dict[int, int]  # rank -> finished clocks
    config: dict[str, Any]  # the RunConfig
    optimizer: str = ""  # what the script asked for; empty: nothing
    parameters: tuple[tuple[Parameter, ...], ...]  # batch by batch, as registered
    slices: tuple[SlicePlace, ...]  # by slice id; piece.parameter counts over all batches
    parts: tuple[Part, ...]  # all files but this one
    workers: dict[int, str] = {}  # rank -> the part with its state
    job: dict[str, Any] = {}  # what the controller wants to find again

    @property
    def nbytes(self) -> int:
        """Of all parts."""
        return sum(part.nbytes for part in self.parts)

    def text(self) -> bytes:
        """The file: JSON on one line, ended by its checksum."""
        body = self.model_dump_json().encode()[:-1]
        return body + SUM + b"%d}\n" % zlib.crc32(body)


def parsed(raw: bytes, where: str) -> Manifest:
    """The manifest of this text. where: how errors call the file. Raises: ConfigError."""
    expected = f"{where}: expected the manifest of a checkpoint"
    try:
        found = json.loads(raw)
    except ValueError:
        raise ConfigError(f"{expected}, got {len(raw)} bytes that are no whole JSON; take another checkpoint") from None
    writer = found.get("writer") if isinstance(found, dict) else None
    if not str(writer).startswith("ps "):
        raise ConfigError(f"{expected} of ps, got another program's file; name the folder that --checkpoint-dir had")
    version = found.get("version")
    if isinstance(version, int) and version > VERSION:
        raise ConfigError(
            f"{expected} in format {VERSION}, got format {version} of {writer}; use that release or a newer"
        )
    body, _, checksum = raw.rpartition(SUM)
    if checksum.rstrip(b"}\n") != b"%d" % zlib.crc32(body):
        raise ConfigError(f"{expected} as it was written, got a wrong checksum; take another checkpoint")
    try:
        return Manifest.model_validate(found)
    except ValidationError as error:
        raise ConfigError(f"{expected}, got one that is not valid: {describe(error)}") from None
