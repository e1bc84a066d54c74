"""Check that the reference pages match the code."""

from __future__ import annotations

import re

import ps
from docs.charts import CHARTS
from docs.generate import regenerate
from tests.docs.pages import PAGES, ROOT


def test_generated_blocks_are_current() -> None:
    stale = [name for name, page in PAGES.items() if regenerate(page.text) != page.text]
    assert not stale, f"{', '.join(stale)}: run python docs/generate.py"


def test_every_environment_variable_is_documented() -> None:
    """Cover names that appear literally in the source. The table of run options is generated."""
    sources = (path.read_text() for path in (ROOT / "ps").rglob("*.py"))
    used = {name for text in sources for name in re.findall(r"[\"'](PS_[A-Z_]+)[\"']", text)}
    documented = set(re.findall(r"PS_[A-Z_]+", " ".join(PAGES["docs/reference/environment.md"].code_spans)))
    assert used, "no variables found in ps/"
    assert used <= documented, f"docs/reference/environment.md does not mention {', '.join(sorted(used - documented))}"


def test_charts_match_stored_results() -> None:
    stale = [chart.name for chart in CHARTS if chart.fingerprint() not in chart.path.read_text(encoding="utf-8")]
    assert not stale, f"{', '.join(stale)}: run python docs/charts.py"


def test_api_reference_lists_every_public_name() -> None:
    documented = set(re.findall(r"(?m)^::: ps\.(\w+)", PAGES["docs/reference/python-api.md"].text))
    assert set(ps.__all__) - {"__version__"} <= documented
