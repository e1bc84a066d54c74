"""Tests that the Prometheus alerts and the Grafana dashboard are valid and use only exported metrics."""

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
from ps.launch.dashboard.prometheus import collect_metrics
from ps.launch.dashboard.state import DashboardState
from ps.web.exposition import render_metrics
from tests.docs.pages import PAGES, ROOT
from tests.unit.web.test_exposition import all_metrics

FOLDER = ROOT / "deploy" / "prometheus"
RULES = [rule for group in yaml.safe_load((FOLDER / "ps.rules.yml").read_text())["groups"] for rule in group["rules"]]
DASHBOARD = json.loads((ROOT / "deploy" / "grafana" / "ps.json").read_text())
# sample name suffixes by metric type
SUFFIXES = {
    "counter": ("_total",),
    "histogram": ("_bucket", "_sum", "_count"),
    "summary": ("_sum", "_count"),
}


def promtool(folder: Path, *args: str, stdin: str = "") -> None:
    """Run promtool in a copy of deploy/prometheus that includes a dummy token."""
    if shutil.which("promtool") is None:
        pytest.skip("no promtool: apt-get install prometheus")
    shutil.copytree(FOLDER, folder, dirs_exist_ok=True)
    (folder / "ps.token").write_text("0" * 32)
    result = subprocess.run(["promtool", *args], cwd=folder, input=stdin, capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stdout + result.stderr


def panels() -> Iterator[str]:
    """Yield every dashboard query with its Grafana variables substituted."""
    panels = [target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]]
    annotation_queries = [annotation["target"]["expr"] for annotation in DASHBOARD["annotations"]["list"]]
    listed = [item["query"]["query"] for item in DASHBOARD["templating"]["list"] if item["type"] == "query"]
    lists = [re.fullmatch(r"label_values\((.+), \w+\)", query) for query in listed]
    for query in [*panels, *annotation_queries, *(match[1] for match in lists if match)]:
        yield re.sub(r"\$\w+", "x", query.replace("$__rate_interval", "1m"))


@pytest.fixture(scope="module")
def board(tmp_path_factory: pytest.TempPathFactory) -> DashboardState:
    """Return dashboard state that exports every possible metric."""
    folder = str(tmp_path_factory.mktemp("checkpoints"))
    with closing(ControlServer(RunConfig(workers=2, replicas=2, checkpoint_dir=folder))) as control:
        control.start()
        status = control.status()
        control.stop("status captured")
    board, metrics = DashboardState(), {"worker:0": all_metrics().snapshot().to_dict()}
    checkpoint = {"number": 1, "clock": 1, "bytes": 1, "seconds": 1.0}
    board.update(status | {"metrics": metrics, "checkpoint": checkpoint}, 1.0, None)
    return board


@pytest.fixture(scope="module")
def exported(board: DashboardState) -> set[str]:
    """Return the names of all exported Prometheus samples."""
    return {item.name + suffix for item in collect_metrics(board) for suffix in SUFFIXES.get(item.type, ("",))}


def unknown_metrics(source: str, exported: set[str]) -> set[str]:
    return set(re.findall(r"\bps_[a-z_]+\b", source)) - exported


def test_prometheus_config_is_valid(tmp_path: Path) -> None:
    promtool(tmp_path, "check", "config", "prometheus.yml")


def test_metrics_follow_prometheus_conventions(board: DashboardState, tmp_path: Path) -> None:
    promtool(tmp_path, "check", "metrics", stdin=render_metrics(collect_metrics(board)).decode())


def test_alert_rule_tests_pass(tmp_path: Path) -> None:
    promtool(tmp_path, "test", "rules", "ps.rules.test.yml")


def test_every_alert_has_a_test_and_a_runbook_entry() -> None:
    tested = (FOLDER / "ps.rules.test.yml").read_text()
    for rule in RULES:
        assert re.search(rf"alertname: {rule['alert']}\b", tested), rule["alert"]
        page, _, heading = rule["annotations"]["todo"].partition(", ")
        assert heading.lower().replace(" ", "-") in PAGES[page].anchors, rule["annotations"]["todo"]
        assert f"\n| `{rule['alert']}` | " in PAGES[page].text, rule["alert"]


def test_dashboard_queries_are_valid_promql(tmp_path: Path) -> None:
    rules = [{"record": f"panel:{number}", "expr": query} for number, query in enumerate(panels())]
    (tmp_path / "panels.yml").write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    promtool(tmp_path, "check", "rules", "panels.yml")


def test_rules_dashboard_and_docs_use_only_exported_metrics(exported: set[str]) -> None:
    assert not unknown_metrics(" ".join(rule["expr"] for rule in RULES), exported)
    assert not unknown_metrics((FOLDER / "ps.rules.test.yml").read_text(), exported)
    assert not unknown_metrics(" ".join(panels()), exported)
    for page in ("docs/operations/monitoring.md", "docs/operations/runbook.md"):
        assert not unknown_metrics(" ".join(PAGES[page].code_spans), exported), page


def test_panels_do_not_overlap() -> None:
    positions: list[dict[str, Any]] = [panel["gridPos"] for panel in DASHBOARD["panels"]]
    cells = [
        (x, y)
        for position in positions
        for x in range(position["x"], position["x"] + position["w"])
        for y in range(position["y"], position["y"] + position["h"])
    ]  # fmt: skip
    assert len(cells) == len(set(cells)) and max(x for x, _ in cells) < 24


def test_pod_monitor_matches_controller_manifest() -> None:
    monitor = yaml.safe_load((FOLDER / "podmonitor.yaml").read_text())["spec"]
    base = "".join(path.read_text() for path in (ROOT / "deploy" / "kubernetes" / "base").glob("*.yaml"))
    for label, value in monitor["selector"]["matchLabels"].items():
        assert f"{label}: {value}" in base
    assert f"name: {monitor['podMetricsEndpoints'][0]['port']}, containerPort:" in base
