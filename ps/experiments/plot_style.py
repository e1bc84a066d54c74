"""A plot style that suits print, grayscale and color-blind readers, and export to SVG and PDF."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# Okabe and Ito, Color Universal Design, 2008. Yellow is omitted because it is hard to see on white.
COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
DASHES: tuple[Any, ...] = ("-", (0, (5, 1.5)), (0, (5, 1.5, 1, 1.5)), (0, (1.5, 1.2)), (0, (8, 2)))
MARKERS = ("o", "s", "^", "D", "v", "P", "X", "<", "*")
WIDTH_IN = 7.2  # two columns of a paper

_RC: dict[str, Any] = {
    "font.size": 8,
    "axes.titlesize": 8,
    "legend.fontsize": 7.5,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "grid.color": "0.9",
    "grid.linewidth": 0.5,
    "axes.axisbelow": True,
    "lines.linewidth": 1.4,
    "lines.markersize": 5,
    "lines.markeredgewidth": 0.5,
    "lines.markeredgecolor": "white",
    "hatch.linewidth": 0.6,
    "svg.fonttype": "none",
    "pdf.fonttype": 42,  # embed TrueType fonts, as journals require
}


@dataclass(frozen=True)
class RenderedPlot:
    """A figure rendered as SVG and PDF, with its title and caption."""

    name: str  # file stem
    title: str
    caption: str
    svg: str  # for inlining in HTML: no XML header or URLs, and unique element ids
    pdf: bytes

    def save(self, folder: Path) -> None:
        """Write the figure to `folder` as a PDF file."""
        (folder / f"{self.name}.pdf").write_bytes(self.pdf)


@contextmanager
def plot_style(name: str) -> Iterator[None]:
    """Apply the report's matplotlib style and make SVG output deterministic within this context."""
    import matplotlib.style

    rc_params: Any = {**_RC, "svg.hashsalt": name}
    with matplotlib.style.context(["default", rc_params]):  # ignore the user's matplotlibrc
        yield


def line_style(index: int) -> dict[str, Any]:
    """Return the line style of the arm at `index`. Color, dashes and marker each distinguish it from its neighbors."""
    dashes = DASHES[index % len(DASHES)]
    return {"color": COLORS[index % len(COLORS)], "linestyle": dashes, "marker": MARKERS[index % len(MARKERS)]}


def render_plot(figure: Any, name: str, title: str, caption: str) -> RenderedPlot:
    """Render a matplotlib figure as SVG and PDF. Call this inside `plot_style`."""
    svg, pdf = io.StringIO(), io.BytesIO()
    figure.savefig(svg, format="svg", bbox_inches="tight", metadata={"Date": None})
    figure.set_layout_engine("none")  # reuse the layout computed for the SVG
    figure.savefig(pdf, format="pdf", bbox_inches="tight", metadata={"CreationDate": None})
    return RenderedPlot(name, title, caption, _inline(svg.getvalue(), name, title), pdf.getvalue())


def _inline(svg: str, name: str, title: str) -> str:
    svg = svg[svg.index("<svg") :]
    svg = re.sub(r"<metadata>.*?</metadata>", "", svg, flags=re.DOTALL)
    svg = re.sub(r' xmlns(:xlink)?="[^"]*"', "", svg).replace("xlink:href", "href")
    svg = re.sub(r'( id="|href="#|url\(#)', rf"\g<1>{name}-", svg)
    label = title.replace("&", "&amp;").replace('"', "&quot;").replace("<", "&lt;")
    return svg.replace("<svg", f'<svg role="img" aria-label="{label}"', 1).strip()
