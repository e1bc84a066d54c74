"""Configuration helpers for pipeline parallelism (`--pipeline-stages`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ps.config.conflict_features import PIPELINE, Settings
from ps.config.conflicts import find_conflict
from ps.consistency import Consistency


def count_pipelines(workers: int, parts: int) -> int:
    """Return the number of pipelines (model copies) that the workers form. An incomplete pipeline counts as one."""
    return -(-workers // parts)


def wrong_split(options: Mapping[str, Any], model: Consistency) -> str:
    """Return why the run options conflict with pipeline parallelism, or an empty string if they do not."""
    return find_conflict({PIPELINE: True}, Settings(options, model))
