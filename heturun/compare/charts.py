"""The pictures of a comparison, as PNGs: bars of its numbers, losses against time; on light paper or on dark.

A column of panels per --hetero, a colour per contender, the same in all pictures.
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
ROOM = 1.35  # for the numbers beside the longest bar


class Theme(NamedTuple):
    """What is drawn on, and with what."""

    background: str
    foreground: str


LIGHT, DARK = Theme("#ffffff", "#24292f"), Theme("#16191d", "#d6dbe1")


class Bars(NamedTuple):
    """A row of panels: its name, and how long a score's bar is."""

    name: str
    length: Callable[[Aggregate], float | None]


SPEED = Bars("samples/s", lambda s: s.figures.samples_per_s)
COSTS = (
    Bars("bubble, %", lambda s: _times(s.figures.bubble, 100)),
    Bars("waiting for others, %", lambda s: _times(s.figures.waited, 100)),
    Bars("MB sent", lambda s: _times(s.figures.sent_bytes, 1e-6)),
    Bars("memory, GB", lambda s: _times(s.figures.peak_bytes, 1e-9)),
)


class LossChart(NamedTuple):
    """A picture of losses: its name, what its horizontal axis counts, whether by factors, and a score's curves."""

    name: str
    unit: str
    doubles: bool
    curves: Callable[[Aggregate], Sequence[Curve]]


AGAINST = (
    LossChart("losses", "seconds of training", False, lambda s: s.curves),
    LossChart("traffic", "MB sent by all workers", True, lambda s: s.costs),
)


def _times(value: float | None, factor: float) -> float | None:
    return None if value is None else value * factor


def draw_charts(aggregates: Sequence[Aggregate], theme: Theme) -> dict[str, bytes]:
    """The name of each picture there is something to draw for, and its PNG."""
    rows = {"speed": [SPEED], "costs": COSTS}
    drawn = {name: [bars for bars in each if any(map(bars.length, aggregates))] for name, each in rows.items()}
    found = {name: draw_bars(aggregates, each, theme) for name, each in drawn.items() if each}
    for against in AGAINST:
        if any(against.curves(aggregate) for aggregate in aggregates):
            found[against.name] = draw_losses(aggregates, theme, against)
    return found


def draw_bars(aggregates: Sequence[Aggregate], rows: Sequence[Bars], theme: Theme) -> bytes:
    """A panel per row and --hetero, a bar per contender with its number; for speeds the range of the rounds, too."""
    colours, columns = _colours(aggregates), _by_hetero(aggregates)
    height = len(rows) * (0.7 + 0.28 * len(colours))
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
                axes.set_xlim(0, ROOM * longest or 1.0)
                _name(axes, bars.name, hetero)
        return _png(figure)


def _draw_bar(axes: Any, aggregate: Aggregate, bars: Bars, *, place: int, colour: str) -> None:
    length, said = bars.length(aggregate), " failed" if aggregate.why else ""
    if length is not None:
        axes.barh(place, length, color=colour, height=0.7)
        said = f" {length:,.0f}" if length >= 100 else f" {length:.3g}"
    if bars is SPEED and aggregate.speeds:
        axes.plot([min(aggregate.speeds), max(aggregate.speeds)], [place, place], color="#000000", linewidth=1.2)
        said += f"   {aggregate.speed_up:.2f}x" if aggregate.speed_up is not None else ""
    axes.text(max((length or 0.0, *(aggregate.speeds if bars is SPEED else ()))), place, said, va="center", fontsize=8)


def draw_losses(aggregates: Sequence[Aggregate], theme: Theme, against: LossChart) -> bytes:
    """Losses against what they took: a panel per --hetero, a line per contender and round."""
    from matplotlib.ticker import LogLocator

    colours, columns = _colours(aggregates), _by_hetero(aggregates)
    lines = {}
    with _panels(1, len(columns), height=3.6, theme=theme) as (figure, panels):
        for (hetero, here), axes in zip(columns.items(), panels[0], strict=True):
            for aggregate in here:
                for curve in against.curves(aggregate):
                    (lines[aggregate.label],) = axes.plot(*zip(*curve, strict=True), color=colours[aggregate.label])
            _name(axes, "loss", hetero)
            axes.set_xlabel(against.unit, fontsize=8)
            if against.doubles:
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


def _name(axes: Any, what: str, hetero: str) -> None:
    axes.set_title(fill(f"{what}, {hetero_label(hetero)}" if hetero else what, 60), loc="left", fontsize=9)
    axes.tick_params(axis="x", labelsize=7)


@contextmanager
def _panels(rows: int, columns: int, *, height: float, theme: Theme) -> Iterator[tuple[Any, Any]]:
    """A figure that draws into memory, and its panels by row and column, which share their vertical axes."""
    import matplotlib
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    inked = ("text.color", "axes.edgecolor", "axes.labelcolor", "xtick.color", "ytick.color")
    look: Any = dict.fromkeys(inked, theme.foreground) | dict.fromkeys(
        ("figure.facecolor", "axes.facecolor"), theme.background
    )
    look |= {"axes.spines.top": False, "axes.spines.right": False, "text.parse_math": False}
    with matplotlib.rc_context(look):
        figure = Figure(figsize=(2.5 + 4.5 * columns, height), dpi=110, layout="constrained")
        FigureCanvasAgg(figure)
        yield figure, figure.subplots(rows, columns, squeeze=False, sharey=True)


def _png(figure: Any) -> bytes:
    drawn = io.BytesIO()
    figure.savefig(drawn, format="png")
    return drawn.getvalue()
