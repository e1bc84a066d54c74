"""What messages are made of: kinds of fields, verdicts, one parameter."""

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
    listing,
    optional,
    table,
    text,
    tuple_of,
)

TEXT_MAX = 16 << 10
Worker: TypeAlias = Annotated[WorkerId, RANK]
Number: TypeAlias = Annotated[int, COUNT]
AtClock: TypeAlias = Annotated[Clock, COUNT]
Ids: TypeAlias = Annotated[list[int], IDS_E]
Counts: TypeAlias = Annotated[list[int], COUNTS_E]
Array64: TypeAlias = Annotated[Int64, ARRAY]  # as Counts, where there can be very many
Text: TypeAlias = Annotated[str, text(TEXT_MAX)]
Flag: TypeAlias = Annotated[bool, FLAG]
Real: TypeAlias = Annotated[float, REAL]
Codecs: TypeAlias = Annotated[list[int], CODECS_K]

RATE_MAX = 1e15  # positions of a data set per second
IN_ORDER: Int64 = np.empty(0, np.int64)


class Code(IntEnum):
    """What became of a push on a slice: the verdict."""

    GATHERED = 1  # it is here and waits for its commit; frames are kept, a crash may ask for them again
    APPLIED = 2  # it is in version `version`
    LATE = 3  # refused: its round was committed without it; with error feedback it goes back into the residual


_options = lru_cache(Options)  # few stand for very many parameters


@dataclass(frozen=True, slots=True)
class RecordedSpec:
    """One registered parameter, as recordings have it."""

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
    def of(cls, p: Parameter) -> Self:
        """A table has a little more to say."""
        o = p.options
        more: dict[str, Any] = {} if cls is RecordedSpec else {name: getattr(p, name) for name in OF_TABLES}
        both = o.push_compression, o.pull_compression
        return cls(p.name, p.shape, p.dtype, o.lr_scale, o.weight_decay, *both, o.frozen, o.slice_elements, **more)

    def parameter(self) -> Parameter:
        """Raises: ConfigError when the claim is not a parameter we can hold."""
        both = self.push_compression, self.pull_compression
        options = _options(self.lr_scale, self.weight_decay, *both, self.frozen, self.slice_elements)
        return Parameter(self.name, self.shape, self.dtype, options)


@dataclass(frozen=True, slots=True)
class Spec(RecordedSpec):
    """The same on the wire, where it may be a table."""

    buckets: Number = 0
    first: Annotated[str, text(NAME_BYTES_MAX)] = ""
    admit: Number = 1
    ttl: Number = 0
    rows_max: Number = 0
    rowwise: Flag = False

    def parameter(self) -> Parameter:
        """Raises: as of an array."""
        plain = RecordedSpec.parameter(self)
        return replace(plain, **{name: getattr(self, name) for name in OF_TABLES}) if self.buckets else plain


OF_TABLES = tuple(one.name for one in fields(Spec)[len(fields(RecordedSpec)) :])
BATCH_MAX = 1 << 20  # parameters that are registered together
Specs: TypeAlias = Annotated[tuple[Spec, ...], table(Spec, BATCH_MAX)]
RecordedSpecs: TypeAlias = Annotated[tuple[RecordedSpec, ...], listing(RecordedSpec, BATCH_MAX)]
