"""Run options for pipeline parallelism."""

from __future__ import annotations

from typing import Any

import pytest

from ps.config import RunConfig
from ps.errors import ConfigError


@pytest.mark.parametrize("consistency", ["bsp", "ssp:staleness=3", "async", "downpour:push_every=2", "local:every=4"])
def test_pipeline_accepts_clock_aligned_consistency_models(consistency: str) -> None:
    assert RunConfig.check({"workers": 6, "parts": 3, "consistency": consistency}).parts == 3


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"workers": 5}, r"a worker count that is not a multiple of the stage count \(--workers 5\)"),
        ({"workers_max": 8}, "an elastic worker range"),
        ({"consistency": "quorum:n=3"}, r"quorum consistency \(quorum:n=3\)"),
        ({"clip_norm": 0.5}, r"gradient norm clipping \(--clip-norm 0.5\)"),
        ({"epoch_share": 0.5}, r"ending epochs early \(--epoch-share 0.5\)"),
    ],
)
def test_pipeline_conflicts_are_rejected(options: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=rf"^pipeline_stages: .*-stages 2\) cannot be combined with {text}"):
        RunConfig.check({"workers": 4, "parts": 2, **options})


def test_pipeline_stages_is_stored_as_parts() -> None:
    assert RunConfig.check({"workers": 4, "pipeline_stages": 2}) == RunConfig(workers=4, parts=2)
    with pytest.raises(ConfigError, match=r"^pipeline_stages: expected greater than or equal to 1, got 0"):
        RunConfig.check({"pipeline_stages": 0})
    with pytest.raises(ConfigError, match="Set only one of them"):
        RunConfig.check({"workers": 4, "pipeline_stages": 2, "parts": 4})
