"""Tests for the numbers and conclusions that `psctl report` derives from synthetic sweeps."""

from __future__ import annotations

import csv
import math
import re
import statistics
import xml.etree.ElementTree as ET
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from markdown_it import MarkdownIt
from pyarrow import parquet

from ps.cli.main import main
from ps.experiments import plots
from ps.experiments import report as report_module
from ps.experiments.cells import Cell, Settings, final_cells
from ps.experiments.plot_style import RenderedPlot
from ps.experiments.results_loader import read_results
from ps.experiments.tables import ReportTable, escape_markdown, markdown, tuning_table
from ps.metrics import Metrics
from tests.unit.experiments.sweeps import PEERS, FakeRun, RunFactory, metric_rows, write_cell, write_sweep

TOML = """
name = "e"
script = "train.py"
seeds = [1, 2, 3]
[run]
workers = 2
[grid]
consistency = ["bsp", "ssp:staleness=3", "async"]
[report]
metric = "accuracy"
best = "max"
target = 0.9
"""


def report(folder: Path, toml: str, make_run: RunFactory, *flags: str) -> Path:
    """Write a sweep, run `psctl report`, and return the default report folder."""
    write_sweep(folder, toml, make_run)
    with pytest.raises(SystemExit) as ended:
        main(["report", str(folder / "sweep"), *flags])
    assert ended.value.code == 0
    return folder / "sweep" / "report"


def typical_run(cell: Cell) -> FakeRun:
    """Return a run in which ssp is twice as fast as bsp and async misses the target. Seeds shift all arms equally."""
    model = cell.settings["consistency"]
    step_s = {"bsp": 2.0, "ssp:staleness=3": 1.0, "async": 0.8}[str(model)] * (1 + 0.01 * cell.seed)
    top = (0.85 if model == "async" else 0.95) + 0.005 * cell.seed + (0.0007 * cell.seed**2 if model == "bsp" else 0)
    return FakeRun(
        metric_rows([top * share for share in (0.2, 0.6, 0.9, 1.0, 0.98)], every_s=step_s, mb=1.0),
        outcome={"peers": PEERS},
    )


@pytest.fixture
def no_plots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip plotting, which dominates the run time of a report."""
    monkeypatch.setattr(report_module, "plot_group", lambda group, results, tag: [])
    monkeypatch.setattr(report_module, "plot_overviews", lambda group, results: [])


@pytest.fixture
def unrendered_plots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Build the plots without rendering them, which is enough to check their names."""
    monkeypatch.setattr(plots, "render_plot", lambda figure, *labels: RenderedPlot(*labels, svg="<svg/>", pdf=b""))


def read_csv(path: Path) -> list[dict[str, str]]:
    with path.open() as file:
        return list(csv.DictReader(file))


@pytest.mark.usefixtures("no_plots")
def test_summary_matches_logged_rows(tmp_path: Path) -> None:
    folder = report(tmp_path, TOML, typical_run)
    runs: dict[str, list[list[dict[str, Any]]]] = {}
    for path in sorted((tmp_path / "sweep" / "cells").glob("*/points.parquet")):
        points = parquet.read_table(path).to_pylist()
        runs.setdefault(points[0]["arm"], []).append(points)
    summary = {row["arm"]: row for row in read_csv(folder / "summary.csv")}
    assert list(summary) == ["bsp", "ssp:staleness=3", "async"]
    pages = [(folder / name).read_text() for name in ("report.md", "summary.tex")]
    for arm, cells in runs.items():
        hits = [next((row for row in points if row["value"] >= 0.9), None) for points in cells]
        reached = [row for row in hits if row is not None]
        expected = {
            "final": [points[-1]["value"] for points in cells],
            "best": [max(row["value"] for row in points) for points in cells],
            "step_s": [1.0] * 3,  # PEERS, not the rows
            "steps_per_s": [2.0] * 3,
            "moved_gb": [2 * (3 + 5) / 1000] * 3,  # PEERS: more than the rows have
            "seconds_to_target": [row["seconds"] for row in reached],
            "mb_to_target": [row["pushed_mb"] + row["pulled_mb"] for row in reached],
            "commits_to_target": [row["commits"] for row in reached],
        }
        assert summary[arm]["reached"] == str(len(reached)) == ("0" if arm == "async" else "3")
        for name, values in expected.items():
            if not values:
                assert summary[arm][f"{name}_median"] == ""
                continue
            assert float(summary[arm][f"{name}_median"]) == pytest.approx(statistics.median(values))
            assert float(summary[arm][f"{name}_low"]) == pytest.approx(min(values))
            assert float(summary[arm][f"{name}_high"]) == pytest.approx(max(values))
            if name == "steps_per_s":
                continue  # only in the CSV
            lines = [
                next(line for line in document.splitlines() if line.lstrip("| ").startswith(arm)) for document in pages
            ]
            assert all(f"{statistics.median(values):.4g}" in line for line in lines), (arm, name, lines)
        assert all(("not reached" in line) == (not reached) for line in lines)


@pytest.mark.usefixtures("no_plots")
def test_never_finite_metric_counts_as_diverged_not_failed(tmp_path: Path) -> None:
    metrics = Metrics()
    metrics.gauge("nonfinite_log", 1, metric="accuracy")
    peers = {"worker:0": metrics.snapshot().to_dict()}
    toml = TOML.replace("[1, 2, 3]", "[1]")

    def make_run(cell: Cell) -> FakeRun:
        return FakeRun([], outcome={"peers": peers}) if "async" in cell.arm else typical_run(cell)

    folder = report(tmp_path, toml, make_run)
    [row] = [row for row in read_csv(folder / "summary.csv") if row["arm"].startswith("async")]
    assert (row["failed"], row["diverged"], row["final_median"]) == ("0", "1", "")


@pytest.mark.usefixtures("no_plots")
def test_report_identifies_best_arms(tmp_path: Path) -> None:
    text = (report(tmp_path, TOML, typical_run) / "report.md").read_text()
    assert "Final accuracy: highest for bsp, on average " in text
    won = re.search(
        r"Seconds to accuracy >= 0\.9: ssp:staleness=3 reached it in 3 of 3 runs, as many as any other, .*", text
    )
    assert won is not None
    assert "No significant difference" not in won[0] and "bsp" in won[0]
    assert "async in 0 of 3 runs" in won[0]
    assert "(3 pairs), by Student's t" in text and "fewer than 6 pairs" in text


def parse_ratio(text: str) -> list[float]:
    actual = re.search(
        r"Significantly better than all others; the runner-up is slow, (\S+) times as much, 95% CI (\S+) to (\S+?)\.\s",
        text,
    )
    assert actual is not None, text
    return [float(part) for part in actual.groups()]


TWO_ARMS = TOML.replace("[1, 2, 3]", str(list(range(12)))).replace(
    '[grid]\nconsistency = ["bsp", "ssp:staleness=3", "async"]',
    '[[compare]]\nname = "fast"\n[[compare]]\nname = "slow"',
)


@pytest.mark.usefixtures("no_plots")
def test_reported_ratio_matches_true_speedup(tmp_path: Path) -> None:
    def make_run(cell: Cell) -> FakeRun:
        rng = np.random.default_rng([cell.seed, cell.arm == "slow"])
        seconds = (1.5 if cell.arm == "slow" else 1.0) * (1 + 0.5 * cell.seed) * (1 + 0.02 * rng.normal())
        return FakeRun(metric_rows([0.5, 0.92], every_s=seconds))

    folder = report(tmp_path, TWO_ARMS, make_run)
    text = (folder / "report.md").read_text()
    times, low, high = parse_ratio(text)
    seconds_to_target = {
        (row["arm"], row["seed"]): row["seconds"]
        for path in (tmp_path / "sweep/cells").glob("*/points.parquet")
        for row in parquet.read_table(path).to_pylist()
        if row["value"] >= 0.9
    }
    ratios = [np.log(seconds_to_target["slow", seed] / seconds_to_target["fast", seed]) for seed in range(12)]
    assert times == pytest.approx(float(np.exp(np.mean(ratios))), rel=5e-3)
    assert 1.45 < low < 1.5 < high < 1.55
    assert "bootstrap of the studentized mean" in text


@pytest.mark.usefixtures("no_plots")
def test_random_differences_produce_no_winner(tmp_path: Path) -> None:
    def make_run(cell: Cell) -> FakeRun:
        rng = np.random.default_rng([cell.seed, cell.arm == "slow", 5])
        return FakeRun(metric_rows([0.5, 0.95 + 0.01 * rng.normal()], every_s=1 + 0.1 * rng.normal()))

    text = (report(tmp_path, TWO_ARMS, make_run) / "report.md").read_text()
    assert text.count("No significant difference from ") == 3 and "Significantly better" not in text


@pytest.mark.usefixtures("no_plots")
def test_single_seed_gives_no_conclusion(tmp_path: Path) -> None:
    text = (report(tmp_path, TOML.replace("[1, 2, 3]", "[1]"), typical_run) / "report.md").read_text()
    assert "One seed supports no conclusion" in text
    assert "Significantly better" not in text and "Better than" not in text and "Too few seeds to compare with " in text


@pytest.mark.usefixtures("no_plots")
def test_no_arm_reaches_the_target(tmp_path: Path) -> None:
    folder = report(tmp_path, TOML.replace("target = 0.9", "target = 0.999"), typical_run)
    text = (folder / "report.md").read_text()
    assert "Seconds to accuracy >= 0.999: no arm reached it." in text and "Bytes to accuracy >= 0.999: no arm" in text
    assert {row["reached"] for row in read_csv(folder / "summary.csv")} == {"0"}


@pytest.mark.usefixtures("no_plots")
def test_faster_but_unreliable_arm_is_not_reported_as_tied(tmp_path: Path) -> None:
    def make_run(cell: Cell) -> FakeRun:
        if cell.settings["consistency"] == "async":
            return FakeRun(metric_rows([0.95 if cell.seed < 3 else 0.5], every_s=1 + 0.01 * cell.seed))
        return FakeRun(metric_rows([0.95], every_s=5 + 0.1 * cell.seed))

    text = (report(tmp_path, TOML, make_run) / "report.md").read_text()
    seconds = next(line for line in text.splitlines() if "Seconds to accuracy >= 0.9: " in line)
    actual = re.search(r"On common seeds, however, it loses to async \((\S+) times as much, 95% CI", seconds)
    assert actual is not None
    assert float(actual[1]) == pytest.approx(math.sqrt(1.01 / 5.1 * 1.02 / 5.2), rel=5e-3)
    assert "async in 2 of 3 runs" in seconds and "from async" not in seconds


@pytest.mark.parametrize(("has_snapshots", "step_s"), [(True, 1.0), (False, 2.0)])
@pytest.mark.usefixtures("no_plots")
def test_reaching_target_in_first_clock_costs_one_step(tmp_path: Path, has_snapshots: bool, step_s: float) -> None:
    """With PEERS, a step costs 1 s and 16 MB / 8. Without, it costs 16 s / 8 clocks and bytes are unknown."""

    def make_run(cell: Cell) -> FakeRun:
        seconds, mb = ((0.0, 0.0, 0.5)[cell.seed - 1], 0.0) if cell.arm == "fast" else (100.0 + cell.seed, 40.0)
        outcome = {"peers": PEERS if has_snapshots else {}, "seconds": 16.0, "clocks": [0, 8]}
        return FakeRun([(seconds, 0, 0, 1.0, mb, mb, "accuracy", 0.95)], outcome=outcome)

    text = (report(tmp_path, TWO_ARMS.replace(str(list(range(12))), "[1, 2, 3]"), make_run) / "report.md").read_text()
    assert f"Seconds to accuracy >= 0.9: fewest for fast, {step_s:g} s (geometric mean). Significantly better" in text
    assert f"slow, {math.prod([101, 102, 103]) ** (1 / 3) / step_s:.3g} times as much" in text
    if has_snapshots:
        assert "Bytes to accuracy >= 0.9: fewest for fast, 2 MB (geometric mean)." in text


@pytest.mark.usefixtures("no_plots")
def test_pair_count_excludes_runs_that_miss_target(tmp_path: Path) -> None:
    def make_run(cell: Cell) -> FakeRun:
        seconds = (1.5 if cell.arm == "slow" else 1.0) * (1 + 0.01 * cell.seed)
        return FakeRun(metric_rows([0.95 if cell.seed < 3 else 0.5 + 0.001 * cell.seed], every_s=seconds))

    text = (report(tmp_path, TWO_ARMS, make_run) / "report.md").read_text()
    assert "Seconds to accuracy >= 0.9: fast reached it in 3 of 12 runs, as many as any other, " in text
    assert "(3 to 12 pairs), by a bootstrap" in text and "below 10 pairs by Student's t" in text
    assert "with fewer than 6 pairs" in text


@pytest.mark.usefixtures("no_plots")
def test_mixed_script_versions_produce_warning(tmp_path: Path) -> None:
    write_sweep(tmp_path, TOML, typical_run)
    results = read_results(tmp_path / "sweep")
    assert report_module.collect_warnings(results) == []
    (tmp_path / "train.py").write_text("edited")
    newer = final_cells(results.experiment, tmp_path, {"bsp": {}})[0]
    write_cell(tmp_path / "sweep", newer, typical_run(newer))
    warnings = report_module.collect_warnings(read_results(tmp_path / "sweep"))
    assert warnings[1:] == ["The results mix different versions of train.py. Rerun the sweep to completion."]


@pytest.mark.usefixtures("no_plots")
def test_best_min_prefers_lower_values(tmp_path: Path) -> None:
    toml = TOML.replace('best = "max"\ntarget = 0.9', 'best = "min"\ntarget = 0.25').replace('"accuracy"', '"loss"')

    def make_run(cell: Cell) -> FakeRun:
        least = {"bsp": 0.2, "async": 0.25}.get(str(cell.settings["consistency"]), 0.4)
        return FakeRun(metric_rows([2.0, least, least + 0.01 * cell.seed], metric="loss", every_s=1 + 0.1 * cell.seed))

    folder = report(tmp_path, toml, make_run)
    actual = {row["arm"]: row for row in read_csv(folder / "summary.csv")}
    assert [actual[arm]["reached"] for arm in ("bsp", "ssp:staleness=3", "async")] == ["3", "0", "3"]
    assert [float(actual["bsp"][f"{name}_median"]) for name in ("final", "best")] == pytest.approx([0.22, 0.2])
    assert "Final loss: lowest for bsp" in (folder / "report.md").read_text()


def test_markdown_keeps_last_line_of_multiline_cell() -> None:
    table = ReportTable(
        "t", ("arm", "why"), (("a", "exit code 1: failed:\n  File 'x'\nValueError: no | such\n\n"), ("b", ""))
    )
    assert markdown(table).splitlines()[2:] == ["| a | ValueError: no \\| such |", "| b |  |"]


@pytest.mark.usefixtures("no_plots")
def test_failed_diverged_and_missing_cells_are_reported_and_excluded(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def make_run(cell: Cell) -> FakeRun | None:
        if cell.settings["consistency"] == "async":
            if cell.seed == 1:
                return FakeRun(metric_rows([0.99]), outcome={"exit_code": 137, "reason": "worker 1 was killed | twice"})
            return FakeRun(metric_rows([0.5, float("nan")])) if cell.seed == 2 else None
        return typical_run(cell)

    folder = report(tmp_path, TOML, make_run)
    output = capsys.readouterr().out
    assert (
        "8 of 9 cells finished" in output and "Incomplete sweep: 1 cell missing" in output and "1 cell failed" in output
    )
    row = read_csv(folder / "summary.csv")[-1]
    assert (row["runs"], row["failed"], row["diverged"], row["final_median"]) == ("1", "1", "1", "")
    text = (folder / "report.md").read_text()
    assert "1 of 3, 1 failed, 1 diverged" in text and "exit code 137: worker 1 was killed \\| twice" in text


@pytest.mark.usefixtures("no_plots")
def test_findings_are_printed_and_comma_names_use_semicolons(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    short = ["downpour:push_every=2,pull_every=2", "async"]

    def make_run(cell: Cell) -> FakeRun:
        return FakeRun(metric_rows([0.5 if cell.settings["consistency"] in short else 0.95 + 0.001 * cell.seed]))

    folder = report(tmp_path, TOML.replace("ssp:staleness=3", short[0]), make_run)
    output = capsys.readouterr().out
    assert "Final accuracy: highest for bsp, on average 0.952. Significantly better" in output
    assert f" Reached by {short[0]} in 0 of 3 runs; async in 0 of 3 runs; only those runs are included.\n" in output
    sentences = [line for line in output.splitlines() if " accuracy" in line]
    assert len(sentences) == 3 and all(sentence in (folder / "report.md").read_text() for sentence in sentences)


@pytest.mark.usefixtures("no_plots")
def test_arms_are_compared_only_under_equal_conditions(tmp_path: Path) -> None:
    toml = TOML.replace("[run]", "[run]\ncompute_s = 0.1").replace(
        "[grid]", '[grid]\nstragglers = ["transient:chance=0.05,factor=8", "persistent:factor=4"]'
    )

    def make_run(cell: Cell) -> FakeRun:
        ended = typical_run(cell)
        if str(cell.settings["stragglers"]).startswith("persistent"):  # only async reaches the target here
            top = 0.99 if cell.settings["consistency"] == "async" else 0.7
            ended.rows = metric_rows([top + 0.001 * cell.seed], every_s=3.0)
        return ended

    text = (report(tmp_path, toml, make_run) / "report.md").read_text()
    first, second = text.split("## Seconds")[0].split("## Results (virtual time, ")[1:]
    assert first.startswith("transient:chance=0.05,factor=8)") and second.startswith("persistent:factor=4)")
    assert "Final accuracy (transient:chance=0.05,factor=8): highest for transient:chance=0.05,factor=8, bsp" in first
    assert "Final accuracy (persistent:factor=4): highest for persistent:factor=4, async" in second
    assert "persistent" not in first and "transient" not in second
    table = text.split("## Seconds to accuracy >= 0.9, by condition (virtual time)")[1].split("## Summary")[0]
    rows = [line.strip("| ").split(" | ") for line in table.strip().splitlines()]
    assert rows[0] == ["arm", "transient:chance=0.05,factor=8", "persistent:factor=4"]
    fourth = ["bsp", f"{4 * 2.04:.4g} [{4 * 2.02:.4g}, {4 * 2.06:.4g}]", "not reached"]  # row 4 hits the target
    assert rows[2] == fourth and rows[4] == ["async", "not reached", "3"]


@pytest.mark.usefixtures("no_plots")
def test_arms_differing_only_in_conditions_share_a_row(tmp_path: Path) -> None:
    grid = '[run]\ncompute_s = 0.1\nconsistency = "bsp"\n'
    toml = TOML.replace("[run]", grid).replace(
        'consistency = ["bsp", "ssp:staleness=3", "async"]', "rate_mbit = [10, 100]"
    )
    rows = metric_rows([0.5, 0.95])
    text = (report(tmp_path, toml, lambda cell: FakeRun(rows)) / "report.md").read_text()
    table = text.split("by condition (virtual time)")[1].split("## Summary")[0].strip().splitlines()
    assert table[:3] == ["| arm | rate_mbit=10 | rate_mbit=100 |", "| --- | --- | --- |", "| e | 2 | 2 |"]


@pytest.mark.usefixtures("no_plots")
def test_tuning_table_marks_selected_candidates(tmp_path: Path) -> None:
    tune = '[tune]\nmetric = "val"\nbest = "max"\nseeds = [7, 8]\ngrid = {lr = [0.1, 0.3, 1.0]}\n'
    toml = TOML.replace("[run]", '[run]\noptimizer = "sgd:lr={lr}"').replace("[report]", tune + "[report]")
    tops = {"bsp": {0.1: 0.5, 0.3: 0.7, 1.0: 0.6}, "async": {0.1: 0.5, 0.3: 0.6, 1.0: 0.8}}

    def make_run(cell: Cell) -> FakeRun:
        if cell.phase == "final":
            return typical_run(cell)
        top = tops[str(cell.settings["consistency"])][float(cell.settings["lr"])] + 0.02 * (cell.seed - 7)
        return FakeRun(metric_rows([top - 0.2, top, top - 0.1], metric="val"))

    chosen: dict[str, Settings] = {"bsp": {"lr": 0.3}, "async": {"lr": 1.0}}
    write_sweep(tmp_path, toml.replace('"ssp:staleness=3", ', ""), make_run, chosen)
    results = read_results(tmp_path / "sweep")
    table = tuning_table(results)
    assert table is not None
    assert table.head == ("arm", "lr=0.1", "lr=0.3", "lr=1")
    assert table.rows == (("bsp", "0.51", "0.71 *", "0.61"), ("async", "0.51", "0.61", "0.81 *"))
    assert table.note.endswith("best value is at its edge: async.")


@pytest.mark.usefixtures("unrendered_plots")
def test_time_axes_are_reported_separately(tmp_path: Path) -> None:
    def make_run(cell: Cell) -> FakeRun:
        ended = typical_run(cell)
        if cell.settings["consistency"] == "bsp":
            ended.axis, ended.outcome["links"] = "wall", "none"
        return ended

    folder = report(tmp_path, TOML, make_run)
    text = (folder / "report.md").read_text()
    virtual, wall = text.split("## Results (wall time)")
    assert "bsp" not in virtual.partition("## Results (virtual time)")[2]
    assert "Links: virtual." in virtual and "Links: none." in wall
    assert {path.name for path in (folder / "figures").iterdir()} == {
        f"{name}-{axis}.pdf" for name in ("curves", "staleness", "time") for axis in ("virtual", "wall")
    }


def test_html_is_self_contained_and_well_formed(tmp_path: Path) -> None:
    toml = TOML.replace('name = "e"', 'name = "e"\ndescription = "<b> & more"').replace(
        "[grid]", "[grid]\nworkers = [2, 4]"
    )
    text = (report(tmp_path, toml, typical_run) / "report.html").read_text()
    root = ET.fromstring(text.removeprefix("<!DOCTYPE html>"))
    assert "http" not in text and "<script" not in text and "&lt;b&gt; &amp; more" in text
    ids = [element.get("id") for element in root.iter() if element.get("id") is not None]
    assert len(ids) == len(set(ids))
    links = [value for element in root.iter() for name, value in element.attrib.items() if name == "href"]
    assert links and all(link[1:] in ids or link.startswith("data:image/png;base64,") for link in links)
    assert len(root.findall(".//figure/svg")) == 2 * 3 + 2  # curves, staleness, time; speed-up, map
    assert {element.tag for element in root.iter()} & {"img", "link", "iframe"} == set()


@pytest.mark.usefixtures("no_plots")
def test_latex_table_is_complete_and_escaped(tmp_path: Path) -> None:
    toml = TOML.replace("[grid]\n", '[[compare]]\nname = "a_b & 50 % <|>"\n[grid]\n')
    lines = (report(tmp_path, toml, typical_run) / "summary.tex").read_text().splitlines()
    rows = [line for line in lines if line.endswith(r"\\")]
    assert len(rows) == 1 + 3 and rows[1].startswith(
        r"a\_b \& 50 \% \textless{}\textbar{}\textgreater{}, bsp & virtual & 3 of 3 & "
    )
    columns = re.search(r"\{tabular\}\{(l+)\}", "\n".join(lines))
    assert columns is not None
    assert {len(re.findall(r"(?<!\\)&", row)) for row in rows} == {len(columns[1]) - 1}
    for name in ("toprule", "midrule", "bottomrule", "end{tabular}"):
        assert lines.count(f"\\{name}") == 1


@pytest.mark.usefixtures("no_plots")
def test_metric_is_averaged_over_ranks_but_any_rank_reaches_target(tmp_path: Path) -> None:
    rows = [
        (float(index), index % 2, index, float(index), 1.0, 0.0, "accuracy", value)
        for index, value in enumerate([0.2, 0.4, 0.9, 0.6])
    ]
    folder = report(tmp_path, TOML, lambda cell: FakeRun(rows))
    row = read_csv(folder / "summary.csv")[0]
    assert float(row["final_median"]) == pytest.approx((0.9 + 0.6) / 2)
    assert float(row["best_median"]) == pytest.approx((0.9 + 0.6) / 2)
    assert float(row["seconds_to_target_median"]) == 2.0
    assert float(row["moved_gb_median"]) == pytest.approx(0.001)  # from the rows, since there are no snapshots


@pytest.mark.usefixtures("no_plots")
def test_unmeasured_bytes_are_not_reported_as_zero(tmp_path: Path) -> None:
    rows = [(1.0, 0, 1, math.nan, math.nan, math.nan, "accuracy", 0.95)]
    folder = report(tmp_path, TOML, lambda cell: FakeRun(rows))
    assert "Bytes to accuracy >= 0.9: not measured for any arm." in (folder / "report.md").read_text()
    row = read_csv(folder / "summary.csv")[0]
    assert (row["reached"], row["mb_to_target_median"], row["commits_to_target_median"]) == ("3", "", "")
    assert row["moved_gb_median"] == "" and float(row["seconds_to_target_median"]) == 1.0


def test_curves_are_plotted_without_byte_counts(tmp_path: Path) -> None:
    rows = [(float(index), 0, 1, math.nan, math.nan, math.nan, "accuracy", 0.5) for index in (1, 2)]
    report(tmp_path, TOML.replace("[1, 2, 3]", "[1]"), lambda cell: FakeRun(rows))
    assert [path.name for path in (tmp_path / "sweep" / "report" / "figures").iterdir()] == ["curves-virtual.pdf"]


@pytest.mark.usefixtures("no_plots")
def test_epoch_time_is_derived_from_logged_epochs(tmp_path: Path) -> None:
    rows = [(2.5 * index, rank, index, 1.0, 1.0, 1.0, "epoch", float(index)) for index in (1, 2, 3) for rank in (0, 1)]
    folder = report(tmp_path, TOML, lambda cell: FakeRun([*metric_rows([0.5]), *rows]))
    assert float(read_csv(folder / "summary.csv")[0]["epoch_s_median"]) == pytest.approx(2.5)


@pytest.mark.usefixtures("unrendered_plots")
def test_out_folder_replaces_old_plots_and_keeps_user_files(tmp_path: Path) -> None:
    out = tmp_path / "out"
    (out / "figures").mkdir(parents=True)
    user_files = ["fig1.pdf", "time-plan.pdf", "curves-virtual-final.pdf"]
    for name in (*user_files, "map-wall.pdf", "curves-emulated-2-part3.pdf", "speedup-virtual.pdf"):
        (out / "figures" / name).write_bytes(b"")
    default_folder = report(tmp_path, TOML.replace("[1, 2, 3]", "[1]"), typical_run, "--out", str(out))
    assert not default_folder.exists()
    assert sorted(path.name for path in out.iterdir()) == [
        "figures", "report.html", "report.md", "summary.csv", "summary.tex",
    ]  # fmt: skip
    generated = ["curves-virtual.pdf", "staleness-virtual.pdf", "time-virtual.pdf"]
    assert sorted(path.name for path in (out / "figures").iterdir()) == sorted(generated + user_files)


def test_non_sweep_folder_gives_one_line_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["report", str(tmp_path)])
    assert ended.value.code == 2
    assert capsys.readouterr().err == (
        f"psctl report: '{tmp_path}' is not a sweep folder: it has no experiment.toml.\n"
    )


def render_markdown(source: str) -> tuple[set[str], str]:
    """Return the elements and the text that an independent parser finds."""
    blocks = MarkdownIt().enable(["table", "strikethrough"]).parse(source)
    inline = [child for block in blocks for child in block.children or ()]
    return {token.type for token in [*blocks, *inline]}, "".join(token.content for token in inline)


@pytest.mark.parametrize(
    "text",
    [
        *("<img src=x>", "[a](b) ![a](b)", "[a]: b", "*a* **b** _c_ __d__", "`a` ~~b~~", "&amp; \\* a|b"),
        *("# a", "> a", "- a", "* a", "---", "1. a", "```"),
    ],
)
def test_markdown_shows_text_literally(text: str) -> None:
    assert render_markdown(escape_markdown(text)) == ({"paragraph_open", "inline", "text", "paragraph_close"}, text)


def test_markdown_source_stays_readable() -> None:
    assert escape_markdown(text := "-1.5 [1, 2] train_loss <= 0.5 *") == text


@pytest.mark.usefixtures("no_plots")
def test_names_are_not_formulas_or_markup(tmp_path: Path) -> None:
    arms = '[[compare]]\nname = "=1+1"\nconsistency = "bsp"\n[[compare]]\nname = "<b>*x*</b>"\nconsistency = "async"\n'
    toml = 'description = "[a](b)"\n' + re.sub(r"\[grid\]\n.*\n", "", TOML) + arms
    folder = report(tmp_path, toml, typical_run)
    assert [row["arm"] for row in read_csv(folder / "summary.csv")] == ["'=1+1", "<b>*x*</b>"]
    elements, text = render_markdown((folder / "report.md").read_text())
    assert "<b>*x*</b>" in text and "[a](b)" in text and not elements & {"html_inline", "em_open", "link_open"}
