"""What goes with a model that is cut into parts: all that a replica can do as one worker."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ps.consistency import Consistency, Gather


def replicas(workers: int, parts: int) -> int:
    """How many copies of the model these workers train: one counts while any part of it is there."""
    return -(-workers // parts)


def wrong_split(options: Mapping[str, Any], model: Consistency) -> str:
    """Why these options of a run do not go with `parts`, in words; empty: they do."""
    parts, workers, decision = options["parts"], options["workers"], model.commit(1)
    if workers % parts:
        return f"parts: expected workers that are a multiple of {parts}, each part on its own, got {workers}"
    if options["workers_max"]:
        return f"parts: expected a fixed number of workers beside {parts}, as replicas come whole, got a range"
    if isinstance(decision, Gather) and decision.by != "clock":
        got = options["consistency"]
        return f"parts: expected bsp, ssp, async or local, where all parts go through the same clocks, got {got}"
    for name, plain in (("clip_norm", None), ("epoch_share", 1.0)):
        if (got := options[name]) != plain:
            return f"parts: expected no {name}, which no part can judge alone, got {got}; leave one of them out"
    return ""
