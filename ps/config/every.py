"""Parsing of checkpoint intervals such as `10min` and `500clocks`."""

from __future__ import annotations

import re
from typing import NamedTuple

from ps.errors import ConfigError

CHECKPOINTS_KEPT = 3  # default of `checkpoint_keep`
SECONDS = {"s": 1.0, "min": 60.0, "h": 3600.0}


class CheckpointInterval(NamedTuple):
    """A checkpoint interval in seconds or in clocks. Exactly one field is nonzero."""

    seconds: float = 0.0
    clocks: int = 0


DEFAULT = CheckpointInterval(seconds=600.0)


def every(text: str | None) -> CheckpointInterval:
    """Parse a checkpoint interval. None selects 10 minutes; invalid text raises ConfigError."""
    if text is None:
        return DEFAULT
    if match := re.fullmatch(r"([1-9]\d*)clocks?", text):
        return CheckpointInterval(clocks=int(match[1]))
    match = re.fullmatch(r"(\d+(?:\.\d+)?)(s|min|h)", text)
    if match is None or not float(match[1]):
        raise ConfigError(
            f"checkpoint_every: expected a time or a number of clocks, such as 10min or 500clocks, got {text!r}"
        )
    return CheckpointInterval(seconds=float(match[1]) * SECONDS[match[2]])
