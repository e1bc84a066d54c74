"""Compatibility query for broadcasting factored gradients between workers (`--factors workers`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ps.compression.slice_codecs import Codecs
from ps.config.conflict_features import FACTOR_BROADCAST, Settings
from ps.config.conflicts import find_conflict
from ps.consistency import Consistency


def wrong_sharing(options: Mapping[str, Any], model: Consistency, codecs: Codecs) -> str:
    """Return why the run options conflict with `--factors workers`, or an empty string if they do not."""
    settings = Settings({**options, "factors": "workers"}, model, push=codecs.push, pull=codecs.pull)
    return find_conflict({FACTOR_BROADCAST: True}, settings)
