"""Check the links, file references and code blocks of every page."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import PAGES, ROOT, Page
from tests.docs.run_page import run

WIDTH = 120
TIMEOUT_S = 100  # per page; shorter than pytest's faulthandler timeout
HISTORICAL = {"CHANGELOG.md"}  # may name files that no longer exist
CURRENT = sorted(PAGES.keys() - HISTORICAL)


def resolve(page: Page, link: str) -> tuple[str, str]:
    """Resolve a link to a repository-relative path and an anchor, which may be empty."""
    path, _, heading = link.partition("#")
    return os.path.relpath(page.path.parent / path if path else page.path, ROOT), heading


def internal_links(page: Page) -> list[str]:
    """Return the links that point into this repository."""
    return [link for link in page.links if not re.match(r"[a-z]+:", link)]


@pytest.mark.parametrize("name", PAGES)
def test_link_targets_exist(name: str) -> None:
    for link in internal_links(PAGES[name]):
        path, heading = resolve(PAGES[name], link)
        assert (ROOT / path).exists(), f"{name} links to {link}: there is no {path}"
        if heading and path in PAGES:
            assert heading in PAGES[path].anchors, f"{name} links to {link}: {path} has {sorted(PAGES[path].anchors)}"


def test_every_page_is_reachable_from_readme() -> None:
    reached, found = set(), {"README.md"}
    while found:
        reached |= found
        found = {resolve(PAGES[name], link)[0] for name in found for link in internal_links(PAGES[name])}
        found = found & PAGES.keys() - reached
    assert {name for name in PAGES if name.startswith("docs/")} <= reached


@pytest.mark.parametrize("name", CURRENT)
def test_mentioned_files_exist(name: str) -> None:
    """Check paths and globs in code spans. Paths with capitals, such as `ps/optim/NAME.py`, are placeholders."""
    for span in PAGES[name].code_spans:
        if re.fullmatch(r"(ps|tests|docs|examples|experiments|benchmarks|native|proto)/[a-z0-9_./*-]*(/|\.\w+)", span):
            assert any(ROOT.glob(span.rstrip("/"))), f"{name}: there is no {span}"


@pytest.mark.parametrize("name", CURRENT)
def test_prose_wraps(name: str) -> None:
    long = [f"{name}:{number}" for number, line in PAGES[name].prose() if len(line) > WIDTH]
    assert not long, f"more than {WIDTH} characters: {', '.join(long)}"


@pytest.mark.parametrize("name", [name for name in CURRENT if PAGES[name].blocks])
def test_code_blocks_run(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python runs in a subprocess, so its threads, imports and global state cannot leak into other tests."""
    monkeypatch.chdir(tmp_path)
    if not any(block.language == "python" for block in PAGES[name].blocks):
        run(name)
        return
    env = {key: value for key, value in os.environ.items() if not key.startswith("PS_")}
    env["PYTHONPATH"] = os.pathsep.join([str(ROOT), env.get("PYTHONPATH", "")])
    command = [sys.executable, "-m", "tests.docs.run_page", name]
    result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert result.returncode == 0, result.stderr
