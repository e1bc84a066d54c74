"""Draw the benchmark charts from docs/benchmarks/data/. Run as `python docs/charts.py`.

The first CSV column labels the rows. A plotted cell is `value`, `median [minimum, maximum]`, or `>limit` for a run that
did not reach its target.
"""

from __future__ import annotations

import csv
import hashlib
import re
from dataclasses import dataclass
from pathlib import Path

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

BENCHMARKS = Path(__file__).parent / "benchmarks"
COLOR, BASELINE_COLOR = "#4051b5", "#e08a1e"
BASELINES = ("DDP", "ps-lite", "none", "bsp")  # prefixes of row labels
MARKERS = "sovx^+*D<>1d"  # one per codec


@dataclass(frozen=True)
class Chart:
    """A horizontal bar chart with one panel per CSV column."""

    name: str
    title: str
    columns: tuple[str, ...]
    sort: bool = False

    @property
    def path(self) -> Path:
        return BENCHMARKS / "charts" / f"{self.name}.svg"

    def rows(self) -> list[dict[str, str]]:
        """Read the results in display order."""
        rows = list(csv.DictReader((BENCHMARKS / "data" / f"{self.name}.csv").read_text("utf-8").splitlines()))
        return sorted(rows, key=lambda row: _numbers(row[self.columns[0]])) if self.sort else rows

    def fingerprint(self) -> str:
        """Hash the chart's inputs. Tests compare this, because the SVG itself varies with the Matplotlib version."""
        return hashlib.sha256(repr((self, self.rows())).encode()).hexdigest()

    def draw(self) -> None:
        """Write the SVG file."""
        figure = self.figure(self.rows())
        figure.suptitle(self.title, fontweight="bold", fontsize=11)
        with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": self.name}):
            figure.savefig(self.path, metadata={"Date": None, "Identifier": self.fingerprint()})

    def figure(self, rows: list[dict[str, str]]) -> Figure:
        """Plot the rows."""
        figure = Figure(figsize=(9, 1.1 + 0.25 * len(rows)), layout="constrained")
        figure.subplots(1, len(self.columns), sharex=True, sharey=True)
        for axes, column in zip(figure.axes, self.columns, strict=True):
            for row in reversed(rows):
                _draw_bar(axes, next(iter(row.values())), row[column])
            if len(self.columns) > 1:
                axes.set_title(column, fontsize=10)
            axes.margins(x=0.14, y=0.02)
            axes.spines[["top", "right"]].set_visible(False)
        return figure


class CodecChart(Chart):
    """A scatter plot of the codec grid's runs, with one panel per optimizer and consistency model.

    `columns` names the x and y values.
    """

    def figure(self, rows: list[dict[str, str]]) -> Figure:
        rows = [row for row in rows if row["task"] == "grid"]
        optimizers, models, codecs = (
            list(dict.fromkeys(row[key] for row in rows)) for key in ("optimizer", "consistency", "codec")
        )
        figure = Figure(figsize=(9, 6.5), layout="constrained")
        panels = figure.subplots(len(optimizers), len(models), sharex=True, sharey="row", squeeze=False)
        markers = {}
        for row in rows:
            axes = panels[optimizers.index(row["optimizer"]), models.index(row["consistency"])]
            index, (x, y) = codecs.index(row["codec"]), (float(row[column]) for column in self.columns)
            (markers[row["codec"]],) = axes.semilogx(x, y, MARKERS[index], color=f"C{index}", fillstyle="none")
            axes.set_title(f"{row['consistency']}, {row['optimizer']}", fontsize=10)
            axes.spines[["top", "right"]].set_visible(False)
        panels[0, 0].set_xticks([10, 100, 1000], ["10", "100", "1,000"])
        figure.supxlabel("MB in both directions", fontsize=10)
        figure.legend(markers.values(), markers, loc="outside right center", frameon=False, fontsize=9)
        return figure


def _numbers(cell: str) -> list[float]:
    return [float(number) for number in re.findall(r"-?[\d.]+", cell)]


def _draw_bar(axes: Axes, label: str, cell: str) -> None:
    value, *bounds = _numbers(cell)
    color = BASELINE_COLOR if label.startswith(BASELINES) else COLOR
    whiskers = [[abs(bound - value)] for bound in bounds] or None
    bars = axes.barh(label, value, xerr=whiskers, color=color, alpha=0.35 if cell.startswith(">") else 1)
    axes.bar_label(bars, [cell.split()[0]], padding=4, fontsize=9)


CHARTS = (
    Chart(
        "time_to_accuracy",
        "Seconds to 97% MNIST accuracy: 100 Mbit/s, one straggler (lower is better)",
        ("100 Mbit/s persistent",),
        sort=True,
    ),
    CodecChart("codec_runs", "Fashion-MNIST test accuracy (%) after 120 steps, one point per run", ("mb", "accuracy")),
    Chart("diloco", "Test loss increase over BSP (%)", ("IID", "Split by position", "Split by class")),
    Chart("staleness", "Virtual seconds to 95.5% MNIST accuracy", ("Transient stragglers", "Persistent straggler")),
    Chart("throughput", "Loopback throughput in GB/s (higher is better)", ("1 × 1 MiB", "8 × 4 MiB")),
)

if __name__ == "__main__":
    for chart in CHARTS:
        chart.draw()
        print(chart.path)
