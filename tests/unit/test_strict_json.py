"""What we write is JSON by the letter, and reads back as the same numbers."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

from ps.config import RunConfig
from ps.launch.job.sink_fanout import Journal
from ps.launch.sinks import sinks_of
from ps.launch.sinks.base import Started
from ps.strict_json import json_text


def strictly(text: str) -> Any:
    """As parsers of other languages read it."""

    def refuse(word: str) -> None:
        raise ValueError(f"{word} is no JSON")

    return json.loads(text, parse_constant=refuse)


def test_numbers_that_json_has_no_word_for() -> None:
    plain = strictly(json_text({"all": (math.inf, -math.inf, math.nan, 0.1), "none": None}))
    assert list(map(float, plain["all"][:2])) == [math.inf, -math.inf] and math.isnan(float(plain["all"][2]))
    assert (plain["all"][3], plain["none"]) == (0.1, None)


def test_the_first_line_of_a_journal_gives_the_config_again(tmp_path: Path) -> None:
    config = RunConfig(workers=3)
    assert math.isinf(config.lease_s)
    journal = Journal(sinks_of("jsonl"), lambda text: None)
    journal.start(Started("now-abc", tmp_path, "train.py", (), config.model_dump(mode="json"), 0.0))
    journal.end(reason="", seconds=math.inf)
    first, last = map(strictly, (tmp_path / "run.jsonl").read_text().splitlines())
    assert RunConfig.model_validate(first["config"]) == config and last["seconds"] == "Infinity"
