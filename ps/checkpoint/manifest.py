"""The checkpoint manifest. It is written last, so a checkpoint is complete only if its manifest exists."""

from __future__ import annotations

import json
import zlib
from datetime import UTC, datetime
from typing import Any

from pydantic import BaseModel, Field, ValidationError

from ps.checkpoint.process_files import CheckpointFile
from ps.consistency import consistency
from ps.consistency.change_on_resume import is_lockstep
from ps.errors import ConfigError
from ps.keyspace import Parameter, Piece
from ps.plugins import format_validation_error
from ps.version import __version__

VERSION = 2  # format 2 has tables; fields that older releases can ignore need no new version
# precedes the checksum of all earlier bytes, which catches corruption that is still valid JSON
CHECKSUM_PREFIX = b',"crc32":'


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


def values_name(slice_id: int) -> str:
    """Return the name of the checkpoint tensor that holds a slice's weights in their master dtype."""
    return f"{slice_id}/values"


def keys_name(slice_id: int) -> str:
    """Return the name of the checkpoint tensor that holds a table bucket's keys, one per stored row."""
    return f"{slice_id}/keys"


class SliceLocation(BaseModel, frozen=True):
    """The location of a saved slice: its checkpoint file (`part`) and the parameter ranges it holds (`pieces`)."""

    part: str
    pieces: tuple[Piece, ...]


class Health(BaseModel, frozen=True):
    """What a checkpoint tells about divergence. See `CheckpointSeries.last_healthy`."""

    finite: bool = True  # no trained value or server-side optimizer state is NaN or Inf
    accepted_clocks: dict[int, int] = {}  # rank -> finished clocks just after its last accepted step


class Manifest(BaseModel, frozen=True, ser_json_inf_nan="strings"):
    """The description of a complete checkpoint. The field names are the keys of `manifest.json`."""

    version: int = 1  # the oldest format that can represent this checkpoint
    number: int  # starts at 1
    written: str = Field(default_factory=_now)  # UTC, ISO 8601
    writer: str = f"ps {__version__}"
    clock: int  # the clock at which the checkpoint was taken
    clocks: dict[int, int]  # rank -> finished clocks
    config: dict[str, Any]  # the RunConfig
    optimizer: str = ""  # the spec string requested by the script, if any
    parameters: tuple[tuple[Parameter, ...], ...]  # one tuple per registration
    slices: tuple[SliceLocation, ...]  # by slice id; piece.parameter is an index across all registrations
    parts: tuple[CheckpointFile, ...]  # all checkpoint files except the manifest
    workers: dict[int, str] = {}  # rank -> name of the worker's state file
    job: dict[str, Any] = {}  # controller state to restore on resume
    health: Health = Health()

    @property
    def nbytes(self) -> int:
        """The total size of the checkpoint's files, excluding the manifest."""
        return sum(file.nbytes for file in self.parts)

    @property
    def ended_round_early(self) -> bool:
        """Whether the workers ended their rounds early, so that the clocks may lie between two exchanges."""
        return bool(self.job.get("ending", {}).get("is_mid_round"))

    @property
    def has_unsent_steps(self) -> bool:
        """Whether the job stopped in mid-round, so that the workers' files hold the local steps of that round."""
        return bool(self.job.get("cuts_round"))

    @property
    def optimizer_spec(self) -> str:
        """The server optimizer of the saved run."""
        model = consistency(self.config.get("consistency", "bsp"))
        return self.optimizer or self.config.get("optimizer") or model.OPTIMIZER

    def for_workers(self, workers: int) -> Manifest:
        """Return the manifest with the clocks at which a job of this size resumes.

        Workers that share rounds may have ended at different clocks. If their data must be split anew, they all
        continue at the highest one.
        """
        has_streams = any("shares" in data for data in self.job.get("data", {}).values())
        if not (self.ended_round_early and has_streams) or self.clocks.keys() == set(range(workers)):
            return self
        if not is_lockstep(consistency(self.config["consistency"])):
            return self
        clock = max(self.clocks.values())
        return self.model_copy(update={"clock": clock, "clocks": dict.fromkeys(self.clocks, clock)})

    def serialize(self) -> bytes:
        """Serialize the manifest as one line of JSON that ends with its own checksum."""
        body = self.model_dump_json().encode()[:-1]
        return body + CHECKSUM_PREFIX + b"%d}\n" % zlib.crc32(body)


def parse_manifest(raw: bytes, path: str) -> Manifest:
    """Parse and verify a manifest. Raise ConfigError naming `path` if it is corrupt, unrelated or too new."""
    try:
        fields = json.loads(raw)
    except ValueError:
        raise ConfigError(
            f"{path}: The manifest is not valid JSON ({len(raw)} bytes). Use another checkpoint."
        ) from None
    writer = fields.get("writer") if isinstance(fields, dict) else None
    if not str(writer).startswith("ps "):
        raise ConfigError(f"{path}: The manifest was not written by ps. Use the run's --checkpoint-dir.")
    version = fields.get("version")
    if isinstance(version, int) and version > VERSION:
        raise ConfigError(
            f"{path}: The manifest has format {version}, but this release reads formats up to {VERSION}. "
            f"Upgrade to {writer} or newer."
        )
    body, _, checksum = raw.rpartition(CHECKSUM_PREFIX)
    if checksum.rstrip(b"}\n") != b"%d" % zlib.crc32(body):
        raise ConfigError(f"{path}: The manifest has a wrong checksum. Use another checkpoint.")
    try:
        return Manifest.model_validate(fields)
    except ValidationError as error:
        raise ConfigError(f"{path}: The manifest is not valid: {format_validation_error(error)}") from None
