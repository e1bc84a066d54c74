"""Generation of a sweep's report as HTML, Markdown, CSV, LaTeX and PDF figures."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from ps.errors import ConfigError
from ps.experiments.arm_comparisons import Comparison, compare_arms, describe_method, pluralize
from ps.experiments.dependency_check import require_packages
from ps.experiments.plot_style import RenderedPlot
from ps.experiments.plots import is_plot_name, plot_group, plot_overviews
from ps.experiments.results_loader import Results
from ps.experiments.seed_aggregation import AXIS_DESCRIPTIONS, ArmSummary, group_by_axis, group_by_condition, summarize
from ps.experiments.tables import (
    ReportTable,
    condition_table,
    environment_table,
    escape_markdown,
    failure_table,
    finding_table,
    latex,
    markdown,
    resource_table,
    summary_csv,
    summary_table,
    tuning_table,
    waiting_table,
)


@dataclass(frozen=True)
class ReportSection:
    """A report section covering the arms that share a time axis and conditions."""

    title: str
    note: str
    findings: list[Comparison]
    caution: str
    pictures: list[RenderedPlot]


def write_report(results: Results, folder: Path) -> tuple[Path, list[str]]:
    """Write report.html, report.md, summary.csv, summary.tex and figures/*.pdf to `folder`.

    Returns:
        The path of report.html, and one line of text per finding.

    Raises:
        ConfigError: A required package is missing or the folder is not writable.
    """
    require_packages("matplotlib", "jinja2")
    summaries = summarize(results)
    groups = _build_sections(summaries, results)
    try:
        (folder / "figures").mkdir(parents=True, exist_ok=True)
        for old in (folder / "figures").glob("*.pdf"):
            if is_plot_name(old.stem):  # remove an earlier report's plots, but keep the user's files
                old.unlink()
        for group in groups:
            for plot in group.pictures:
                plot.save(folder / "figures")
        tables = _build_tables(summaries, groups, results)
        (folder / "summary.csv").write_text(summary_csv(summaries))
        (folder / "summary.tex").write_text(latex(summary_table(summaries, results)))
        for name in ("report.md", "report.html"):
            (folder / name).write_text(_render(name, results, groups, tables))
    except OSError as error:
        raise ConfigError(f"{folder}: Cannot write the report: {error.strerror or error}") from None
    return folder / "report.html", [finding.sentence for group in groups for finding in group.findings]


def _build_sections(summaries: Sequence[ArmSummary], results: Results) -> list[ReportSection]:
    """Build one section per time axis and condition, plus an overview section for axes with overview plots."""
    sections: list[ReportSection] = []
    for axis, axis_summaries in group_by_axis(summaries).items():
        links = ", ".join(sorted({summary.links for summary in axis_summaries}))
        note = f"Time axis: {AXIS_DESCRIPTIONS[axis]}. Links: {links}."
        conditions = group_by_condition(axis_summaries, results.experiment)
        for number, (condition, group) in enumerate(conditions.items(), start=1):
            tag = axis if len(conditions) == 1 else f"{axis}-{number}"
            title = f"Results ({axis} time{f', {condition}' if condition else ''})"
            comparisons = compare_arms(group, results.experiment.report, condition)
            sections.append(
                ReportSection(title, note, comparisons, describe_method(comparisons), plot_group(group, results, tag))
            )
        if plots := plot_overviews(axis_summaries, results):
            sections.append(ReportSection(f"Overview ({axis} time)", note, [], "", plots))
    return sections


def _build_tables(
    summaries: Sequence[ArmSummary], groups: Sequence[ReportSection], results: Results
) -> list[ReportTable]:
    tables: list[ReportTable | None] = [
        condition_table(axis_summaries, results) for axis_summaries in group_by_axis(summaries).values()
    ]
    tables += [summary_table(summaries, results)] if summaries else []
    tables += [finding_table(finding) for group in groups for finding in group.findings if len(finding.gaps) > 1]
    tables += [tuning_table(results)]
    tables += [failure_table(results)] if results.failures or results.begun else []
    tables += [waiting_table(summaries), resource_table(summaries)]
    tables += [environment_table(results.environment)] if results.environment else []
    return [table for table in tables if table is not None]


def format_progress(results: Results) -> str:
    """Describe the sweep's progress in one sentence."""
    ended = len(results.runs)
    seeds = ", ".join(map(str, results.experiment.seeds))
    return f"{ended} of {ended + results.missing} cells finished; {len(results.arms)} arms, seeds {seeds}."


def collect_warnings(results: Results) -> list[str]:
    """Return the warnings shown at the top of the report about missing, failed or outdated runs."""
    messages = []
    if results.missing:
        messages.append(f"Incomplete sweep: {pluralize(results.missing, 'cell')} missing. Rerun psctl sweep to resume.")
    if results.failures:
        messages.append(
            f"{pluralize(len(results.failures), 'cell')} failed (listed below and excluded from the results)."
        )
    if results.foreign:
        messages.append(
            f"Ignored {pluralize(results.foreign, 'cell')} that the current experiment.toml does not define."
        )
    mixed = "The results mix different versions of {}. Rerun the sweep to completion."
    return messages + [mixed.format(script) for script in results.edited]


def _render(name: str, results: Results, groups: Sequence[ReportSection], tables: Sequence[ReportTable]) -> str:
    from jinja2 import Environment, PackageLoader, StrictUndefined

    loader = PackageLoader("ps.experiments")
    jinja = Environment(
        loader=loader,
        autoescape=name.endswith(".html"),
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
        undefined=StrictUndefined,
    )
    jinja.filters["text"] = escape_markdown
    return jinja.get_template(name).render(
        experiment=results.experiment,
        state=format_progress(results),
        warnings=collect_warnings(results),
        groups=groups,
        tables=tables,
        markdown=markdown,
    )
