"""The `none` codec, which disables compression."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Identity:
    """Sends each slice uncompressed, in its master dtype."""

    error_feedback: bool = False  # add a push that the server rejected as late to the next push
