"""Report plots. Each function takes arms that share a time axis and returns None if there is no data to plot."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Literal, get_args

import numpy as np

from ps.experiments.arm_comparisons import format_target
from ps.experiments.cells import Settings, expand_arms, format_setting
from ps.experiments.config_file import Best
from ps.experiments.plot_style import WIDTH_IN, RenderedPlot, line_style, plot_style, render_plot
from ps.experiments.results_loader import AXES, Results
from ps.experiments.run_metrics import COSTS, StepBreakdown, curve, staleness, step_breakdown
from ps.experiments.seed_aggregation import ArmSummary, Spread
from ps.experiments.statistics import Curve, band
from ps.metrics import value_of

LINES_MAX = 7  # arms per line plot
MARKERS_PER_LINE = 8  # markers per line
CROPPED_FRACTION = 0.1  # fraction of the worst values that is cropped from the learning curves
GAP = 0.7  # space between two arms' bars, in bar heights
COST_LABELS = {"seconds": "seconds ({axis})", "mb": "MB pushed and pulled", "commits": "updates per slice"}
STEP_COMPONENTS = (  # components of a step: field, label, color, hatch
    ("compute_s", "compute", "#0072B2", ""),
    ("gate_s", "waiting for other workers", "#E69F00", "////"),
    ("rest_s", "communication and other", "#DDDDDD", "...."),
)


Kind = Literal["curves", "staleness", "time", "speedup", "map"]
_PLOT_NAME = re.compile(rf"({'|'.join(get_args(Kind))})-({'|'.join(AXES)})(-\d+)?(-part\d+)?")


def plot_name(kind: Kind, tag: str) -> str:
    """Return a plot's file stem. `tag` is the time axis plus any suffix needed to make the name unique."""
    name = f"{kind}-{tag}"
    assert is_plot_name(name), name
    return name


def is_plot_name(name: str) -> bool:
    """Return whether a file stem has the format that `plot_name` generates."""
    return _PLOT_NAME.fullmatch(name) is not None


def plot_group(group: Sequence[ArmSummary], results: Results, tag: str) -> list[RenderedPlot]:
    """Draw learning curves, staleness and step times for comparable arms. `tag` identifies them in file names."""
    plots: list[RenderedPlot | None] = []
    size = math.ceil(len(group) / math.ceil(len(group) / LINES_MAX))  # spread the arms evenly over the plots
    for page, first in enumerate(range(0, len(group), size)):
        subset, suffix = group[first : first + size], f"-part{page + 1}" if len(group) > size else ""
        plots += [
            plot_learning_curves(subset, results, plot_name("curves", tag + suffix)),
            plot_staleness(subset, results, plot_name("staleness", tag + suffix)),
        ]
    return [plot for plot in (*plots, plot_step_breakdown(group, plot_name("time", tag))) if plot is not None]


def plot_overviews(group: Sequence[ArmSummary], results: Results) -> list[RenderedPlot]:
    """Draw the speedup plot and heatmaps, which span all conditions of one time axis."""
    speed = plot_speedup(group, results, plot_name("speedup", group[0].axis))
    return [*([] if speed is None else [speed]), *plot_heatmaps(group, results)]


def plot_learning_curves(group: Sequence[ArmSummary], results: Results, name: str) -> RenderedPlot | None:
    """Plot the metric against time, bytes and updates, with the median and range over seeds."""
    from matplotlib.figure import Figure

    report, axis = results.experiment.report, group[0].axis
    curves_by_arm = {summary.arm: {cost: _curves(summary, report.metric, cost) for cost in COSTS} for summary in group}
    if not any(by_cost["seconds"] for by_cost in curves_by_arm.values()):
        return None
    with plot_style(name):
        figure = Figure(figsize=(WIDTH_IN, 2.4), layout="constrained")
        panels = figure.subplots(1, len(COSTS), sharey=True)
        for panel, cost in zip(panels, COSTS, strict=True):
            for arm, by_cost in curves_by_arm.items():
                if by_cost[cost]:
                    _draw_band(panel, by_cost[cost], results.arms.index(arm), arm)
            if report.target is not None:
                panel.axhline(report.target, color="0.35", linewidth=0.8, linestyle=(0, (1, 1)))
            panel.set_xlabel(COST_LABELS[cost].format(axis=axis))
            panel.set_xlim(left=0)
        panels[0].set_ylabel(report.metric)
        panels[0].set_ylim(**_y_limit(curves_by_arm, report.best))
        _add_legend(figure, panels[0], 4)
        dotted = "" if report.target is None else f" Dotted: {format_target(report)}."
        caption = (
            f"Line: median over seeds; band: minimum to maximum.{dotted} Finished runs keep their last value. "
            "The worst 10% of values are cropped."
        )
        return render_plot(figure, name, f"{report.metric} over time, bytes and updates", caption)


def _y_limit(curves_by_arm: Mapping[str, Mapping[str, Sequence[Curve]]], best: Best) -> dict[str, float]:
    """Return a y-axis limit that crops the worst values, which would otherwise flatten the curves."""
    value_N = np.concatenate([value_N for by_cost in curves_by_arm.values() for _, value_N in by_cost["seconds"]])
    if best == "max":
        return {"bottom": float(np.quantile(value_N, CROPPED_FRACTION))}
    return {"top": float(np.quantile(value_N, 1 - CROPPED_FRACTION))}


def _curves(summary: ArmSummary, metric: str, cost: str) -> list[Curve]:
    per_run = [curve(run.points.of(metric), cost) for run in summary.runs if run.points is not None]
    return [points for points in per_run if len(points[0])]


def _draw_band(panel: Any, seeds: Sequence[Curve], index: int, label: str) -> None:
    x_N, low_N, median_N, high_N = band(seeds)
    style, every = line_style(index), max(1, len(x_N) // MARKERS_PER_LINE)
    first = index * every // LINES_MAX % every  # stagger the markers so that similar curves stay visible
    panel.plot(x_N, median_N, label=label, markevery=(first, every), drawstyle="steps-post", **style)
    if len(seeds) > 1:
        panel.fill_between(x_N, low_N, high_N, step="post", color=style["color"], alpha=0.18, linewidth=0)


def plot_staleness(group: Sequence[ArmSummary], results: Results, name: str) -> RenderedPlot | None:
    """Plot each arm's staleness distribution over all of its runs."""
    from matplotlib.figure import Figure

    by_arm = {summary.arm: staleness(summary.runs) for summary in group}
    histograms = {arm: histogram for arm, histogram in by_arm.items() if histogram is not None}
    if not histograms:
        return None
    with plot_style(name):
        figure = Figure(figsize=(WIDTH_IN / 2, 2.4), layout="constrained")
        panel = figure.subplots()
        for arm, histogram in histograms.items():
            bucket_N, count_N = np.array(histogram.buckets).T
            stale_N = np.array([value_of(int(bucket)) for bucket in bucket_N])
            panel.plot(stale_N, count_N / histogram.n, label=arm, **line_style(results.arms.index(arm)))
        panel.set_xlabel("staleness: commits between read and apply")
        panel.set_ylabel("fraction of pushes")
        panel.set_ylim(bottom=0)
        _add_legend(figure, panel, 2)
        return render_plot(figure, name, "Staleness", "All pushes of all seeds, with one point per observed staleness.")


def plot_step_breakdown(group: Sequence[ArmSummary], name: str) -> RenderedPlot | None:
    """Plot each worker's step time, split into compute, waiting and communication."""
    from matplotlib.figure import Figure

    rows = [row for summary in group for row in _mean_steps(summary)]
    if not rows:
        return None
    with plot_style(name):
        y_N = np.arange(len(rows)) + GAP * np.cumsum([first for first, *_ in rows])
        figure = Figure(figsize=(WIDTH_IN, 0.9 + 0.17 * y_N[-1]), layout="constrained")
        panel = figure.subplots()
        left_N = np.zeros(len(rows))
        for component, label, color, hatch in STEP_COMPONENTS:
            width_N = np.array([means[component] for *_, means in rows])
            style: dict[str, Any] = {"color": color, "hatch": hatch, "edgecolor": "0.25", "linewidth": 0.4}
            panel.barh(y_N, width_N, left=left_N, label=label, height=0.78, **style)
            left_N = left_N + width_N
        panel.set_yticks(y_N, [label for _, label, _ in rows])
        panel.set_ylim(y_N[-1] + GAP, y_N[0] - GAP)
        panel.grid(axis="y", visible=False)
        panel.tick_params(axis="y", length=0)
        panel.set_xlabel(f"seconds per step ({group[0].axis})")
        panel.set_ylabel("arm and worker")
        _add_legend(figure, panel, 3)
        caption = (
            "Mean over seeds; a step runs from tick to tick. Waiting: a server delayed the pull until another worker "
            "caught up. Communication and other: the remainder, including transfer, encoding and applying updates."
        )
        return render_plot(figure, name, "Step time breakdown", caption)


def _mean_steps(summary: ArmSummary) -> list[tuple[bool, str, dict[str, float]]]:
    """Return one bar per worker: (is the arm's first bar, label, mean seconds per step component)."""
    by_rank: dict[int, list[StepBreakdown]] = defaultdict(list)
    for run in summary.runs:
        for rank, breakdown in step_breakdown(run).items():
            by_rank[rank].append(breakdown)
    return [
        (
            rank == min(by_rank),
            f"{summary.arm}   {rank}" if rank == min(by_rank) else str(rank),
            {
                name: float(np.mean([getattr(breakdown, name) for breakdown in breakdowns]))
                for name, *_ in STEP_COMPONENTS
            },
        )
        for rank, breakdowns in sorted(by_rank.items())
    ]


def plot_speedup(group: Sequence[ArmSummary], results: Results, name: str) -> RenderedPlot | None:
    """Plot the throughput speedup against the number of workers, if the experiment varies it."""
    from matplotlib.figure import Figure

    lines = _throughputs(group, results)
    if not lines:
        return None
    with plot_style(name):
        figure = Figure(figsize=(WIDTH_IN / 2, 2.6), layout="constrained")
        panel = figure.subplots()
        for index, (label, by_workers) in enumerate(lines.items()):
            workers_N = np.array(list(by_workers))
            rate_3N = np.array([(rate.low, rate.median, rate.high) for rate in by_workers.values()]).T
            low_N, median_N, high_N = rate_3N * workers_N[0] / rate_3N[1, 0]
            style = line_style(index)
            panel.plot(workers_N, median_N, label=label, **style)
            panel.fill_between(workers_N, low_N, high_N, color=style["color"], alpha=0.18, linewidth=0)
        counts = sorted({workers for by_workers in lines.values() for workers in by_workers})
        panel.plot(counts, counts, color="0.35", linewidth=0.8, linestyle=(0, (1, 1)), label="ideal")
        panel.set_xticks(counts)
        panel.set_xlabel("workers")
        panel.set_ylabel(f"speedup ({group[0].axis})")
        _add_legend(figure, panel, 2)
        caption = (
            "Total steps per second, relative to the per-worker rate of the smallest cluster. Line: median over "
            "seeds; band: minimum to maximum."
        )
        return render_plot(figure, name, "Speedup by number of workers", caption)


def _throughputs(group: Sequence[ArmSummary], results: Results) -> dict[str, dict[int, Spread]]:
    """Return steps per second by worker count, for each set of arms that differ only in that count."""
    all_arms, grid = expand_arms(results.experiment), results.experiment.grid
    lines: dict[str, dict[int, Spread]] = defaultdict(dict)
    for summary in group:
        arm, settings = all_arms[summary.arm]
        if "workers" in settings:
            others = {n: v for n, v in settings.items() if n != "workers" and len(grid.get(n, ())) > 1}
            label = ", ".join(filter(None, (arm.name, *(format_setting(n, v) for n, v in others.items()))))
            lines[label or "measured"][len(summary.runs[0].outcome.clocks)] = summary.spread("steps_per_s")
    return {label: dict(sorted(by_workers.items())) for label, by_workers in lines.items() if len(by_workers) > 1}


def plot_heatmaps(group: Sequence[ArmSummary], results: Results) -> list[RenderedPlot]:
    """Draw a heatmap of the final metric for each `compare` entry, if the grid varies exactly two settings."""
    varied = [name for name, values in results.experiment.grid.items() if len(values) > 1]
    if len(varied) != 2:
        return []
    by_base: dict[str, list[tuple[Settings, float]]] = defaultdict(list)
    base = expand_arms(results.experiment)
    for summary in group:
        arm, settings = base[summary.arm]
        by_base[arm.name].append((settings, summary.spread("final").median))
    return [_heatmap(cells, varied, arm, index, group, results) for index, (arm, cells) in enumerate(by_base.items())]


def _heatmap(
    cells: Sequence[tuple[Settings, float]],
    varied: Sequence[str],
    arm: str,
    index: int,
    group: Sequence[ArmSummary],
    results: Results,
) -> RenderedPlot:
    from matplotlib.figure import Figure

    rows, columns = (results.experiment.grid[name] for name in varied)
    value_RC = np.full((len(rows), len(columns)), np.nan)
    for settings, value in cells:
        value_RC[rows.index(settings[varied[0]]), columns.index(settings[varied[1]])] = value
    name = plot_name("map", group[0].axis + (f"-{index + 1}" if index else ""))
    metric = results.experiment.report.metric
    with plot_style(name):
        figure = Figure(figsize=(1.6 + 0.75 * len(columns), 1.1 + 0.4 * len(rows)), layout="constrained")
        panel = figure.subplots()
        image = panel.imshow(value_RC, cmap="cividis", aspect="auto")
        middle = (np.nanmin(value_RC) + np.nanmax(value_RC)) / 2 if np.isfinite(value_RC).any() else 0.0
        for (row, column), value in np.ndenumerate(value_RC):
            text = f"{value:.4g}" if np.isfinite(value) else "none"
            color = "white" if value < middle else "black"
            panel.text(column, row, text, ha="center", va="center", color=color, fontsize=7)
        panel.set_xticks(range(len(columns)), [str(value) for value in columns])
        panel.set_yticks(range(len(rows)), [str(value) for value in rows])
        panel.set_xlabel(varied[1])
        panel.set_ylabel(varied[0])
        panel.grid(visible=False)
        figure.colorbar(image, label=f"final {metric}")
        arm_suffix = f" of {arm}" if arm else ""
        return render_plot(
            figure, name, f"Final {metric}{arm_suffix} over {' and '.join(varied)}", "Median over seeds."
        )


def _add_legend(figure: Any, panel: Any, columns: int) -> None:
    handles, labels = panel.get_legend_handles_labels()
    columns = min(columns, len(labels))
    figure.legend(handles, labels, loc="outside lower center", ncols=columns, frameon=False, handlelength=3.2)
