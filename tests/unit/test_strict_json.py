"""Output is standard-compliant JSON and preserves non-finite numbers."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

from ps.config import RunConfig
from ps.launch.job.sink_fanout import SinkFanout
from ps.launch.sinks import create_sinks
from ps.launch.sinks.base import Started
from ps.strict_json import json_text


def parse_strict(text: str) -> Any:
    """Parse JSON, rejecting Python's NaN and Infinity extensions."""

    def refuse(constant: str) -> None:
        raise ValueError(f"{constant} is not valid JSON")

    return json.loads(text, parse_constant=refuse)


def test_nonfinite_numbers_round_trip_as_strings() -> None:
    parsed = parse_strict(json_text({"all": (math.inf, -math.inf, math.nan, 0.1), "none": None}))
    assert list(map(float, parsed["all"][:2])) == [math.inf, -math.inf] and math.isnan(float(parsed["all"][2]))
    assert (parsed["all"][3], parsed["none"]) == (0.1, None)


def test_config_round_trips_through_run_log(tmp_path: Path) -> None:
    config = RunConfig(workers=3)
    assert math.isinf(config.lease_s)
    journal = SinkFanout(create_sinks("jsonl"), lambda text: None)
    journal.start(Started("now-abc", tmp_path, "train.py", (), config.model_dump(mode="json"), 0.0))
    journal.end(reason="", seconds=math.inf)
    first, last = map(parse_strict, (tmp_path / "run.jsonl").read_text().splitlines())
    assert RunConfig.model_validate(first["config"]) == config and last["seconds"] == "Infinity"
