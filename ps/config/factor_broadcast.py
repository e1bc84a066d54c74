"""What goes with factors that workers send each other: what lets all of them make the same step."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ps.compression.codecs import Codecs
from ps.config.codec_rules import AUTO
from ps.consistency import Consistency
from ps.consistency.bsp import BulkSynchronous


def wrong_sharing(options: Mapping[str, Any], model: Consistency, codecs: Codecs) -> str:
    """Why these options of a run do not go with `factors=workers`, in words; empty: they do."""
    if not isinstance(model, BulkSynchronous):
        got = options["consistency"]
        return f"factors: expected server under {got}, as all workers make the same steps under bsp alone, got workers"
    if codecs.pull != "none" or options["compression"] == AUTO:
        name = next(name for name in ("pull_compression", "compression", "optimizer") if options[name])
        return (
            f"factors: expected server beside {name} {options[name]}, which encodes values, got workers; or give "
            "push_compression instead"
        )
    for name, plain in (("parts", 1), ("clip_norm", None)):
        if (got := options[name]) != plain:
            return f"factors: expected server beside {name} {got}, got workers; leave one of them out"
    return ""
