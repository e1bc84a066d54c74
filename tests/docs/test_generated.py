"""Check that the reference pages match the code."""

from __future__ import annotations

import re
import runpy

from tests.docs.pages import PAGES, ROOT


def test_generated_blocks_are_current() -> None:
    regenerate = runpy.run_path(str(ROOT / "docs" / "generate.py"))["regenerate"]
    stale = [name for name, page in PAGES.items() if regenerate(page.text) != page.text]
    assert not stale, f"{', '.join(stale)}: run python docs/generate.py"


def test_every_environment_variable_is_documented() -> None:
    """Cover names that appear literally in the source. The table of run options is generated."""
    sources = (path.read_text() for path in (ROOT / "ps").rglob("*.py"))
    used = {name for text in sources for name in re.findall(r"[\"'](PS_[A-Z_]+)[\"']", text)}
    documented = set(re.findall(r"PS_[A-Z_]+", " ".join(PAGES["docs/reference/environment.md"].code_spans)))
    assert used, "no variables found in ps/"
    assert used <= documented, f"docs/reference/environment.md does not mention {', '.join(sorted(used - documented))}"
