"""PNG charts of a comparison, in a light and a dark theme: bar charts of the metrics, and loss curves.

Each --hetero scenario gets a column of panels; each variant has the same colour in all charts.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import cycle
from textwrap import fill
from typing import Any, NamedTuple

from heturun.compare.metrics import Curve
from heturun.compare.table import Aggregate
from heturun.compare.variants import hetero_label

COLOURS = (
    "#4c78a8", "#f58518", "#54a24b", "#e45756", "#b279a2", "#72b7b2", "#9d755d", "#eeca3b", "#ff9da6", "#8e8e8e",
)  # fmt: skip
X_MARGIN = 1.35  # x-axis length relative to the longest bar, to leave space for its label


class Theme(NamedTuple):
    """Background and foreground colours."""

    background: str
    foreground: str


LIGHT = Theme("#ffffff", "#24292f")
DARK = Theme("#16191d", "#d6dbe1")


class Bars(NamedTuple):
    """A row of bar panels: the metric's name and the function that gives a bar's length."""

    name: str
    length: Callable[[Aggregate], float | None]


SPEED = Bars("Throughput (samples/s)", lambda s: s.figures.samples_per_s)
COSTS = (
    Bars("Idle (% of time)", lambda s: _times(s.figures.bubble, 100)),
    Bars("Sync wait (% of time)", lambda s: _times(s.figures.waited, 100)),
    Bars("Data sent (MB)", lambda s: _times(s.figures.sent_bytes, 1e-6)),
    Bars("Peak memory (GB)", lambda s: _times(s.figures.peak_bytes, 1e-9)),
)


class LossChart(NamedTuple):
    """A chart of curves.

    Attributes:
        name: of its file.
        unit, log_scale: the label of the x-axis, and whether that is logarithmic.
        level: a value to mark with a dashed line.
    """

    name: str
    unit: str
    log_scale: bool
    curves: Callable[[Aggregate], Sequence[Curve]]
    title: str = "Training loss"
    level: float | None = None


LOSS_CHARTS = (
    LossChart("losses", "training time (s)", False, lambda s: s.curves),
    LossChart("traffic", "data sent by all workers (MB)", True, lambda s: s.costs),
)


def _times(value: float | None, factor: float) -> float | None:
    return None if value is None else value * factor


def draw_charts(aggregates: Sequence[Aggregate], theme: Theme) -> dict[str, bytes]:
    """Return the PNG of each chart that has data, by name."""
    rows = {"speed": [SPEED], "costs": COSTS}
    drawn = {name: [bars for bars in panels if any(map(bars.length, aggregates))] for name, panels in rows.items()}
    images = {name: draw_bars(aggregates, panels, theme) for name, panels in drawn.items() if panels}
    for chart in (*_target_charts(aggregates), *LOSS_CHARTS):
        if any(chart.curves(aggregate) for aggregate in aggregates):
            images[chart.name] = draw_losses(aggregates, theme, chart)
    return images


def _target_charts(aggregates: Sequence[Aggregate]) -> list[LossChart]:
    """Return the chart of the target's metric against time, if there is a target."""

    def curves(aggregate: Aggregate) -> Sequence[Curve]:
        return aggregate.to_target.curves if aggregate.to_target else ()

    targets = {aggregate.to_target.target for aggregate in aggregates if aggregate.to_target}
    return [
        LossChart("target", "training time (s)", False, curves, f"Validation {target.metric}", target.value)
        for target in targets
    ]


def draw_bars(aggregates: Sequence[Aggregate], rows: Sequence[Bars], theme: Theme) -> bytes:
    """Draw a panel per metric and scenario with a labelled bar per variant; throughput also shows its range."""
    colours = _colours(aggregates)
    columns = _by_hetero(aggregates)
    height = len(rows) * (0.9 + 0.28 * len(colours))
    with _panels(len(rows), len(columns), height=height, theme=theme) as (figure, panels):
        for bars, across in zip(rows, panels, strict=True):
            longest = max(bars.length(aggregate) or 0.0 for aggregate in aggregates)
            for (hetero, here), axes in zip(columns.items(), across, strict=True):
                for aggregate in here:
                    _draw_bar(
                        axes,
                        aggregate,
                        bars,
                        place=list(colours).index(aggregate.label),
                        colour=colours[aggregate.label],
                    )
                axes.set_yticks(range(len(colours)), [fill(label, 28) for label in colours], fontsize=8)
                axes.set_ylim(len(colours) - 0.5, -0.5)
                axes.set_xlim(0, X_MARGIN * longest or 1.0)
                _set_title(axes, bars.name, hetero)
        return _png(figure)


def _draw_bar(axes: Any, aggregate: Aggregate, bars: Bars, *, place: int, colour: str) -> None:
    length = bars.length(aggregate)
    label = " failed" if aggregate.why else ""
    if length is not None:
        axes.barh(place, length, color=colour, height=0.7)
        label = f" {length:,.0f}" if length >= 100 else f" {length:.3g}"
    if bars is SPEED and aggregate.speeds:
        axes.plot([min(aggregate.speeds), max(aggregate.speeds)], [place, place], color="#000000", linewidth=1.2)
        label += f"   {aggregate.speed_up:.2f}x" if aggregate.speed_up is not None else ""
    axes.text(max((length or 0.0, *(aggregate.speeds if bars is SPEED else ()))), place, label, va="center", fontsize=8)


def draw_losses(aggregates: Sequence[Aggregate], theme: Theme, chart: LossChart) -> bytes:
    """Draw a loss or metric against time or traffic: a panel per scenario, a line per variant and round."""
    from matplotlib.ticker import LogLocator

    colours = _colours(aggregates)
    columns = _by_hetero(aggregates)
    lines = {}
    marker = "" if chart.level is None else "."  # a run may have a single validation
    with _panels(1, len(columns), height=3.6, theme=theme) as (figure, panels):
        for (hetero, here), axes in zip(columns.items(), panels[0], strict=True):
            for aggregate in here:
                for curve in chart.curves(aggregate):
                    colour = colours[aggregate.label]
                    (lines[aggregate.label],) = axes.plot(*zip(*curve, strict=True), color=colour, marker=marker)
            if chart.level is not None:
                axes.axhline(chart.level, color=theme.foreground, linestyle="--", linewidth=0.8)
            _set_title(axes, chart.title, hetero)
            axes.set_xlabel(chart.unit, fontsize=8)
            if chart.log_scale:
                axes.set_xscale("log")
                axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
                axes.xaxis.set_major_formatter("{x:,g}")
                axes.xaxis.set_minor_formatter("")
            axes.grid(alpha=0.2)
        figure.legend(lines.values(), lines, loc="outside lower center", ncols=4, frameon=False, fontsize=8)
        return _png(figure)


def _colours(aggregates: Sequence[Aggregate]) -> dict[str, str]:
    return dict(zip(dict.fromkeys(aggregate.label for aggregate in aggregates), cycle(COLOURS), strict=False))


def _by_hetero(aggregates: Sequence[Aggregate]) -> dict[str, list[Aggregate]]:
    return {
        name: [aggregate for aggregate in aggregates if aggregate.hetero == name]
        for name in {aggregate.hetero: 0 for aggregate in aggregates}
    }


def _set_title(axes: Any, what: str, hetero: str) -> None:
    title = f"{what}\n{fill(hetero_label(hetero), 60)}" if hetero else what
    axes.set_title(title, loc="left", fontsize=9)
    axes.tick_params(axis="x", labelsize=7)


@contextmanager
def _panels(rows: int, columns: int, *, height: float, theme: Theme) -> Iterator[tuple[Any, Any]]:
    """Yield an off-screen figure and its grid of axes, which share the y-axis."""
    import matplotlib
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    foreground_keys = ("text.color", "axes.edgecolor", "axes.labelcolor", "xtick.color", "ytick.color")
    style: Any = dict.fromkeys(foreground_keys, theme.foreground) | dict.fromkeys(
        ("figure.facecolor", "axes.facecolor"), theme.background
    )
    style |= {"axes.spines.top": False, "axes.spines.right": False, "text.parse_math": False}
    with matplotlib.rc_context(style):
        figure = Figure(figsize=(2.5 + 4.5 * columns, height), dpi=110, layout="constrained")
        FigureCanvasAgg(figure)
        yield figure, figure.subplots(rows, columns, squeeze=False, sharey=True)


def _png(figure: Any) -> bytes:
    drawn = io.BytesIO()
    figure.savefig(drawn, format="png")
    return drawn.getvalue()
