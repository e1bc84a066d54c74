"""deploy/prometheus and deploy/grafana: alerts come and go as they should, and ask for what a run tells."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import yaml

from ps.config import RunConfig
from ps.controller.rpc.service import ControlServer
from ps.launch.dashboard.prometheus import families
from ps.launch.dashboard.state import Board
from ps.web.exposition import text
from tests.docs.pages import PAGES, ROOT
from tests.unit.web.test_exposition import every_measure

HERE = ROOT / "deploy" / "prometheus"
RULES = [rule for group in yaml.safe_load((HERE / "ps.rules.yml").read_text())["groups"] for rule in group["rules"]]
DASHBOARD = json.loads((ROOT / "deploy" / "grafana" / "ps.json").read_text())
ENDINGS = {
    "counter": ("_total",),
    "histogram": ("_bucket", "_sum", "_count"),
    "summary": ("_sum", "_count"),
}  # of samples, by the kind of their metric


def promtool(folder: Path, *words: str, given: str = "") -> None:
    """In a copy of the files, beside which there is a token."""
    if shutil.which("promtool") is None:
        pytest.skip("no promtool: apt-get install prometheus")
    shutil.copytree(HERE, folder, dirs_exist_ok=True)
    (folder / "ps.token").write_text("0" * 32)
    done = subprocess.run(["promtool", *words], cwd=folder, input=given, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr


def panels() -> Iterator[str]:
    """All queries of the dashboard, as Grafana sends them."""
    panels = [target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]]
    notes = [note["target"]["expr"] for note in DASHBOARD["annotations"]["list"]]
    listed = [one["query"]["query"] for one in DASHBOARD["templating"]["list"] if one["type"] == "query"]
    lists = [re.fullmatch(r"label_values\((.+), \w+\)", query) for query in listed]
    for query in [*panels, *notes, *(found[1] for found in lists if found)]:
        yield re.sub(r"\$\w+", "x", query.replace("$__rate_interval", "1m"))


@pytest.fixture(scope="module")
def board(tmp_path_factory: pytest.TempPathFactory) -> Board:
    """Of a run that has everything that there is to tell."""
    folder = str(tmp_path_factory.mktemp("checkpoints"))
    with closing(ControlServer(RunConfig(workers=2, replicas=2, checkpoint_dir=folder))) as control:
        control.start()
        status = control.status()
        control.stop("all is seen")
    board, measures = Board(), {"worker:0": every_measure().snapshot().to_dict()}
    made = {"number": 1, "clock": 1, "bytes": 1, "seconds": 1.0}
    board.look(status | {"metrics": measures, "checkpoint": made}, 1.0, None)
    return board


@pytest.fixture(scope="module")
def told(board: Board) -> set[str]:
    """Every name that Prometheus hears."""
    return {one.name + ending for one in families(board) for ending in ENDINGS.get(one.type, ("",))}


def unknown(words: str, told: set[str]) -> set[str]:
    return set(re.findall(r"\bps_[a-z_]+\b", words)) - told


def test_prometheus_takes_the_configuration(tmp_path: Path) -> None:
    promtool(tmp_path, "check", "config", "prometheus.yml")


def test_names_and_units_are_as_prometheus_wants_them(board: Board, tmp_path: Path) -> None:
    promtool(tmp_path, "check", "metrics", given=text(families(board)).decode())


def test_alerts_come_and_go_as_they_should(tmp_path: Path) -> None:
    promtool(tmp_path, "test", "rules", "ps.rules.test.yml")


def test_each_alert_is_tested_and_leads_to_what_can_be_done() -> None:
    tested = (HERE / "ps.rules.test.yml").read_text()
    for rule in RULES:
        assert re.search(rf"alertname: {rule['alert']}\b", tested), rule["alert"]
        page, _, heading = rule["annotations"]["todo"].partition(", ")
        assert heading.lower().replace(" ", "-") in PAGES[page].anchors, rule["annotations"]["todo"]
        assert f"\n| `{rule['alert']}` | " in PAGES[page].text, rule["alert"]


def test_each_query_of_the_dashboard_is_one(tmp_path: Path) -> None:
    rules = [{"record": f"panel:{number}", "expr": query} for number, query in enumerate(panels())]
    (tmp_path / "panels.yml").write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    promtool(tmp_path, "check", "rules", "panels.yml")


def test_rules_dashboard_and_pages_name_what_a_controller_tells(told: set[str]) -> None:
    assert not unknown(" ".join(rule["expr"] for rule in RULES), told)
    assert not unknown((HERE / "ps.rules.test.yml").read_text(), told)
    assert not unknown(" ".join(panels()), told)
    for page in ("docs/watching.md", "docs/operations.md"):
        assert not unknown(" ".join(PAGES[page].code_spans), told), page


def test_panels_do_not_overlap() -> None:
    places: list[dict[str, Any]] = [panel["gridPos"] for panel in DASHBOARD["panels"]]
    cells = [
        (x, y)
        for at in places
        for x in range(at["x"], at["x"] + at["w"])
        for y in range(at["y"], at["y"] + at["h"])
    ]  # fmt: skip
    assert len(cells) == len(set(cells)) and max(x for x, _ in cells) < 24


def test_the_operator_finds_the_controllers_of_kubernetes() -> None:
    monitor = yaml.safe_load((HERE / "podmonitor.yaml").read_text())["spec"]
    base = "".join(path.read_text() for path in (ROOT / "deploy" / "kubernetes" / "base").glob("*.yaml"))
    for label, value in monitor["selector"]["matchLabels"].items():
        assert f"{label}: {value}" in base
    assert f"name: {monitor['podMetricsEndpoints'][0]['port']}, containerPort:" in base
