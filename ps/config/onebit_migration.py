"""Selecting `onebit:rotate=false` and `onebit_adam:bounded=false` for stored runs that predate those options."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, TypeVar

from ps.compression import compressor
from ps.compression.onebit import uses_rotation
from ps.config import RunConfig
from ps.config.codec_selection import AUTO
from ps.keyspace import Options
from ps.messages import RecordedSpec
from ps.plugins import parse_spec, split_chain

DIRECTIONS = ("push_compression", "pull_compression")
S = TypeVar("S", bound=RecordedSpec)


def unrotated(spec: str | None) -> str | None:
    """Add `rotate=false` to a codec spec that rotates by default. Return any other spec unchanged."""
    if not spec or spec == AUTO or not uses_rotation(compressor(spec)):
        return spec
    _, options = parse_spec(spec)
    return spec if "rotate" in options else f"{spec.rstrip()}{',' if options else ':'}rotate=false"


def unbounded(spec: str) -> str:
    """Add `bounded=false` to an optimizer spec that ends with `onebit_adam`. Return any other spec unchanged."""
    name, options = parse_spec(split_chain(spec)[-1])
    return f"{spec.rstrip()},bounded=false" if name == "onebit_adam" and "bounded" not in options else spec


def unrotated_config(config: RunConfig) -> RunConfig:
    """Apply `unbounded` to a run's optimizer, and `unrotated` to its default codecs, including an implied one."""
    specs = {name: unrotated(getattr(config, name)) for name in ("compression", *DIRECTIONS)}
    rule = config.rule()
    implied = rule.IMPLIES.format(**vars(rule))
    if config.compression is None and unrotated(implied) != implied:
        specs["compression"] = unrotated(implied)
    specs["optimizer"] = config.optimizer and unbounded(config.optimizer)
    return config.model_copy(update=specs)


def unrotated_parameter(spec: S, wanted: Options | None = None) -> S:
    """Apply `unrotated` to a parameter's own codecs. With `wanted`, change only those that then match it."""
    codecs: dict[str, Any] = {name: unrotated(getattr(spec, name)) for name in DIRECTIONS}
    if wanted is not None:
        codecs = {name: codec for name, codec in codecs.items() if codec == getattr(wanted, name)}
    return replace(spec, **codecs)
