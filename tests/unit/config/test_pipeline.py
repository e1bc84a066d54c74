"""Which options go with a model that is cut into parts."""

from __future__ import annotations

from typing import Any

import pytest

from ps.config import RunConfig
from ps.errors import ConfigError


@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=3", "async", "downpour:push_every=2", "local:every=4"])
def test_parts_go_with_models_whose_workers_go_through_the_same_clocks(consistency: str) -> None:
    assert RunConfig.check({"workers": 6, "parts": 3, "consistency": consistency}).parts == 3


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"workers": 5}, "expected workers that are a multiple of 2, each part on its own, got 5"),
        ({"workers_max": 8}, "expected a fixed number of workers beside 2, as replicas come whole, got a range"),
        ({"consistency": "quorum:n=3"}, "expected bsp, ssp, async or local, .*, got quorum:n=3"),
        ({"clip_norm": 0.5}, "expected no clip_norm, which no part can judge alone, got 0.5"),
        ({"epoch_share": 0.5}, "expected no epoch_share, which no part can judge alone, got 0.5"),
    ],
)
def test_what_would_part_a_replica_is_refused(options: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=f"^parts: {text}"):
        RunConfig.check({"workers": 4, "parts": 2, **options})
