"""Building blocks of messages: field types, push statuses and parameter specs."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from enum import IntEnum
from functools import lru_cache
from typing import Annotated, Any, Self, TypeAlias

import numpy as np

from ps.keyspace import NAME_BYTES_MAX, Options, Parameter
from ps.types import Clock, Int64, WorkerId
from ps.wire_fields import (
    ARRAY,
    CODECS_K,
    COUNT,
    COUNTS_E,
    FLAG,
    IDS_E,
    RANK,
    REAL,
    list_of,
    optional,
    table,
    text,
    tuple_of,
)

TEXT_MAX = 16 << 10
RankField: TypeAlias = Annotated[WorkerId, RANK]
Number: TypeAlias = Annotated[int, COUNT]
ClockField: TypeAlias = Annotated[Clock, COUNT]
Ids: TypeAlias = Annotated[list[int], IDS_E]
Counts: TypeAlias = Annotated[list[int], COUNTS_E]
Array64: TypeAlias = Annotated[Int64, ARRAY]  # like Counts, but a NumPy array, for long lists
Text: TypeAlias = Annotated[str, text(TEXT_MAX)]
Flag: TypeAlias = Annotated[bool, FLAG]
Real: TypeAlias = Annotated[float, REAL]
Codecs: TypeAlias = Annotated[list[int], CODECS_K]

RATE_MAX = 1e15  # upper bound on a reported throughput, in examples per second
IDENTITY_ORDER: Int64 = np.empty(0, np.int64)


class PushStatus(IntEnum):
    """The status of a push to one slice."""

    GATHERED = 1  # received but not committed; the worker keeps the frame in case the server crashes
    APPLIED = 2  # included in the reported version
    LATE = 3  # rejected because its round was already committed; error feedback returns it to the residual


_options = lru_cache(Options)  # many parameters share a few distinct option sets


@dataclass(frozen=True, slots=True)
class RecordedSpec:
    """The description of a registered parameter in the layout that replay logs store."""

    name: Annotated[str, text(NAME_BYTES_MAX)]
    shape: Annotated[tuple[int, ...], tuple_of(COUNT, 64)]
    dtype: Annotated[str, text(16)]
    lr_scale: Real
    weight_decay: Annotated[float | None, optional(REAL)]
    push_compression: Annotated[str | None, optional(text(NAME_BYTES_MAX))]
    pull_compression: Annotated[str | None, optional(text(NAME_BYTES_MAX))]
    frozen: Flag
    slice_elements: Number

    @classmethod
    def from_parameter(cls, parameter: Parameter) -> Self:
        """Build the spec for a parameter, including the embedding-table fields if this class has them."""
        options = parameter.options
        table_fields: dict[str, Any] = (
            {} if cls is RecordedSpec else {name: getattr(parameter, name) for name in TABLE_FIELDS}
        )
        codecs = options.push_compression, options.pull_compression
        return cls(
            parameter.name,
            parameter.shape,
            parameter.dtype,
            options.lr_scale,
            options.weight_decay,
            *codecs,
            options.frozen,
            options.slice_elements,
            **table_fields,
        )

    def to_parameter(self) -> Parameter:
        """Convert the spec to a `Parameter`. Raise ConfigError if it describes an invalid one."""
        codecs = self.push_compression, self.pull_compression
        options = _options(self.lr_scale, self.weight_decay, *codecs, self.frozen, self.slice_elements)
        return Parameter(self.name, self.shape, self.dtype, options)


@dataclass(frozen=True, slots=True)
class Spec(RecordedSpec):
    """The wire description of a registered parameter: a `RecordedSpec` plus embedding-table options.

    `first` is the table's row initializer. Checkpoint manifests store these field names.
    """

    buckets: Number = 0
    first: Annotated[str, text(NAME_BYTES_MAX)] = ""
    admit: Number = 1
    ttl: Number = 0
    rows_max: Number = 0
    rowwise: Flag = False

    def to_parameter(self) -> Parameter:
        """Convert the spec to a `Parameter` with its table options. Raise ConfigError if it is invalid."""
        plain = RecordedSpec.to_parameter(self)
        return replace(plain, **{name: getattr(self, name) for name in TABLE_FIELDS}) if self.buckets else plain


TABLE_FIELDS = tuple(field.name for field in fields(Spec)[len(fields(RecordedSpec)) :])
REGISTRATION_PARAMETERS_MAX = 1 << 20  # maximum number of parameters in one registration
Specs: TypeAlias = Annotated[tuple[Spec, ...], table(Spec, REGISTRATION_PARAMETERS_MAX)]
RecordedSpecs: TypeAlias = Annotated[tuple[RecordedSpec, ...], list_of(RecordedSpec, REGISTRATION_PARAMETERS_MAX)]
