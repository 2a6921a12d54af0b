"""Draws the bar charts for the README."""

from typing import NamedTuple

import matplotlib
from matplotlib.figure import Figure

from .report import number

# The image needs its own background, because no text color works on both light and dark pages.
BACKGROUND, BORDER, TEXT, OURS, PEERS = "#f6f8fa", "#d0d7de", "#1f2328", "#2f7de1", "#a8b1bb"
# A fixed salt makes the SVG output reproducible.
STYLE = {"font.size": 10, "text.color": TEXT, "ytick.color": TEXT, "svg.hashsalt": "peerbench"}


class Panel(NamedTuple):
    """One chart. `bars` maps each system to its `Spread`, or to None if every run failed."""

    title: str
    unit: str
    bars: dict


def draw(panels, caption, path):
    rows = (len(panels) + 1) // 2
    slots = max(len(panel.bars) for panel in panels)
    with matplotlib.rc_context(STYLE):
        size = (10, rows * (0.6 + 0.3 * slots) + 0.6)
        figure = Figure(size, layout="constrained", facecolor=BACKGROUND, edgecolor=BORDER, linewidth=1.5)
        figure.get_layout_engine().set(w_pad=0.15, h_pad=0.12)
        grid = figure.add_gridspec(rows, 2)
        for index, panel in enumerate(panels):
            _draw_panel(figure.add_subplot(grid[index], frameon=False), panel, slots)
        figure.supxlabel(caption, fontsize=9, linespacing=1.5)
        path.parent.mkdir(exist_ok=True)
        figure.savefig(path, metadata={"Date": None})


def _draw_panel(axes, panel, slots):
    for row, (system, spread) in enumerate(panel.bars.items()):
        label, end = "failed", 0
        if spread:
            axes.barh(row, spread.median, height=0.68, color=OURS if system.is_ours else PEERS)
            axes.hlines(row, spread.low, spread.high, color=TEXT, linewidth=1)
            label, end = f"{number(spread.median)} {panel.unit}", spread.high
        axes.annotate(label, (end, row), xytext=(5, 0), textcoords="offset points", va="center")
    axes.set_title(panel.title, loc="left", fontsize=10, fontweight="bold")
    axes.set_yticks(range(len(panel.bars)), [system.label for system in panel.bars])
    axes.tick_params(length=0, pad=6)
    # Use a linear scale from zero, and leave room for the longest bar's label.
    axes.set(xticks=[], xlim=(0, axes.get_xlim()[1] * 1.3), ylim=(slots - 0.5, -0.5))
