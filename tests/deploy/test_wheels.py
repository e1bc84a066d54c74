"""Tests that the cibuildwheel configuration matches the package."""

from __future__ import annotations

import shlex
import tomllib

from tests.docs.commands import check_psctl
from tests.docs.pages import ROOT

CONFIG = tomllib.loads((ROOT / "deploy/wheels/cibuildwheel.toml").read_text())["tool"]["cibuildwheel"]


def test_wheel_test_command_is_valid() -> None:
    program, *args = shlex.split(CONFIG["test-command"].replace("{project}/", ""))
    assert program == "psctl"
    check_psctl(args)


def test_wheel_test_extra_exists() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert CONFIG["test-extras"] in extras
