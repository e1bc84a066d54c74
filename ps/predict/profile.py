"""The profile file: the measured costs of a script's training step, used for timing-only simulation."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Annotated, Literal

import numpy as np
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from ps.config import RunConfig
from ps.errors import ConfigError
from ps.keyspace import Keyspace, Parameter
from ps.plugins import format_validation_error
from ps.sim.network import Network
from ps.sim.scale import Profile
from ps.stragglers import slowdowns

VERSION = 3
NonNegative = Annotated[float, Field(ge=0, allow_inf_nan=False)]
Share = Annotated[float, Field(gt=0, allow_inf_nan=False)]


class ProfileSection(BaseModel):
    """Base class for the objects in a profile file. Unknown keys are rejected."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)


class ProfiledParameter(ProfileSection):
    """The name, shape and dtype of a parameter."""

    name: str
    shape: list[Annotated[int, Field(ge=0)]]
    dtype: str = "float32"


class Cost(ProfileSection):
    """A cost in seconds or seconds per byte: its median, 5th percentile (`low`) and 95th percentile (`high`)."""

    median: NonNegative
    low: NonNegative
    high: NonNegative

    @classmethod
    def of(cls, values: Sequence[float]) -> Cost:
        """Summarize one or more measurements. Negative values, which subtraction can produce, count as zero."""
        low, median, high = np.percentile(np.maximum(values, 0.0), (5, 50, 95)).tolist()
        return cls(median=median, low=low, high=high)


ZERO_COST = Cost(median=0.0, low=0.0, high=0.0)


class Costs(ProfileSection):
    """Per-byte and per-message processing costs. `ps.sim.network.Network` documents each field."""

    encode_s_per_byte: Cost = ZERO_COST
    decode_s_per_byte: Cost = ZERO_COST
    apply_s_per_byte: Cost = ZERO_COST
    worker_message_s: Cost = ZERO_COST
    server_message_s: Cost = ZERO_COST

    def on(self, network: Network) -> Network:
        """Return a copy of `network` that uses the median of each cost."""
        return replace(
            network,
            encode_s_per_byte=self.encode_s_per_byte.median,
            decode_s_per_byte=self.decode_s_per_byte.median,
            apply_s_per_byte=self.apply_s_per_byte.median,
            worker_message_s=self.worker_message_s.median,
            server_message_s=self.server_message_s.median,
        )


class ValidationRun(ProfileSection):
    """The measured and predicted step time of a two-worker validation run that was not used to fit the costs."""

    measured_s: NonNegative
    predicted_s: NonNegative

    @property
    def error(self) -> float:
        """The prediction error relative to the measured step time."""
        return abs(self.predicted_s / self.measured_s - 1) if self.measured_s else 0.0


class CompressionOptions(ProfileSection):
    """The compression options under which a profile was measured."""

    compression: str = "none"
    push_compression: str | None = None
    pull_compression: str | None = None

    @classmethod
    def of(cls, config: RunConfig) -> CompressionOptions:
        """Extract the compression options from a run configuration."""
        compression = config.compression or config.codecs().push
        return cls(
            compression=compression, push_compression=config.push_compression, pull_compression=config.pull_compression
        )

    def __str__(self) -> str:
        overrides = ((self.push_compression, "push"), (self.pull_compression, "pull"))
        return ", ".join(
            [self.compression, *(f"{direction} {spec}" for spec, direction in overrides if spec is not None)]
        )


class Measured(ProfileSection):
    """The performance profile of a training script, as written by `psctl profile`.

    Attributes:
        compute_s: The compute time of every measured step, sorted. Simulations sample from it, so slow steps keep their
            measured frequency.
        push_share: Bytes pushed per step, as a fraction of the model size.
        pull_share: Bytes pulled per step, as a fraction of the model size.
        optimizer: The server optimizer that the script registers, or "".
        steps_itself: Whether the script runs its own optimizer under `local`, instead of only pushing gradients.
        check: The validation run, or None if it was skipped.
    """

    version: Literal[3] = 3
    script: str
    codec: CompressionOptions
    parameters: Annotated[list[ProfiledParameter], Field(min_length=1)]
    compute_s: Annotated[list[NonNegative], Field(min_length=1)]
    push_share: Share
    pull_share: Share
    optimizer: str = ""
    steps_itself: bool = True
    costs: Costs
    check: ValidationRun | None = None

    @property
    def mean_compute_s(self) -> float:
        """The mean compute time per step, in seconds."""
        return fmean(self.compute_s)

    @property
    def nbytes(self) -> int:
        """The total size of the parameters in bytes."""
        return sum(slice_.nbytes for slice_ in self.keyspace.slices)

    @property
    def keyspace(self) -> Keyspace:
        """A keyspace that partitions the profiled parameters into slices."""
        keyspace = Keyspace()
        keyspace.extend([Parameter(param.name, tuple(param.shape), param.dtype) for param in self.parameters])
        return keyspace

    def completed(self, config: RunConfig) -> RunConfig:
        """Return `config` with the script's server optimizer, unless workers run the optimizer locally.

        Raises:
            ConfigError: The optimizer conflicts with `config`.
        """
        if not self.optimizer or config.model().cadence.carries == "delta":
            return config
        return config.with_optimizer(self.optimizer)

    def steps(self, config: RunConfig) -> Profile:
        """Return the simulator workload for `config`, including its stragglers.

        Compute times are `config.compute_s` if set, and are otherwise sampled from the measured steps.
        """
        return Profile(
            {param.name: tuple(param.shape) for param in self.parameters},
            self._compute(config),
            self.push_share,
            self.pull_share,
            {param.name: param.dtype for param in self.parameters},
        )

    def _compute(self, config: RunConfig) -> Callable[[int, Random], float]:
        slow, clocks = slowdowns(config.stragglers, config.seed or 0), [0] * config.workers

        def compute(rank: int, random: Random) -> float:
            base_s = random.choice(self.compute_s) if config.compute_s is None else config.compute_s
            clocks[rank] += 1
            return base_s * slow.of(rank, config.workers, clocks[rank] - 1)

        return compute


def write_profile(profile: Measured, path: Path) -> None:
    """Write a profile as JSON. Raise ConfigError if the file cannot be written."""
    try:
        path.write_text(json.dumps(profile.model_dump(), indent=1) + "\n")
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror or error}") from None


def read_profile(path: Path) -> Measured:
    """Read and validate a profile. Raise ConfigError, naming the file and any invalid field, on failure."""
    try:
        data = json.loads(path.read_bytes())
        if not isinstance(data, dict):
            raise ConfigError(f"{path}: The file is not a JSON object. Create a profile with psctl profile.")
        if data.get("version") != VERSION:
            raise ConfigError(
                f"{path}: version: expected {VERSION}, got {data.get('version')!r}. Regenerate it with psctl profile."
            )
        profile = Measured.model_validate(data)
    except ValidationError as error:
        raise ConfigError(f"{path}: {format_validation_error(error)}") from None
    except OSError as error:
        raise ConfigError(f"{path}: Cannot read the profile: {error.strerror or error}") from None
    except (json.JSONDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: The profile is not valid JSON: {error}") from None
    try:
        profile.keyspace  # noqa: B018  validates the parameters
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    return profile
