"""PNG charts of a comparison, in a light and a dark theme: bar charts, and curves of losses and validation metrics.

Each --hetero scenario gets its own panels; each variant has the same colour in all charts.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, cycle
from operator import attrgetter
from textwrap import fill
from typing import Any, NamedTuple

from heturun.compare.metrics import Curve, Validation
from heturun.compare.table import MISSING, Aggregate
from heturun.compare.variants import hetero_label
from pipeline.report.plots import smooth

COLOURS = (
    "#4c78a8", "#f58518", "#54a24b", "#e45756", "#b279a2", "#72b7b2", "#9d755d", "#eeca3b", "#ff9da6", "#8e8e8e",
)  # fmt: skip
MARKERS = "os^Dv<>PX*"  # they tell the variants apart in print
MOST_MARKERS = 25  # on a curve
MOST_METRICS = 8  # that get a chart; the CSV has all
SMOOTHED_FROM = 20  # points of a training loss
LOG_SCALE_FROM = 10  # the ratio between the traffic of two runs
DPI = 200
VALIDATION = "validation-"  # followed by a metric, the name of its chart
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
    Bars("Data sent between replicas (MB)", lambda s: _times(s.figures.replica_bytes, 1e-6)),
    Bars("Peak memory (GB)", lambda s: _times(s.figures.peak_bytes, 1e-9)),
)


class Axis(NamedTuple):
    """An x-axis of validation metrics: its label, and the function that gives a validation's place on it."""

    label: str
    place: Callable[[Validation], float | None]


TIME = Axis("training time (s)", lambda validation: validation.seconds)
EPOCHS = Axis("epochs", lambda validation: validation.epochs)
TRAFFIC = Axis("data sent between replicas (MB)", lambda validation: validation.sent_bytes / 1e6 or None)


class Panel(NamedTuple):
    """A panel of curves.

    Attributes:
        aggregates: the variants of one scenario.
        curves: returns a variant's curve in each round.
        level: a value to mark with a dashed line.
        is_training: whether the curves are training losses, which are smoothed and have no markers.
    """

    title: str
    axis: Axis
    aggregates: Sequence[Aggregate]
    curves: Callable[[Aggregate], Sequence[Curve]]
    level: float | None = None
    is_training: bool = False

    @property
    def has_data(self) -> bool:
        return any(map(self.curves, self.aggregates))


def _times(value: float | None, factor: float) -> float | None:
    return None if value is None else value * factor


def draw_charts(aggregates: Sequence[Aggregate], theme: Theme) -> dict[str, bytes]:
    """Return the PNG of each chart that has data, by name."""
    rows = {"speed": [SPEED], "costs": COSTS}
    drawn = {name: [bars for bars in panels if any(map(bars.length, aggregates))] for name, panels in rows.items()}
    images = {name: draw_bars(aggregates, panels, theme) for name, panels in drawn.items() if panels}
    for name, grid in _curve_charts(aggregates).items():
        if any(panel.has_data for row in grid for panel in row):
            images[name] = draw_curves(grid, _colours(aggregates), theme)
    return images


def _curve_charts(aggregates: Sequence[Aggregate]) -> dict[str, list[list[Panel]]]:
    """Return the rows of panels of each chart of curves, by name."""
    scenarios = list(_by_hetero(aggregates).values())
    target = next((aggregate.to_target.target for aggregate in aggregates if aggregate.to_target), None)

    def validation_panel(metric: str, axis: Axis, here: Sequence[Aggregate]) -> Panel:
        level = target.value if target is not None and target.metric == metric else None
        return Panel(f"Validation {metric}", axis, here, partial(_validation_curves, metric, axis), level)

    charts = {}
    if target is not None:
        charts["target"] = [[validation_panel(target.metric, TIME, here) for here in scenarios]]
    for metric in _metrics(aggregates, first=target and target.metric)[:MOST_METRICS]:
        axes = [axis for axis in (TIME, EPOCHS, TRAFFIC) if validation_panel(metric, axis, aggregates).has_data]
        name = VALIDATION + re.sub(r"[^\w.@-]", "_", metric)[:60]
        charts[name] = [[validation_panel(metric, axis, here) for axis in axes] for here in scenarios]
    for name, axis, curves in (("losses", TIME, attrgetter("curves")), ("traffic", TRAFFIC, attrgetter("costs"))):
        charts[name] = [[Panel("Training loss", axis, here, curves, is_training=True) for here in scenarios]]
    return charts


def _metrics(aggregates: Sequence[Aggregate], *, first: str | None) -> list[str]:
    """Return the names of the validations' metrics."""
    names: dict[str, None] = {}
    for aggregate in aggregates:
        for validations in aggregate.validations:
            names |= dict.fromkeys(validations[-1].metrics)
    return sorted(names, key=lambda name: name != first)


def _validation_curves(metric: str, axis: Axis, aggregate: Aggregate) -> list[Curve]:
    curves: list[Curve] = []
    for validations in aggregate.validations:
        curve = []
        for validation in validations:
            place = axis.place(validation)
            if place is not None and metric in validation.metrics:
                curve.append((place, validation.metrics[metric]))
        if curve:
            curves.append(curve)
    return curves


def draw_bars(aggregates: Sequence[Aggregate], rows: Sequence[Bars], theme: Theme) -> bytes:
    """Draw a panel per metric and scenario with a labelled bar per variant; throughput also shows its range."""
    colours = _colours(aggregates)
    columns = _by_hetero(aggregates)
    height = len(rows) * (0.9 + 0.28 * len(colours))
    with _panels(len(rows), len(columns), size=(_width(len(columns)), height), theme=theme) as (figure, panels):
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
    label = " failed" if aggregate.why else f" {MISSING}"
    if length is not None:
        axes.barh(place, length, color=colour, height=0.7)
        label = f" {length:,.0f}" if length >= 100 else f" {length:.3g}"
    if bars is SPEED and aggregate.speeds:
        axes.plot([min(aggregate.speeds), max(aggregate.speeds)], [place, place], color=axes.title.get_color())
        label += f"   {aggregate.speed_up:.2f}x" if aggregate.speed_up is not None else ""
    axes.text(max((length or 0.0, *(aggregate.speeds if bars is SPEED else ()))), place, label, va="center", fontsize=8)


def draw_curves(grid: Sequence[Sequence[Panel]], colours: Mapping[str, str], theme: Theme) -> bytes:
    """Draw rows of panels, each with a line per variant and round."""
    columns = len(grid[0])
    lines: dict[str, Any] = {}
    size = (_width(columns), 0.5 + 3.1 * len(grid))
    with _panels(len(grid), columns, size=size, theme=theme) as (figure, all_axes):
        for panel, axes in zip(chain(*grid), all_axes.flat, strict=True):
            lines |= _draw_panel(axes, panel, colours, theme)
        labels = [label for label in colours if label in lines]
        handles = [lines[label] for label in labels]
        names = [fill(label, 28) for label in labels]
        figure.legend(handles, names, loc="outside lower center", ncols=4, frameon=False, fontsize=8)
        return _png(figure)


def _draw_panel(axes: Any, panel: Panel, colours: Mapping[str, str], theme: Theme) -> dict[str, Any]:
    """Draw a panel, and return a line of each variant in it."""
    markers = dict(zip(colours, cycle(MARKERS), strict=False))
    title = panel.title
    lines = {}
    ends = []
    for aggregate in panel.aggregates:
        label = aggregate.label
        for curve in panel.curves(aggregate):
            places, values = zip(*curve, strict=True)
            ends.append(places[-1])
            style: dict[str, Any] = {"color": colours[label], "linewidth": 1.3}
            if not panel.is_training or len(curve) == 1:
                style |= {"marker": markers[label], "markersize": 5, "markevery": 1 + len(curve) // MOST_MARKERS}
                style["fillstyle"] = "none"  # so that equal curves do not hide each other
            elif len(curve) >= SMOOTHED_FROM:
                axes.plot(places, values, color=colours[label], linewidth=0.6, alpha=0.25)
                values = tuple(smooth(values, window=max(3, len(values) // 30)))
                title = f"{panel.title}, with its moving average"
            (lines[label],) = axes.plot(places, values, **style)
    if panel.level is not None:
        axes.axhline(panel.level, color=theme.foreground, linestyle="--", linewidth=0.8)
        title += " (dashed: the target)"
    _set_title(axes, title, panel.aggregates[0].hetero)
    axes.set_xlabel(panel.axis.label, fontsize=9)
    if panel.axis is TRAFFIC and ends and max(ends) > LOG_SCALE_FROM * min(ends):
        axes.set_xscale("log")
        axes.xaxis.set_major_formatter("{x:,g}")
        axes.xaxis.set_minor_formatter("")
    else:
        axes.set_xlim(left=0)
    axes.grid(alpha=0.2)
    return lines


def _width(columns: int) -> float:
    """Return the width of a figure, in inches."""
    return 4.0 + 3.0 * columns if columns < 3 else 4.0 * columns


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
    axes.tick_params(labelsize=8)


@contextmanager
def _panels(rows: int, columns: int, *, size: tuple[float, float], theme: Theme) -> Iterator[tuple[Any, Any]]:
    """Yield an off-screen figure of this size in inches, and its grid of axes, which share the y-axis."""
    import matplotlib
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    foreground_keys = ("text.color", "axes.edgecolor", "axes.labelcolor", "xtick.color", "ytick.color")
    style: Any = dict.fromkeys(foreground_keys, theme.foreground) | dict.fromkeys(
        ("figure.facecolor", "axes.facecolor"), theme.background
    )
    style |= {"axes.spines.top": False, "axes.spines.right": False, "text.parse_math": False}
    with matplotlib.rc_context(style):
        figure = Figure(figsize=size, dpi=DPI, layout="constrained")
        FigureCanvasAgg(figure)
        yield figure, figure.subplots(rows, columns, squeeze=False, sharey=True)


def _png(figure: Any) -> bytes:
    drawn = io.BytesIO()
    figure.savefig(drawn, format="png")
    return drawn.getvalue()
