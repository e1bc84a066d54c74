"""Report tables and their Markdown, LaTeX and CSV formats."""

from __future__ import annotations

import csv
import io
import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from ps.experiments.arm_comparisons import Comparison, format_target
from ps.experiments.cells import Settings, expand_grid
from ps.experiments.config_file import Tune
from ps.experiments.results_loader import Results
from ps.experiments.run_metrics import COSTS, network_mb, pull_wait_times
from ps.experiments.seed_aggregation import (
    ArmSummary,
    Spread,
    format_settings,
    group_by_condition,
    names_without_conditions,
)
from ps.experiments.sweep_scheduler import score

Row = tuple[str, ...]
COST_HEADERS = {"seconds": "s to target", "mb": "MB to target", "commits": "updates to target"}
SPREADS = ("final", "best", "step_s", "steps_per_s", "moved_gb", "epoch_s")


@dataclass(frozen=True)
class ReportTable:
    """A table of strings whose first column labels the rows. Every row has as many cells as `head`."""

    title: str
    head: Row
    rows: tuple[Row, ...]
    note: str = ""

    def __post_init__(self) -> None:
        assert all(len(row) == len(self.head) for row in self.rows)


def format_spread(spread: Spread) -> str:
    """Format a spread as "median [min, max]", omitting the range if all values are equal."""
    if spread.n == 0:
        return "–"
    if spread.n == 1 or spread.low == spread.high:
        return f"{spread.median:.4g}"
    return f"{spread.median:.4g} [{spread.low:.4g}, {spread.high:.4g}]"


def summary_table(summaries: Sequence[ArmSummary], results: Results) -> ReportTable:
    """Build the main results table: one row per arm, with its metric values and costs."""
    report, seeds = results.experiment.report, len(results.experiment.seeds)
    head = ["arm", "time", "runs", f"final {report.metric}", f"best {report.metric}"]
    head += [] if report.target is None else ["reached", *COST_HEADERS.values()]
    epochs = any(summary.spread("epoch_s").n for summary in summaries)
    head += ["s per step", *(["s per epoch"] if epochs else []), "GB transferred", "restarts"]
    head += ["tuned"] if results.experiment.tune is not None else []
    rows = []
    for summary in summaries:
        failed = f", {summary.failed} failed" if summary.failed else ""
        runs = f"{len(summary.runs)} of {seeds}{failed}{f', {summary.diverged} diverged' if summary.diverged else ''}"
        row = [
            summary.arm,
            summary.axis,
            runs,
            format_spread(summary.spread("final")),
            format_spread(summary.spread("best")),
        ]
        if report.target is not None:
            costs = [format_spread(summary.to_target(cost)) if summary.reached else "not reached" for cost in COSTS]
            row += [f"{summary.reached} of {len(summary.runs)}", *costs]
        row += [
            format_spread(summary.spread("step_s")),
            *([format_spread(summary.spread("epoch_s"))] if epochs else []),
        ]
        row += [format_spread(summary.spread("moved_gb")), str(summary.restarts)]
        row += [format_settings(summary.tuned)] if results.experiment.tune is not None else []
        rows.append(tuple(row))
    note = "Median over seeds [min, max]."
    note += (
        f" Target: {format_target(report)}; costs include only the runs that reached it."
        if report.target is not None
        else ""
    )
    if (tune := results.experiment.tune) is not None:
        candidates = len(list(expand_grid(tune.grid)))
        note += f" Tuned: the best of {candidates} candidates by {tune.metric} ({tune.best}), on separate seeds."
    return ReportTable("Summary", tuple(head), tuple(rows), note)


def condition_table(summaries: Sequence[ArmSummary], results: Results) -> ReportTable | None:
    """Build a table of arms (rows) by conditions (columns). Return None if no arm ran under several conditions."""
    report, names = results.experiment.report, names_without_conditions(results.experiment)
    conditions = group_by_condition(summaries, results.experiment)
    rows: dict[str, dict[str, str]] = {}
    for condition, group in conditions.items():
        for summary in group:
            reached = f" ({summary.reached} of {len(summary.runs)})" if 0 < summary.reached < len(summary.runs) else ""
            time_text = format_spread(summary.to_target("seconds")) + reached if summary.reached else "not reached"
            rows.setdefault(names[summary.arm], {})[condition] = (
                format_spread(summary.spread("final")) if report.target is None else time_text
            )
    if len(conditions) < 2 or all(len(row) < 2 for row in rows.values()):
        return None
    cells = tuple((name, *(row.get(condition, "–") for condition in conditions)) for name, row in rows.items())
    quantity = f"Final {report.metric}" if report.target is None else f"Seconds to {format_target(report)}"
    title = f"{quantity}, by condition ({summaries[0].axis} time)"
    head = (condition or "default" for condition in conditions)
    return ReportTable(title, ("arm", *head), cells, "Median over seeds [min, max].")


def summary_csv(summaries: Sequence[ArmSummary]) -> str:
    """Return the per-arm summary as CSV with full-precision numbers. Missing values are empty."""
    names = [*SPREADS, *(f"{cost}_to_target" for cost in COSTS)]
    head = ["arm", "axis", "links", "runs", "failed", "diverged", "reached", "restarts", "tuned"]
    head += [f"{name}_{statistic}" for name in names for statistic in ("median", "low", "high")]
    text = io.StringIO()
    rows = csv.writer(text, lineterminator="\n")
    rows.writerow(head)
    for summary in summaries:
        counts = (len(summary.runs), summary.failed, summary.diverged, summary.reached, summary.restarts)
        spreads = [*(summary.spread(name) for name in SPREADS), *(summary.to_target(cost) for cost in COSTS)]
        numbers = [number for spread in spreads for number in (spread.median, spread.low, spread.high)]
        tuned = json.dumps(summary.tuned, sort_keys=True)
        labels = map(escape_csv, (summary.arm, summary.axis, summary.links))
        rows.writerow([*labels, *counts, tuned, *("" if math.isnan(n) else n for n in numbers)])
    return text.getvalue()


def escape_csv(text: str) -> str:
    """Prefix an apostrophe to text that a spreadsheet would evaluate as a formula."""
    return f"'{text}" if text.lstrip().startswith(("=", "+", "-", "@")) else text


def tuning_table(results: Results) -> ReportTable | None:
    """Build a table of validation scores by arm and tuning candidate. Return None without tuning runs."""
    scores_by_arm: dict[str, dict[str, list[float]]] = {}
    if (tune := results.experiment.tune) is None:
        return None
    for run in results.runs:
        if run.cell.phase == "tune":
            values = [] if run.points is None or run.problem else run.points.of(tune.metric).value.tolist()
            key = format_settings(run.cell.tuned)
            scores_by_arm.setdefault(run.cell.arm, {}).setdefault(key, []).append(score(values, tune.best))
    if not scores_by_arm:
        return None
    columns = [format_settings(settings) for settings in expand_grid(tune.grid)]
    rows, sign = [], 1 if tune.best == "max" else -1
    for arm, candidates in scores_by_arm.items():
        means = {name: float(np.mean(scores)) for name, scores in candidates.items() if len(scores) == len(tune.seeds)}
        choice = format_settings(results.chosen[arm]) if arm in results.chosen else None
        labels = {name: f"{sign * mean:.4g}" for name, mean in means.items() if math.isfinite(mean)}
        rows.append((arm, *(labels.get(name, "–") + " *" * (name == choice) for name in columns)))
    note = f"Best {tune.metric} of a run, mean over tuning seeds; * marks the selected candidate."
    edge = [arm for arm in scores_by_arm if arm in results.chosen and _is_on_grid_edge(results.chosen[arm], tune)]
    note += f" Consider a wider grid for arms whose best value is at its edge: {'; '.join(edge)}." if edge else ""
    return ReportTable("Tuning", ("arm", *columns), tuple(rows), note)


def _is_on_grid_edge(settings: Settings, tune: Tune) -> bool:
    """Return whether any setting is the smallest or largest of at least three numeric candidates."""
    for name, values in tune.grid.items():
        numbers = [value for value in values if isinstance(value, int | float) and not isinstance(value, bool)]
        if len(numbers) == len(values) > 2 and settings[name] in (min(numbers), max(numbers)):
            return True
    return False


def finding_table(finding: Comparison) -> ReportTable:
    """Build a table of each arm's gap to the best arm."""
    rows = tuple((arm, gap, str(pairs)) for arm, gap, pairs in finding.gaps)
    return ReportTable(
        f"{finding.measure}: gap to {finding.leader}", ("arm", "compared with the leader", "pairs"), rows
    )


def failure_table(results: Results) -> ReportTable:
    """Build a table of the cells that failed or did not finish."""
    reasons = [(run.cell, run.problem or "") for run in results.failures]
    reasons += [(cell, f"unfinished; last output: {last_line or 'none'}") for cell, last_line in results.begun]
    rows = tuple((cell.arm, cell.phase, str(cell.seed), f"cells/{cell.id}", text) for cell, text in reasons)
    head = ("arm", "phase", "seed", "folder", "reason")
    return ReportTable("Failed and unfinished cells", head, rows, "These cells are excluded from the results.")


def waiting_table(summaries: Sequence[ArmSummary]) -> ReportTable | None:
    """Build a table of the mean time each worker waited for each other worker. Return None if none waited."""
    waits = {summary.arm: [pull_wait_times(run) for run in summary.runs] for summary in summaries}
    others = sorted({rank for runs in waits.values() for run in runs for by_other in run.values() for rank in by_other})
    rows = []
    for arm, runs in waits.items():
        for worker in sorted({worker for run in runs for worker in run}):
            means = [np.mean([run.get(worker, {}).get(other, 0.0) for run in runs]) for other in others]
            rows.append((arm, str(worker), *(f"{mean:.3g}" for mean in means)))
    head = ("arm", "worker", *(f"for {other}" if other >= 0 else "for others" for other in others))
    note = "Mean over runs. A worker waits for itself while its own push is being applied."
    return ReportTable("Pull wait time in seconds, by blocking worker", head, tuple(rows), note) if rows else None


def resource_table(summaries: Sequence[ArmSummary]) -> ReportTable | None:
    """Build a table of each process's median CPU, memory and network use. Return None without measurements."""
    rows = []
    for summary in summaries:
        measured = [{peer.replace(":", " "): snapshot for peer, snapshot in run.peers.items()} for run in summary.runs]
        names = {*(name for snapshots in measured for name in snapshots)}
        for name in sorted(names | {name for run in summary.runs for name in run.outcome.processes}):
            uses = [run.outcome.processes[name] for run in summary.runs if name in run.outcome.processes]
            peers = [snapshots[name] for snapshots in measured if name in snapshots]
            columns = (
                [use.cpu_s for use in uses],
                [use.peak_mb for use in uses],
                [network_mb(peer, "sent") for peer in peers],
                [network_mb(peer, "received") for peer in peers],
            )
            rows.append((summary.arm, name, *(f"{np.median(column):.4g}" if column else "–" for column in columns)))
    head = ("arm", "process", "CPU s", "peak MB", "sent MB", "received MB")
    return ReportTable("Processes", head, tuple(rows), "Medians over runs.") if rows else None


def environment_table(environment: Mapping[str, object]) -> ReportTable:
    """Build a table of the hardware and software recorded in environment.json."""
    rows = ((name, value if isinstance(value, str) else json.dumps(value)) for name, value in environment.items())
    return ReportTable("Environment", ("property", "value"), tuple(rows))


_LATEX = {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "–": "--"}
_LATEX |= {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}"}
_LATEX |= {character: f"\\{character}" for character in "&%$#_{}"}


def latex(table: ReportTable) -> str:
    """Format a table as a LaTeX `table` environment. Requires the booktabs package."""
    lines = [[_escape_latex(text) for text in row] for row in (table.head, *table.rows)]
    head, *rows = [" & ".join(line) + r" \\" for line in lines]
    columns = "l" * len(table.head)
    return "\n".join(
        [
            r"\begin{table}",
            r"\centering",
            rf"\begin{{tabular}}{{{columns}}}",
            r"\toprule",
            head,
            r"\midrule",
            *rows,
            r"\bottomrule",
            r"\end{tabular}",
            rf"\caption{{{_escape_latex(table.note)}}}",
            r"\end{table}",
            "",
        ]
    )


def _escape_latex(text: str) -> str:
    return "".join(_LATEX.get(character, character) for character in text)


# Matches only where a character can start markup, so that `train_loss`, `<= 0.5` and `[1, 2]` stay readable as source.
_MARKDOWN = re.compile(
    r"""
    [\\`|~$]
    | \*(?=\S) | (?<=\S)\* | ^\*(?=\ )    # emphasis, list item
    | (?<![^\W_])_ | _(?![^\W_])          # emphasis
    | <(?=[^\s=]) | &(?=\#?\w+;)          # HTML, autolink, entity
    | (?<=\])[(:]                         # link, link definition
    | ^[\#>] | ^[-+](?=[-\ ])             # heading, quote, list item, rule
    | (?<=^\d)[.)](?=\ )                  # numbered list item
    """,
    re.VERBOSE,
)


def markdown(table: ReportTable) -> str:
    """Format a table as GitHub Markdown. Multi-line cells, such as tracebacks, keep only their last line."""
    head, *rows = [[escape_markdown(_last_line(text)) for text in row] for row in (table.head, *table.rows)]
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))


def escape_markdown(text: str) -> str:
    """Return one line of Markdown that renders as `text`."""
    return _MARKDOWN.sub(r"\\\g<0>", " ".join(text.strip().splitlines()))


def _last_line(text: str) -> str:
    return "".join(text.strip().splitlines()[-1:])
