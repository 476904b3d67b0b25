"""The charts of a comparison, in a light and a dark theme: bar charts, and curves of losses and validation metrics.

Each --hetero scenario gets its own panels, on common scales; each variant has the same colour in all charts.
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
from heturun.compare.results import DIVERGED
from heturun.compare.table import MISSING, Aggregate
from heturun.compare.units import BYTES, TIMES, Unit, unit_for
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
    """A row of bar panels: the metric's name, the function that gives a bar's length, and its possible units."""

    name: str
    length: Callable[[Aggregate], float | None]
    units: Sequence[Unit]


SHARE_OF_TIME = (Unit("% of the time", 0.01),)
SPEED = Bars("throughput", lambda s: s.figures.samples_per_s, (Unit("samples/s", 1),))
COSTS = (
    Bars("idle", lambda s: s.figures.bubble, SHARE_OF_TIME),
    Bars("sync wait", lambda s: s.figures.waited, SHARE_OF_TIME),
    Bars("data sent between replicas", lambda s: s.figures.replica_bytes, BYTES),
    Bars("peak memory", lambda s: s.figures.peak_bytes, BYTES),
)


class Axis(NamedTuple):
    """An x-axis of curves: its name, the function that gives a validation's place on it, and its possible units."""

    name: str
    place: Callable[[Validation], float | None]
    units: Sequence[Unit]


NO_UNIT = Unit("", 1)
PER_CENT = Unit("%", 0.01)
TIME = Axis("training time", lambda validation: validation.seconds, TIMES)
EPOCHS = Axis("epochs", lambda validation: validation.epochs, (NO_UNIT,))
TRAFFIC = Axis("data sent between replicas", lambda validation: validation.sent_bytes or None, BYTES)
METRIC_NAMES = {"acc": "accuracy", "acc5": "top-5 accuracy", "ppl": "perplexity"}


class Panel(NamedTuple):
    """A panel of curves.

    Attributes:
        quantity, unit: of its y-axis.
        aggregates: the variants of one scenario.
        curves: returns a variant's curve in each round.
        level: a value to mark with a dashed line.
        is_training: whether the curves are training losses, which are smoothed and have no markers.
    """

    quantity: str
    axis: Axis
    aggregates: Sequence[Aggregate]
    curves: Callable[[Aggregate], Sequence[Curve]]
    level: float | None = None
    is_training: bool = False
    unit: Unit = NO_UNIT

    @property
    def all_curves(self) -> list[Curve]:
        """The curves of all variants and rounds."""
        return [curve for aggregate in self.aggregates for curve in self.curves(aggregate)]


def _axis_label(name: str, unit: Unit) -> str:
    return f"{name} ({unit.name})" if unit.name else name


def draw_charts(aggregates: Sequence[Aggregate], theme: Theme, file_format: str = "png") -> dict[str, bytes]:
    """Return the file of each chart that has data, by name."""
    rows = {"speed": [SPEED], "costs": COSTS}
    drawn = {name: [bars for bars in panels if any(map(bars.length, aggregates))] for name, panels in rows.items()}
    images = {name: draw_bars(aggregates, panels, theme, file_format) for name, panels in drawn.items() if panels}
    for name, grid in _curve_charts(aggregates).items():
        if any(panel.all_curves for row in grid for panel in row):
            images[name] = draw_curves(grid, _colours(aggregates), theme, file_format)
    return images


def _curve_charts(aggregates: Sequence[Aggregate]) -> dict[str, list[list[Panel]]]:
    """Return the rows of panels of each chart of curves, by name."""
    scenarios = list(_by_hetero(aggregates).values())
    target = next((aggregate.to_target.target for aggregate in aggregates if aggregate.to_target), None)

    def validation_panel(metric: str, axis: Axis, here: Sequence[Aggregate]) -> Panel:
        level = target.value if target is not None and target.metric == metric else None
        quantity = f"validation {METRIC_NAMES.get(metric, metric)}"
        curves = partial(_validation_curves, metric, axis)
        return Panel(quantity, axis, here, curves, level, unit=_unit_of(metric, aggregates))

    charts = {}
    if target is not None:
        charts["target"] = [[validation_panel(target.metric, TIME, here) for here in scenarios]]
    for metric in _metrics(aggregates, first=target and target.metric)[:MOST_METRICS]:
        axes = [axis for axis in (TIME, EPOCHS, TRAFFIC) if validation_panel(metric, axis, aggregates).all_curves]
        name = VALIDATION + re.sub(r"[^\w.@-]", "_", metric)[:60]
        charts[name] = [[validation_panel(metric, axis, here) for axis in axes] for here in scenarios]
    for name, axis, curves in (("losses", TIME, attrgetter("curves")), ("traffic", TRAFFIC, attrgetter("costs"))):
        charts[name] = [[Panel("training loss", axis, here, curves, is_training=True) for here in scenarios]]
    return charts


def _unit_of(metric: str, aggregates: Sequence[Aggregate]) -> Unit:
    """Return per cent for an accuracy, unless the user has scaled it already."""
    if not re.search(r"(^|_)acc(uracy|\d*)$", metric):
        return NO_UNIT
    curves = [curve for aggregate in aggregates for curve in _validation_curves(metric, TIME, aggregate)]
    return NO_UNIT if any(value > 1 for _, value in chain(*curves)) else PER_CENT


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


def draw_bars(aggregates: Sequence[Aggregate], rows: Sequence[Bars], theme: Theme, file_format: str) -> bytes:
    """Draw a panel per metric and scenario with a labelled bar per variant; throughput also shows its range."""
    colours = _colours(aggregates)
    columns = _by_hetero(aggregates)
    height = len(rows) * (1.0 + 0.28 * len(colours))
    with _panels(len(rows), len(columns), size=(_width(len(columns)), height), theme=theme) as (figure, panels):
        for bars, across in zip(rows, panels, strict=True):
            longest = max(bars.length(aggregate) or 0.0 for aggregate in aggregates)
            if bars is SPEED:
                longest = max(speed for aggregate in aggregates for speed in aggregate.speeds)
            unit = unit_for(longest, bars.units)
            for (hetero, here), axes in zip(columns.items(), across, strict=True):
                for aggregate in here:
                    _draw_bar(
                        axes,
                        aggregate,
                        bars,
                        unit,
                        place=list(colours).index(aggregate.label),
                        colour=colours[aggregate.label],
                    )
                axes.set_yticks(range(len(colours)), [fill(label, 28) for label in colours], fontsize=8)
                axes.set_ylim(len(colours) - 0.5, -0.5)
                axes.set_xlim(0, X_MARGIN * longest / unit.size or 1.0)
                axes.set_xlabel(_axis_label(bars.name, unit))
                _set_title(axes, hetero)
        return _saved(figure, file_format)


def _draw_bar(axes: Any, aggregate: Aggregate, bars: Bars, unit: Unit, *, place: int, colour: str) -> None:
    length = bars.length(aggregate)
    is_unfinished = aggregate.figures.is_unfinished
    label = " unfinished" if is_unfinished else f" {MISSING}"
    if aggregate.why:
        label = " diverged" if DIVERGED in aggregate.why else " failed"
    if length is not None:
        length /= unit.size
        axes.barh(place, length, color=colour, height=0.7, alpha=0.4 if is_unfinished else 1.0)
        label = f" {length:,.0f}" if length >= 100 else f" {length:.3g}"
        if is_unfinished:
            label += " so far"
    if bars is SPEED and aggregate.speeds:
        axes.plot([min(aggregate.speeds), max(aggregate.speeds)], [place, place], color=axes.title.get_color())
        label += f"   {aggregate.speed_up:.2f}x" if aggregate.speed_up is not None else ""
    axes.text(max((length or 0.0, *(aggregate.speeds if bars is SPEED else ()))), place, label, va="center", fontsize=8)


def draw_curves(grid: Sequence[Sequence[Panel]], colours: Mapping[str, str], theme: Theme, file_format: str) -> bytes:
    """Draw rows of panels, each with a line per variant and round."""
    columns = len(grid[0])
    lines: dict[str, Any] = {}
    size = (_width(columns), 0.5 + 3.1 * len(grid))
    with _panels(len(grid), columns, size=size, theme=theme) as (figure, all_axes):
        for panel, axes in zip(chain(*grid), all_axes.flat, strict=True):
            alike = [other for other in chain(*grid) if other.axis is panel.axis]
            x_unit = _set_x_axis(axes, panel.axis, [curve for other in alike for curve in other.all_curves])
            lines |= _draw_panel(axes, panel, colours, x_unit)
        first = grid[0][0]
        for axes in all_axes[:, 0]:
            axes.set_ylabel(_axis_label(first.quantity, first.unit))
        labels = [label for label in colours if label in lines]
        handles = [lines[label] for label in labels]
        names = [fill(label, 28) for label in labels]
        if first.level is not None:
            for axes in all_axes.flat:
                dashed = axes.axhline(first.level / first.unit.size, color=theme.foreground, ls="--", linewidth=0.8)
            handles.append(dashed)
            names.append("target")
        figure.legend(handles, names, loc="outside lower center", ncols=4, frameon=False, fontsize=8)
        return _saved(figure, file_format)


def _set_x_axis(axes: Any, axis: Axis, curves: Sequence[Curve]) -> Unit:
    """Give a panel the scale that suits these curves, which are those of all scenarios; return its unit."""
    ends = [curve[-1][0] for curve in curves if curve[-1][0] > 0] or [1.0]
    unit = unit_for(max(ends), axis.units)
    axes.set_xlabel(_axis_label(axis.name, unit))
    if axis is TRAFFIC and max(ends) > LOG_SCALE_FROM * min(ends):
        least = min(place for place, _ in chain(*curves) if place > 0)
        axes.set_xscale("log")
        axes.set_xlim(least / unit.size / X_MARGIN, max(ends) / unit.size * X_MARGIN)
        axes.xaxis.set_major_formatter("{x:,g}")
        axes.xaxis.set_minor_formatter("")
    else:
        axes.set_xlim(0, 1.04 * max(ends) / unit.size)
    return unit


def _draw_panel(axes: Any, panel: Panel, colours: Mapping[str, str], x_unit: Unit) -> dict[str, Any]:
    """Draw a panel, and return a line of each variant in it."""
    markers = dict(zip(colours, cycle(MARKERS), strict=False))
    lines = {}
    for aggregate in panel.aggregates:
        label = aggregate.label
        for curve in panel.curves(aggregate):
            places = [place / x_unit.size for place, _ in curve]
            values = [value / panel.unit.size for _, value in curve]
            style: dict[str, Any] = {"color": colours[label], "linewidth": 1.3}
            if not panel.is_training or len(curve) == 1:
                style |= {"marker": markers[label], "markersize": 5, "markevery": 1 + len(curve) // MOST_MARKERS}
                style["fillstyle"] = "none"  # so that equal curves do not hide each other
            elif len(curve) >= SMOOTHED_FROM:
                axes.plot(places, values, color=colours[label], linewidth=0.6, alpha=0.25)
                values = list(smooth(values, window=max(3, len(values) // 30)))
                axes.set_title("moving average", loc="right", fontsize=7)
            (lines[label],) = axes.plot(places, values, **style)
    if not lines:
        axes.text(0.5, 0.5, "no data", transform=axes.transAxes, ha="center", fontsize=9)
    _set_title(axes, panel.aggregates[0].hetero)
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


def _set_title(axes: Any, hetero: str) -> None:
    axes.set_title(fill(hetero_label(hetero), 45), loc="left", fontsize=9)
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
    style |= {"axes.labelsize": 9, "pdf.fonttype": 42}  # publishers refuse the default, Type 3
    with matplotlib.rc_context(style):
        figure = Figure(figsize=size, dpi=DPI, layout="constrained")
        FigureCanvasAgg(figure)
        yield figure, figure.subplots(rows, columns, squeeze=False, sharey=True)


def _saved(figure: Any, file_format: str) -> bytes:
    drawn = io.BytesIO()
    figure.savefig(drawn, format=file_format)
    return drawn.getvalue()
