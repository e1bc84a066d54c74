"""Protocol transcripts: each text file lists the events of one shard and the actions that each event produces.

A transcript starts with `shard MODEL workers=N slices=N`. Each further line is a `ShardDriver` method with its
arguments, such as `push 0 clock=1 number=2 slices=0,1`. Omitted arguments default to what a correct worker would send,
and `now=` sets the time. Indented lines are the shard's actions.

After an intended change, run `PS_UPDATE=1 pytest tests/scenarios` and review the diff.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from tests.scenarios.drive import ShardDriver

TRANSCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))
INDENT = " " * 4


def parse_value(text: str) -> Any:
    """Parse a number (`2`, `0.5`), a boolean (`yes`, `no`) or a list (`0,1`)."""
    if text in ("yes", "no"):
        return text == "yes"
    numbers = [float(part) if "." in part else int(part) for part in text.split(",")]
    return numbers if len(numbers) > 1 else numbers[0]


def parse_arguments(tokens: list[str]) -> tuple[list[Any], dict[str, Any]]:
    """Parse an event's positional and keyword arguments."""
    kwargs = [token.split("=", 1) for token in tokens if "=" in token]
    return [parse_value(token) for token in tokens if "=" not in token], {
        key: parse_value(text) for key, text in kwargs
    }


def run_transcript(transcript: str) -> str:
    """Run a transcript's events and return it with the actions that the shard produced."""
    driver: ShardDriver | None = None
    lines: list[str] = []
    for line in transcript.splitlines():
        if line.startswith(INDENT):
            continue
        lines.append(line)
        if not line or line.startswith("#"):
            continue
        event, *rest = line.split()
        if event == "shard":
            model, *sizes = rest
            _, options = parse_arguments(sizes)
            driver = ShardDriver(model, **options)
            continue
        assert driver is not None, "a transcript must start with a shard line"
        args, kwargs = parse_arguments(rest)
        driver.now = kwargs.pop("now", driver.now)
        actions = getattr(driver, event)(*args, **kwargs)
        lines += [INDENT + action for action in actions or ["(nothing)"]]
    return "\n".join(lines) + "\n"


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_shard_actions_match_transcript(path: Path) -> None:
    actual = run_transcript(path.read_text())
    if os.environ.get("PS_UPDATE") == "1":
        path.write_text(actual)
    assert actual.splitlines() == path.read_text().splitlines(), (
        "if intended, rerun with PS_UPDATE=1 and review the diff"
    )


def test_transcripts_are_discovered() -> None:
    assert len(TRANSCRIPTS) >= 6
