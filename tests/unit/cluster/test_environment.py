"""Run options from PS_* environment variables."""

from __future__ import annotations

import pytest

from ps.cluster.local import options_from_environment
from ps.errors import ConfigError


def set_variables(monkeypatch: pytest.MonkeyPatch, options: dict[str, str]) -> None:
    for name, value in options.items():
        monkeypatch.setenv(f"PS_{name.upper()}", value)


@pytest.mark.parametrize(
    "options",
    [
        {"checkpoint_dir": "checkpoints", "checkpoint_every": "10clocks"},
        {"checkpoint_dir": "checkpoints", "resume": "must"},
        {"stragglers": "pareto", "compute_s": "0.1"},
        {"pipeline_stages": "1"},
    ],
)
def test_variables_are_validated_together(monkeypatch: pytest.MonkeyPatch, options: dict[str, str]) -> None:
    set_variables(monkeypatch, options)
    assert options_from_environment() == options


@pytest.mark.parametrize(
    ("options", "variables"),
    [
        ({"resume": "must"}, "PS_RESUME"),
        ({"checkpoint_dir": "checkpoints", "checkpoint_every": "often"}, "PS_CHECKPOINT_EVERY"),
        ({"consistency": "async", "factors": "workers"}, "PS_CONSISTENCY, PS_FACTORS"),
        ({"pipeline_stages": "2"}, "PS_PIPELINE_STAGES"),
    ],
)
def test_error_names_only_the_responsible_variables(
    monkeypatch: pytest.MonkeyPatch, options: dict[str, str], variables: str
) -> None:
    set_variables(monkeypatch, {"seed": "1", **options})
    with pytest.raises(ConfigError, match=f"^environment variable {variables}: "):
        options_from_environment()
