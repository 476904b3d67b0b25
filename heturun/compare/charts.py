"""The charts of a comparison, in a light and a dark theme: bar charts, and curves of losses and validation metrics.

Each scenario gets its own panels, on common scales; each variant has the same colour, marker and dashes in all charts.
The speeds and costs of a sweep are a line per variant instead.
"""

import io
import math
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, cycle
from operator import attrgetter
from statistics import median
from textwrap import fill
from typing import Any, NamedTuple

import numpy as np

from heturun.compare.bands import band_of
from heturun.compare.metrics import Curve, Validation
from heturun.compare.scenarios import scenario_number, scenario_title
from heturun.compare.sweep import ideal_speeds, sweep_axis
from heturun.compare.table import Aggregate, speed_unit, why_no_result
from heturun.compare.units import NO_UNIT, PER_CENT, Unit, Units
from pipeline.core.target import Target
from pipeline.report.plots import LEAST_ACCURACY_SPAN, save_figure, smooth, widened

COLOURS = (
    "#4c78a8", "#f58518", "#54a24b", "#e45756", "#b279a2", "#72b7b2", "#9d755d", "#eeca3b", "#ff9da6", "#8e8e8e",
)  # fmt: skip
MARKERS = "os^Dv<>PX*"  # markers tell the variants apart in print
LINES = ("-", "--", "-.", (0, (8, 2)), (0, (6, 1, 1, 1, 1, 1)), (0, (2, 4)), (0, (8, 2, 3, 2)))  # and so do these
COLUMN_INCHES = 3.3  # width of a paper's column
MOST_MARKERS = 25  # most markers on one curve
MOST_METRICS = 8  # most metrics that get a chart; the CSV has all metrics
SMOOTHED_FROM = 20  # a training loss with at least this many points is smoothed
LOG_SCALE_FROM = 10  # the traffic axis is logarithmic if two runs' traffic differs by more than this factor
DPI = 200
VALIDATION = "validation-"  # a chart of a metric is named by this prefix and the metric
TIME_TO_TARGET = "time-to-target"  # name of a chart
X_MARGIN = 1.35  # x-axis length relative to the longest bar, to leave space for its label
NARROW_X_MARGIN = 1.7  # the same in a paper's column
MOST_TICKS = 10
MOST_COLUMNS = 3  # most scenarios side by side; further scenarios go below


class Theme(NamedTuple):
    """Background and foreground colours."""

    background: str
    foreground: str


LIGHT = Theme("#ffffff", "#24292f")
DARK = Theme("#16191d", "#d6dbe1")


class Bars(NamedTuple):
    """A row of bar panels.

    Attributes:
        values: gives a variant's figure in each round, or their median; infinity is a missed target.
        ratio: gives a variant's ratio to the first variant, if the chart shows ratios.
        as_dots: whether to draw dots on an axis that need not start at 0, for figures that differ little.
    """

    name: str
    unit: Unit
    values: Callable[[Aggregate], Sequence[float]]
    ratio: Callable[[Aggregate], float | None] = lambda aggregate: None
    as_dots: bool = False


class Axis(NamedTuple):
    """An x-axis of curves: its name, and the functions that give a validation's x value and the axis's unit."""

    name: str
    place: Callable[[Validation], float | None]
    unit: Callable[[Units], Unit]


SHARE_OF_TIME = Unit("% of the time", 0.01)
TIME = Axis("training time", lambda validation: validation.seconds, attrgetter("time"))
EPOCHS = Axis("epochs", lambda validation: validation.epochs, lambda units: NO_UNIT)
TRAFFIC = Axis("data sent between replicas", lambda validation: validation.sent_bytes or None, attrgetter("traffic"))
METRIC_NAMES = {"acc": "accuracy", "acc5": "top-5 accuracy", "ppl": "perplexity"}


class Panel(NamedTuple):
    """A panel of curves.

    Attributes:
        quantity, unit: the name and the unit of the y-axis.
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


def draw_charts(aggregates: Sequence[Aggregate], theme: Theme, file_format: str = "png") -> dict[str, bytes]:
    """Return the file of each chart that has data, by name."""
    if not aggregates:
        return {}
    images = {}
    for name, rows in _bar_charts(aggregates).items():
        if name != TIME_TO_TARGET and rows and sweep_axis(aggregates):
            images[name] = draw_sweep(aggregates, rows, theme, file_format)
        elif rows:
            images[name] = draw_bars(aggregates, _by_scenario(aggregates), rows, theme, file_format)
    for name, grid in _curve_charts(aggregates).items():
        if any(panel.all_curves for row in grid for panel in row):
            images[name] = draw_curves(grid, _colours(aggregates), theme, file_format)
    return images


def draw_panels(aggregates: Sequence[Aggregate], names: Collection[str]) -> dict[str, bytes]:
    """Return each panel of the charts with these `names` as a PDF for a paper's column, numbered within its chart."""
    if not names:
        return {}
    drawings: dict[str, list[Callable[..., bytes]]] = {}
    for name, rows in _bar_charts(aggregates).items():
        if name != TIME_TO_TARGET and sweep_axis(aggregates):
            drawings[name] = [partial(draw_sweep, aggregates, [bars]) for bars in rows]
        else:
            scenarios = _by_scenario(aggregates)
            drawings[name] = [partial(draw_bars, aggregates, [here], [bars]) for bars in rows for here in scenarios]
    for name, grid in _curve_charts(aggregates).items():
        panels = [panel for panel in chain(*grid) if panel.all_curves]
        drawings[name] = [partial(draw_curves, [[panel]], _colours(aggregates)) for panel in panels]
    return {
        f"{name}-{number}": draw(LIGHT, "pdf", is_narrow=True)
        for name in names
        for number, draw in enumerate(drawings[name], 1)
    }


def _bar_charts(aggregates: Sequence[Aggregate]) -> dict[str, list[Bars]]:
    """Return the rows of each bar chart that have data, by name."""
    first = aggregates[0]
    units = first.units
    speed = [Bars("throughput", speed_unit(first), attrgetter("speeds"), attrgetter("speed_up"))]
    if all(aggregate.figures.progress for aggregate in aggregates if aggregate.speeds):
        speed.append(Bars("progress", speed_unit(first), partial(_figure, "progress")))
    to_target = []
    if first.to_target is not None:
        target = first.to_target.target
        metric = METRIC_NAMES.get(target.metric, target.metric)
        speed.append(Bars(f"final {metric}", units.of_metric(target.metric), _final_values, as_dots=True))
        goal = describe_target(target, units)
        to_target.append(Bars(f"time to {goal}", units.time, _seconds_to_target, attrgetter("to_target.times_sooner")))
    costs = [
        Bars("idle", SHARE_OF_TIME, partial(_figure, "bubble")),
        Bars("sync wait", SHARE_OF_TIME, partial(_figure, "waited")),
        Bars(TRAFFIC.name, units.traffic, partial(_figure, "replica_bytes")),
        Bars("peak memory", units.memory, partial(_figure, "peak_bytes")),
    ]
    charts = {"speed": speed, TIME_TO_TARGET: to_target, "costs": costs}
    return {
        name: [bars for bars in rows if any(any(bars.values(aggregate)) for aggregate in aggregates)]
        for name, rows in charts.items()
    }


def describe_target(target: Target, units: Units) -> str:
    """Return a text such as "accuracy ≥ 75 %"."""
    condition = units.target(target).removeprefix(target.metric)
    return METRIC_NAMES.get(target.metric, target.metric) + condition.replace(">=", "≥").replace("<=", "≤")


def _seconds_to_target(aggregate: Aggregate) -> list[float]:
    return [] if aggregate.to_target is None else list(aggregate.to_target.seconds.values())


def _final_values(aggregate: Aggregate) -> list[float]:
    """Return the target's metric at the end of each round; NaN where the run has diverged."""
    return [] if aggregate.to_target is None else aggregate.to_target.final_values


def _figure(name: str, aggregate: Aggregate) -> list[float]:
    value = getattr(aggregate.figures, name)
    return [] if value is None else [value]


def _curve_charts(aggregates: Sequence[Aggregate]) -> dict[str, list[list[Panel]]]:
    """Return the rows of panels of each chart of curves, by name."""
    scenarios = _by_scenario(aggregates)
    rows = _in_rows(scenarios)
    target = next((aggregate.to_target.target for aggregate in aggregates if aggregate.to_target), None)

    def validation_panel(metric: str, axis: Axis, here: Sequence[Aggregate]) -> Panel:
        level = target.value if target is not None and target.metric == metric else None
        quantity = f"validation {METRIC_NAMES.get(metric, metric)}"
        curves = partial(_validation_curves, metric, axis)
        return Panel(quantity, axis, here, curves, level, unit=here[0].units.of_metric(metric))

    charts = {}
    if target is not None:
        charts["target"] = [[validation_panel(target.metric, TIME, here) for here in row] for row in rows]
    for metric in _metrics(aggregates, first=target and target.metric)[:MOST_METRICS]:
        axes = [axis for axis in (TIME, EPOCHS, TRAFFIC) if validation_panel(metric, axis, aggregates).all_curves]
        name = VALIDATION + re.sub(r"[^\w.@-]", "_", metric)[:60]
        charts[name] = [[validation_panel(metric, axis, here) for axis in axes] for here in scenarios]
    for name, axis, curves in (("losses", TIME, attrgetter("curves")), ("traffic", TRAFFIC, attrgetter("costs"))):
        charts[name] = [[Panel("training loss", axis, here, curves, is_training=True) for here in row] for row in rows]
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


def draw_sweep(
    aggregates: Sequence[Aggregate], rows: Sequence[Bars], theme: Theme, file_format: str, *, is_narrow: bool = False
) -> bytes:
    """Draw a panel per metric, with a line per variant over the scenarios' numbers: its medians, and their ranges."""
    colours = _colours(aggregates)
    places = {row.scenario: scenario_number(row.scenario) or 0.0 for row in aggregates}
    ordered = sorted(aggregates, key=lambda row: places[row.scenario])
    ideal = ideal_speeds(aggregates)
    size = (COLUMN_INCHES, 2.2 + _legend_inches(colours)) if is_narrow else (_width(len(rows)), 3.8)
    with _panels(1, len(rows), size=size, theme=theme, is_narrow=is_narrow, shares_y=False) as (figure, panels):
        lines: dict[str, Any] = {}
        for bars, axes in zip(rows, panels[0], strict=True):
            for label in colours:
                points = [(places[row.scenario], *_range_of(row, bars)) for row in ordered if row.label == label]
                x, least, middle, most = np.array(points).T
                axes.vlines(x, least, most, color=colours[label], linewidth=1)
                (lines[label],) = axes.plot(x, middle, **_line_style(label, colours, has_markers=True))
            if ideal and bars.name == "throughput":
                x, y = zip(*sorted((places[scenario], speed) for scenario, speed in ideal.items()), strict=True)
                (lines["ideal"],) = axes.plot(x, y, ":", color=theme.foreground, linewidth=1)
            if len(places) <= MOST_TICKS and _are_apart(places.values()):
                axes.set_xticks(list(places.values()), [f"{place:g}" for place in places.values()])
            if not bars.as_dots:
                axes.set_ylim(0, 1.04 * axes.get_ylim()[1])
            axes.set_ylim(*_wide_enough(axes.get_ylim(), bars.unit))
            axes.set(xlabel=sweep_axis(aggregates), ylabel=fill(bars.unit.after(bars.name), 24 if is_narrow else 48))
            axes.grid(alpha=0.2)
        if aggregates[0].figures.is_simulated and "simulated" not in rows[0].unit.name:
            panels[0, 0].set_title("Simulated", loc="left")
        _add_legend(figure, lines, columns=len(rows), is_narrow=is_narrow)
        return _saved(figure, file_format)


def _are_apart(places: Collection[float]) -> bool:
    """Return whether an axis has room for a label at each of these places."""
    return bool(np.diff(sorted(places)).min() * MOST_TICKS >= max(places) - min(places))


def _range_of(aggregate: Aggregate, bars: Bars) -> tuple[float, float, float]:
    """Return the least, the median and the largest of a variant's values; NaN leaves a gap in its line."""
    values = [value / bars.unit.size for value in bars.values(aggregate)]
    if not values or not all(map(math.isfinite, values)):
        return math.nan, math.nan, math.nan
    return min(values), median(values), max(values)


def draw_bars(
    aggregates: Sequence[Aggregate],
    scenarios: Sequence[list[Aggregate]],
    rows: Sequence[Bars],
    theme: Theme,
    file_format: str,
    *,
    is_narrow: bool = False,
) -> bytes:
    """Draw a panel per metric and scenario, with a labelled bar per variant: its median, and a line for its range.

    The scales suit all `aggregates`, of which `scenarios` may be a part.
    """
    colours = _colours(aggregates)
    grid = [(bars, row) for row in _in_rows(scenarios) for bars in rows]
    columns = len(grid[0][1])
    size = (COLUMN_INCHES if is_narrow else _width(columns), len(grid) * (0.9 + 0.25 * len(colours)))
    has_rounds = any(len(aggregate.speeds) > 1 for aggregate in aggregates)
    with _panels(len(grid), columns, size=size, theme=theme, is_narrow=is_narrow) as (figure, panels):
        remarks = ["Simulated."] if aggregates[0].figures.is_simulated else []
        if has_rounds and any(bars.ratio(aggregate) for bars in rows for aggregate in aggregates):
            remarks.append("A factor is the median of the rounds' own factors.")
        if remarks:
            figure.supxlabel(" ".join(remarks), fontsize=7)
        for (bars, row), across in zip(grid, panels, strict=True):
            values = [value for aggregate in aggregates for value in bars.values(aggregate)]
            finite = [value / bars.unit.size for value in values if math.isfinite(value)]
            limits = _x_limits(finite, bars, margin=NARROW_X_MARGIN if is_narrow else X_MARGIN)
            for here, axes in zip(row, across, strict=False):
                for aggregate in here:
                    place = list(colours).index(aggregate.label)
                    _draw_bar(axes, aggregate, bars, place=place, colour=colours[aggregate.label], left=limits[0])
                axes.set_yticks(range(len(colours)), [fill(label, 16 if is_narrow else 28) for label in colours])
                axes.set_ylim(len(colours) - 0.5, -0.5)
                axes.set_xlim(*limits)
                axes.set_xlabel(bars.unit.after(bars.name))
                if bars is rows[0]:
                    _set_title(axes, here[0].scenario, is_narrow=is_narrow)
            _hide(across[len(row) :])
        return _saved(figure, file_format)


def _x_limits(values: Sequence[float], bars: Bars, *, margin: float) -> tuple[float, float]:
    """Return the ends of an x-axis that holds these finite values and their labels."""
    right = max(values, default=0.0)
    left = 0.0
    if bars.as_dots and values:
        spread = right - min(values) or abs(right) or 1.0
        left = min(values) - (X_MARGIN - 1) * spread
    return _wide_enough((left, left + ((X_MARGIN if bars.as_dots else margin) * (right - left) or 1.0)), bars.unit)


def _wide_enough(limits: tuple[float, float], unit: Unit) -> tuple[float, float]:
    """Return the limits of an axis; those of an accuracy are at least five points apart."""
    return widened(limits, LEAST_ACCURACY_SPAN / unit.size if unit == PER_CENT else 0.0)


def _draw_bar(axes: Any, aggregate: Aggregate, bars: Bars, *, place: int, colour: str, left: float) -> None:
    values = [value / bars.unit.size for value in bars.values(aggregate)]
    reached = list(filter(math.isfinite, values))
    end = left
    dot: tuple[float, int] | None = None
    if values and not any(map(math.isnan, values)) and median(values) < math.inf:
        end = max(reached)
        style: dict[str, Any] = {"color": colour, "alpha": 0.4 if aggregate.figures.is_unfinished else 1.0}
        if aggregate.figures.uncompressed:
            style |= {"fill": False, "hatch": "////"}
        if bars.as_dots:
            dot = (median(values), place)
            axes.plot(*dot, "o", color=colour, zorder=3)
        else:
            axes.barh(place, median(values), height=0.7, **style)
        if len(reached) > 1:
            axes.plot([min(reached), end], [place, place], "|-", color=axes.title.get_color(), linewidth=1)
    label = _bar_label(aggregate, values, bars)
    font: dict[str, Any] = {"linespacing": 0.9}
    if dot is None:
        axes.annotate(label, (end, place), (6, 0), textcoords="offset points", va="center", **font)
    else:  # above the dot, since a label beyond the whisker would be read against the wrong value
        axes.annotate(label, dot, (0, 4), textcoords="offset points", ha="center", va="bottom", **font)


def _bar_label(aggregate: Aggregate, values: Sequence[float], bars: Bars) -> str:
    is_unfinished = aggregate.figures.is_unfinished
    if not values:
        return why_no_result(aggregate)
    if diverged := sum(map(math.isnan, values)):
        return "diverged" if diverged == len(values) else f"diverged in {diverged} of {len(values)}"
    parts = []
    length = median(values)
    if length < math.inf:
        digits = 4 if bars.as_dots and length < 10 else 3  # the dots' axis spreads out close losses
        number = f"{length:,.0f}" if length >= 100 else f"{length:.{digits}g}"
        parts.append(f"{number} so far" if is_unfinished else number)
    if (ratio := bars.ratio(aggregate)) is not None:
        parts.append(f"{ratio:.2f}x")
    if misses := values.count(math.inf):
        parts.append("missed" if misses == len(values) else f"missed in {misses} of {len(values)}")
    return "\n".join(filter(None, ["   ".join(parts), aggregate.figures.uncompressed]))


def draw_curves(
    grid: Sequence[Sequence[Panel]],
    colours: Mapping[str, str],
    theme: Theme,
    file_format: str,
    *,
    is_narrow: bool = False,
) -> bytes:
    """Draw rows of panels, each with a line per variant: the median of its rounds, in a band that spans them."""
    columns = len(grid[0])
    lines: dict[str, Any] = {}
    size = (COLUMN_INCHES, 2.4 + _legend_inches(colours)) if is_narrow else (_width(columns), 0.5 + 3.1 * len(grid))
    with _panels(len(grid), columns, size=size, theme=theme, is_narrow=is_narrow) as (figure, all_axes):
        for panel, axes in zip(chain(*grid), all_axes.flat, strict=False):
            alike = [other for other in chain(*grid) if other.axis is panel.axis]
            x_unit = panel.axis.unit(panel.aggregates[0].units)
            _set_x_axis(axes, panel.axis, x_unit, [curve for other in alike for curve in other.all_curves])
            lines |= _draw_panel(axes, panel, colours, x_unit)
            _set_title(axes, panel.aggregates[0].scenario, is_narrow=is_narrow)
        _hide(all_axes[-1, len(grid[-1]) :])
        first = grid[0][0]
        for axes in all_axes[:, 0]:
            axes.set_ylabel(first.unit.after(first.quantity))
        lines = {label: lines[label] for label in colours if label in lines}
        if first.level is not None:
            for axes in all_axes.flat:
                dashed = axes.axhline(first.level / first.unit.size, color=theme.foreground, ls="--", linewidth=0.8)
            lines["target "] = dashed  # the space keeps it apart from a run of that name
        all_axes[0, 0].set_ylim(*_wide_enough(all_axes[0, 0].get_ylim(), first.unit))
        _add_legend(figure, lines, columns=columns, is_narrow=is_narrow)
        return _saved(figure, file_format)


def _add_legend(figure: Any, lines: Mapping[str, Any], *, columns: int, is_narrow: bool) -> None:
    names = [fill(label, 20 if is_narrow else 28) for label in lines]
    across = 2 if is_narrow else 2 + 2 * columns
    figure.legend(
        list(lines.values()), names, loc="outside lower center", ncols=across, frameon=False, handlelength=3.5
    )


def _legend_inches(labels: Collection[str]) -> float:
    """Return the height of a narrow figure's legend."""
    return 0.16 * (len(labels) // 2 + 1)


def _line_style(label: str, colours: Mapping[str, str], *, has_markers: bool) -> dict[str, Any]:
    """Return the style of a variant's line, which differs from the others' without colour too."""
    number = list(colours).index(label)
    style: dict[str, Any] = {"color": colours[label], "linewidth": 1.3, "linestyle": LINES[number % len(LINES)]}
    if has_markers:  # hollow, so that equal curves do not hide each other
        style |= {"marker": MARKERS[number % len(MARKERS)], "markersize": 5, "fillstyle": "none"}
    return style


def _set_x_axis(axes: Any, axis: Axis, unit: Unit, curves: Sequence[Curve]) -> None:
    """Give a panel the x scale that suits `curves`, the curves of all scenarios."""
    ends = [curve[-1][0] for curve in curves if curve[-1][0] > 0] or [1.0]
    axes.set_xlabel(unit.after(axis.name))
    if axis is TRAFFIC and max(ends) > LOG_SCALE_FROM * min(ends):
        least = min(place for place, _ in chain(*curves) if place > 0)
        axes.set_xscale("log")
        axes.set_xlim(least / unit.size / X_MARGIN, max(ends) / unit.size * X_MARGIN)
        axes.xaxis.set_major_formatter("{x:,g}")
        axes.xaxis.set_minor_formatter("")
    else:
        axes.set_xlim(0, 1.04 * max(ends) / unit.size)


def _draw_panel(axes: Any, panel: Panel, colours: Mapping[str, str], x_unit: Unit) -> dict[str, Any]:
    """Draw a panel, and return the line of each variant in it."""
    lines = {}
    notes = []
    for aggregate in panel.aggregates:
        label = aggregate.label
        curves = panel.curves(aggregate)
        if not curves:
            continue
        points = min(map(len, curves))
        if panel.is_training and points >= SMOOTHED_FROM:
            curves = list(map(_smoothed, curves))
            notes.append("moving average")
        places, *values = band_of(curves)
        places = places / x_unit.size
        least, middle, most = (value / panel.unit.size for value in values)

        # A marker is a measurement, and the median of several rounds is interpolated.
        is_measured = len(curves) == 1 and not panel.is_training
        style = _line_style(label, colours, has_markers=is_measured or len(places) == 1)
        style["markevery"] = 1 + points // MOST_MARKERS
        if aggregate.figures.uncompressed:
            style["linestyle"] = ":"
            notes.append(f"{label}: {aggregate.figures.uncompressed}")
        if len(curves) > 1:
            axes.fill_between(places, least, most, color=colours[label], alpha=0.15, linewidth=0)
        (lines[label],) = axes.plot(places, middle, **style)
    if not lines:
        notes.append("no data")
    axes.text(0.98, 0.5, "\n".join(dict.fromkeys(notes)), transform=axes.transAxes, ha="right", fontsize=7)
    axes.grid(alpha=0.2)
    return lines


def _smoothed(curve: Curve) -> Curve:
    places, values = zip(*curve, strict=True)
    return list(zip(places, smooth(values, window=max(3, len(values) // 30)), strict=True))


def _width(columns: int) -> float:
    """Return the width of a figure, in inches."""
    return 4.5 + 2.2 * columns


def _colours(aggregates: Sequence[Aggregate]) -> dict[str, str]:
    return dict(zip(dict.fromkeys(aggregate.label for aggregate in aggregates), cycle(COLOURS), strict=False))


def _by_scenario(aggregates: Sequence[Aggregate]) -> list[list[Aggregate]]:
    scenarios: dict[str, list[Aggregate]] = {}
    for aggregate in aggregates:
        scenarios.setdefault(aggregate.scenario, []).append(aggregate)
    return list(scenarios.values())


def _in_rows(scenarios: Sequence[list[Aggregate]]) -> list[Sequence[list[Aggregate]]]:
    """Divide the scenarios into the fewest rows that fit a page; only the last row may be shorter."""
    columns = math.ceil(len(scenarios) / math.ceil(len(scenarios) / MOST_COLUMNS))
    return [scenarios[first : first + columns] for first in range(0, len(scenarios), columns)]


def _set_title(axes: Any, scenario: str, *, is_narrow: bool) -> None:
    effects = scenario_title(scenario).split("; ")
    axes.set_title(";\n".join(fill(effect, 36 if is_narrow else 48) for effect in effects), loc="left")


def _hide(unused_axes: Sequence[Any]) -> None:
    for axes in unused_axes:
        axes.set_visible(False)


@contextmanager
def _panels(
    rows: int, columns: int, *, size: tuple[float, float], theme: Theme, is_narrow: bool, shares_y: bool = True
) -> Iterator[tuple[Any, Any]]:
    """Yield an off-screen figure of this size in inches, and its grid of axes."""
    import matplotlib
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    foreground_keys = ("text.color", "axes.edgecolor", "axes.labelcolor", "xtick.color", "ytick.color")
    style: Any = dict.fromkeys(foreground_keys, theme.foreground) | dict.fromkeys(
        ("figure.facecolor", "axes.facecolor"), theme.background
    )
    style |= {"axes.spines.top": False, "axes.spines.right": False, "text.parse_math": False}
    small, large = (7, 7.5) if is_narrow else (8, 9)  # points
    style |= dict.fromkeys(("font.size", "xtick.labelsize"), small)
    style |= dict.fromkeys(("axes.labelsize", "axes.titlesize", "ytick.labelsize", "legend.fontsize"), large)
    style["figure.constrained_layout.h_pad"] = 0.08  # inches
    with matplotlib.rc_context(style):
        figure = Figure(figsize=size, dpi=DPI, layout="constrained")
        FigureCanvasAgg(figure)
        yield figure, figure.subplots(rows, columns, squeeze=False, sharey=shares_y)


def _saved(figure: Any, file_format: str) -> bytes:
    drawn = io.BytesIO()
    save_figure(figure, drawn, file_format)
    return drawn.getvalue()
