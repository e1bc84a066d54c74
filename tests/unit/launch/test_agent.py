"""Tests that an agent runs only scripts inside its directory."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from ps.errors import ConfigError
from ps.launch.submitted_job_agent import resolve_script


@pytest.fixture
def home(tmp_path: Path) -> Path:
    home = (tmp_path / "scripts").resolve()
    (home / "deep").mkdir(parents=True)
    (home / "train.py").touch()
    (home / "deep/train.py").touch()
    (tmp_path / "other.py").touch()
    (home / "inside.py").symlink_to(home / "deep/train.py")
    (home / "outside.py").symlink_to(tmp_path / "other.py")
    (home / "up").symlink_to(tmp_path)
    (home / "loop.py").symlink_to(home / "loop.py")
    return home


def test_script_inside_directory_is_resolved(home: Path) -> None:
    assert resolve_script(home, "train.py") == resolve_script(home, str(home / "train.py")) == home / "train.py"
    assert resolve_script(home, "./deep/train.py") == resolve_script(home, "inside.py") == home / "deep/train.py"


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("../other.py", "with a `..`; use a path relative to that directory"),
        ("deep/../train.py", "with a `..`; use a path relative to that directory"),
        (
            "/etc/passwd",
            "got '/etc/passwd', which resolves to /etc/passwd; put it there, or start the agent with another --dir",
        ),
        ("outside.py", "got 'outside.py', which resolves to "),
        ("up/other.py", "got 'up/other.py', which resolves to "),
        ("loop.py", "got 'loop.py' "),
        ("deep", "got the folder '"),
        ("trian.py", "which does not exist; did you mean "),
        ("-c", "-c', which does not exist; put it there"),
        ("a\0b", "got 'a\\x00b' ("),
        ("", "got the folder '"),
    ],
)
def test_missing_or_outside_script_is_rejected_with_host_name(home: Path, script: str, message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)) as raised:
        resolve_script(home, script)
    assert re.match(r"the agent on \S+: SCRIPT: expected a Python file", str(raised.value))
