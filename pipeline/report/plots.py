"""Plots: timelines, loss and accuracy curves, gossip convergence, and scaling."""

import math
import re
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import batched
from pathlib import Path
from typing import Any, BinaryIO

from pipeline.core.actions import OTHER, Box, Op
from pipeline.core.log import get_logger
from pipeline.core.trace import ROUND, STALL, Span, format_stages, kind, number, stage_of, stages_held

Curve = Sequence[tuple[float, float]]  # (update, loss)

BOXES = {op.value: op.traits.box for op in Op}  # an action's letters -> its box style
PALEST = 0.6  # how far the colour of a worker's last stage is blended towards white
ROUND_COLOUR = "#5d3a9b"
STALL_COLOUR = "#8c8c8c"
PAGE_INCHES = 7.0
LEAST_ACCURACY_SPAN = 0.05  # an axis that spans less would make noise look like a difference
_DPI = 110


def save_figure(figure: Any, target: str | Path | BinaryIO, file_format: str | None = None) -> None:
    """Write a figure. Characters that the font lacks get one line, in place of a warning for each."""
    from matplotlib import rc_context

    with warnings.catch_warnings(record=True) as caught, rc_context({"pdf.fonttype": 42}):  # publishers refuse Type 3
        warnings.simplefilter("always")
        figure.savefig(target, format=file_format)
    for warning in caught:
        if re.search("missing from font|does not support .* natively", str(warning.message)):
            _warn_of_missing_glyphs()
        else:
            warnings.warn(warning.message, stacklevel=2)


@cache
def _warn_of_missing_glyphs() -> None:
    get_logger(__name__).warning(
        "warning: the plots' font lacks some characters of the labels; to show them, set font.family in a matplotlibrc"
    )


def draw_timeline(path: str | Path, spans: Sequence[Span]) -> None:
    """Write a Gantt chart as a PNG or PDF: a row per worker, and a box per action with its micro-batch's number.

    If a worker holds several stages, later ones are paler. Stalls are hatched, and rounds are strips below the boxes.
    """
    draw_timelines(path, {"Timeline": spans})


def draw_timelines(path: str | Path, jobs: Mapping[str, Sequence[Span]]) -> None:
    """Write the Gantt charts of several jobs (title -> spans) below each other, on one time scale."""
    length_ms = max(_length_ms(spans) for spans in jobs.values())
    rows = [len(stages_held(spans)) for spans in jobs.values()]
    # A PDF has the width of a paper's text, with type of 7 points.
    width, font, row_inches = (PAGE_INCHES, 7, 0.3) if Path(path).suffix == ".pdf" else (14, 10, 0.5)
    from matplotlib import rc_context

    with rc_context({"font.size": font}):
        figure, panels = _figure(width=width, height=0.18 * font * len(jobs) + row_inches * sum(rows), rows=rows)
        for axes, (title, spans) in zip(panels, jobs.items(), strict=True):
            _draw_rows(axes, spans, length_ms, inches=width - 0.11 * font)
            axes.set_title(title, loc="left", parse_math=False, pad=3.8 * font)
        save_figure(figure, path)


def _length_ms(spans: Sequence[Span]) -> float:
    return (max(span.end for span in spans) - min(span.start for span in spans)) * 1e3 or 1.0


def _draw_rows(axes: Any, spans: Sequence[Span], length_ms: float, *, inches: float) -> None:
    stages_by_rank = stages_held(spans)
    ranks = list(stages_by_rank)
    first = min(span.start for span in spans)
    ms_per_pixel = length_ms / (inches * _DPI)
    stalls = [span for span in spans if span.action == STALL]
    rounds = [span for span in spans if str(span.action).startswith(ROUND)]
    marks = {*stalls, *rounds}
    height = 0.6 if rounds else 0.8

    def bars(chosen: Sequence[Span], rank: tuple[int, int]) -> list[tuple[float, float]]:
        return [(1e3 * (span.start - first), 1e3 * (span.end - span.start)) for span in chosen if span[:2] == rank]

    for box, boxes in _boxes([span for span in spans if span not in marks]):
        for row, (rank, stages) in enumerate(stages_by_rank.items()):
            colours = [_paler(box, stages, stage_of(span.action)) for span in boxes if span[:2] == rank]
            axes.broken_barh(
                bars(boxes, rank), (row - 0.4, height), facecolors=colours, edgecolor="white", linewidth=0.3
            )
        axes.broken_barh([], (0, 0), facecolors=box.colour, label=box.label)
        if box != OTHER:
            _number_boxes(axes, _unstalled(boxes, stalls), ranks, first, ms_per_pixel, ink=_ink(box.colour))
    axes.broken_barh([], (0, 0), facecolors="white", edgecolor=STALL_COLOUR, linewidth=0.5, label="idle")
    hatched = {"facecolors": STALL_COLOUR, "edgecolor": "white", "hatch": "////", "linewidth": 0.5}
    for row, rank in enumerate(ranks):
        if stalls:
            label = None if row else "injected stall"
            axes.broken_barh(bars(stalls, rank), (row - 0.4, height), label=label, **hatched)
        if rounds:
            label = None if row else "round, with its pipelines"
            axes.broken_barh(bars(rounds, rank), (row + 0.24, 0.18), label=label, color=ROUND_COLOUR, linewidth=0.5)
    free_from = dict.fromkeys(ranks, 0.0)  # so that no two labels overlap
    for span in sorted(rounds, key=lambda span: span.end):
        members = f" {span.action.removeprefix(ROUND)}"
        at_ms = 1e3 * (span.end - first)
        if at_ms >= free_from[span[:2]]:
            free_from[span[:2]] = at_ms + 6 * len(members) * ms_per_pixel
            axes.text(at_ms, ranks.index(span[:2]) + 0.38, members, va="center", fontsize=7, clip_on=True)
    names = [f"pipeline {pipeline}\n{format_stages(stages)}" for (pipeline, _), stages in stages_by_rank.items()]
    axes.set_yticks(range(len(ranks)), names)
    axes.set_ylim(len(ranks) - 0.5, -0.5)
    axes.set_xlim(0, length_ms)
    axes.set_xlabel("ms")
    spacing = {"borderaxespad": 0.2, "columnspacing": 1.0, "handlelength": 1.3, "handletextpad": 0.4}
    axes.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=5, frameon=False, **spacing)


def draw_losses(path: str | Path, curve: Curve, validations: Curve) -> None:
    """Write a PNG of the training loss per batch, its moving average, and the validation losses.

    A validation loss far above the training loss (early on, while BatchNorm's statistics lag) is drawn at the upper
    edge with its value, so that the rest stays readable.
    """
    figure, axes = _figure(width=8, height=4.5)
    updates = [update for update, _ in curve]
    axes.plot(updates, [loss for _, loss in curve], color="#4c78a8", alpha=0.3, linewidth=0.8, label="batch")
    axes.plot(updates, smooth([loss for _, loss in curve]), color="#4c78a8", linewidth=1.8, label="smoothed")
    edge = _upper_edge(curve)
    if validations:
        shown = [(update, min(loss, edge)) for update, loss in validations]
        axes.plot(*zip(*shown, strict=True), "o-", color="#f58518", markersize=5, linewidth=1, label="validation")
    for update, loss in validations:
        if loss > edge:
            axes.annotate(f"{loss:.3g}", (update, edge), textcoords="offset points", xytext=(6, 5), color="#f58518")
    axes.set_xlabel("update")
    axes.set_ylabel("loss")
    axes.set_title("Loss", loc="left")
    axes.grid(alpha=0.25)
    axes.legend(frameon=False)
    save_figure(figure, path)


def draw_accuracy_over_bytes(path: str | Path, reached: Curve) -> None:
    """Write a PNG of each validation's accuracy against the megabytes sent between replicas until then."""
    figure, axes = _figure(width=8, height=4.5)
    axes.plot([sent / 1e6 for sent, _ in reached], [accuracy for _, accuracy in reached], "o-", color="#f58518")
    axes.set_xlabel("MB sent between replicas, all workers")
    axes.set_ylabel("accuracy")
    axes.set_ylim(*widened(axes.get_ylim(), LEAST_ACCURACY_SPAN))
    axes.set_title("Accuracy against bytes sent", loc="left")
    axes.grid(alpha=0.25)
    save_figure(figure, path)


def draw_metric_over_time(path: str | Path, name: str, points: Curve) -> None:
    """Write a PNG of a metric of each validation against the seconds of training until then."""
    figure, axes = _figure(width=8, height=4.5)
    axes.plot(*zip(*points, strict=True), "o-", color="#f58518")
    axes.set_xlim(left=0)
    axes.set_xlabel("training time, s")
    axes.set_ylabel(name)
    if name == "accuracy":
        axes.set_ylim(*widened(axes.get_ylim(), LEAST_ACCURACY_SPAN))
    axes.set_title(f"Validation {name} against time", loc="left")
    axes.grid(alpha=0.25)
    save_figure(figure, path)


def draw_distances(path: str | Path, found: Mapping[float, Sequence[float]], *, best: float | None, title: str) -> None:
    """Write a PNG of the relative consensus distance per gossip round, for each step size.

    The best step size's curve is drawn thicker; diverging curves leave the plot at the top.
    """
    figure, axes = _figure(width=8, height=4.5)
    for place, (stepsize, distances) in enumerate(found.items()):
        label = f"{stepsize:.2g}, the best" if stepsize == best else f"{stepsize:.2g}"
        axes.plot([1.0, *distances], color=f"C{place % 10}", linewidth=2.8 if stepsize == best else 1.2, label=label)
    least = min(min([1.0, *distances]) for distances in found.values())
    axes.set_yscale("log")
    axes.set_ylim(max(1e-7, 0.7 * least), 3)
    axes.set_xlabel("round")
    axes.set_ylabel("consensus distance, relative to round 0")
    axes.set_title(title, loc="left", parse_math=False)
    axes.grid(alpha=0.25)
    axes.legend(title="step size", frameon=False, loc="center left", bbox_to_anchor=(1, 0.5))
    save_figure(figure, path)


def draw_scaling(path: str | Path, found: Mapping[str, Sequence[tuple[int, float]]], *, title: str) -> None:
    """Write a log-log PNG of samples per second against the number of pipelines, one line per name."""
    figure, axes = _figure(width=9, height=5.5)
    for place, (name, curve) in enumerate(found.items()):
        style = ("-", "--", ":")[place // 10 % 3]
        axes.plot(*zip(*curve, strict=True), style, marker=".", color=f"C{place % 10}", linewidth=1.4, label=name)
    axes.set_xscale("log", base=2)
    axes.set_yscale("log", base=2)
    axes.set_xlabel("pipelines")
    axes.set_ylabel("samples per second")
    axes.set_title(title, loc="left", parse_math=False)
    axes.grid(alpha=0.25)
    axes.legend(frameon=False, loc="center left", bbox_to_anchor=(1, 0.5), fontsize=8)
    save_figure(figure, path)


def widened(limits: tuple[float, float], span: float) -> tuple[float, float]:
    """Return the limits of an axis, moved apart until they span at least this much.

    >>> widened((94.0, 95.0), 5.0), widened((10.0, 95.0), 5.0)
    ((92.0, 97.0), (10.0, 95.0))
    """
    low, high = limits
    margin = max(0.0, span - (high - low)) / 2
    return low - margin, high + margin


def _upper_edge(curve: Curve) -> float:
    """Return 1.5 times the highest finite training loss, or inf if no loss is finite."""
    return 1.5 * max((loss for _, loss in curve if math.isfinite(loss)), default=math.inf)


def smooth(values: Sequence[float], *, window: int | None = None) -> list[float]:
    """Return the centred moving average over `window` values (by default a thirtieth of them).

    Non-finite values are skipped; a window without finite values gives NaN.
    """
    import numpy as np

    if not values:
        return []
    half = (window or max(1, len(values) // 30)) // 2
    ones = np.ones(2 * half + 1)
    finite = np.isfinite(values)
    with np.errstate(invalid="ignore"):
        means = np.convolve(np.where(finite, values, 0.0), ones) / np.convolve(finite, ones)
    return [float(mean) for mean in means[half : half + len(values)]]


def _boxes(spans: Sequence[Span]) -> list[tuple[Box, list[Span]]]:
    """Group the spans by box style, the grey ones first so that they are drawn underneath."""
    spans_by_box: dict[Box, list[Span]] = {box: [] for box in (OTHER, *BOXES.values())}
    for span in spans:
        spans_by_box[BOXES.get(kind(span.action), OTHER)].append(span)
    return [(box, boxes) for box, boxes in spans_by_box.items() if boxes]


def _paler(box: Box, stages: Sequence[int], stage: int | None) -> str:
    """Return a box's colour for one of its worker's stages; the first stage has the full colour.

    >>> _paler(Box("forward", "#4c78a8"), [0, 2], 0), _paler(Box("forward", "#4c78a8"), [0, 2], 2)
    ('#4c78a8', '#b7c9dc')
    """
    if stage is None or len(stages) < 2 or box == OTHER:
        return box.colour
    share = PALEST * stages.index(stage) / (len(stages) - 1)
    return "#" + "".join(f"{round(part + share * (255 - part)):02x}" for part in bytes.fromhex(box.colour[1:]))


def _number_boxes(
    axes: Any, boxes: Iterable[Span], ranks: Sequence[tuple[int, int]], first: float, ms_per_pixel: float, *, ink: str
) -> None:
    for span in boxes:
        text = number(span.action)
        width_ms = 1e3 * (span.end - span.start)
        if text and width_ms > ms_per_pixel * (7 * len(text) + 2):
            middle_ms = 1e3 * ((span.start + span.end) / 2 - first)
            style = {"ha": "center", "va": "center", "color": ink, "fontsize": 7, "clip_on": True}
            axes.text(middle_ms, ranks.index((span.pipeline, span.stage)), text, **style)


def _unstalled(boxes: Sequence[Span], stalls: Sequence[Span]) -> Iterator[Span]:
    """Yield the longest part of each box that no stall's hatching covers."""
    for box in boxes:
        inside = [stall for stall in stalls if stall[:2] == box[:2] and stall.start < box.end and stall.end > box.start]
        ends = [box.start, *(time for stall in inside for time in (stall.start, stall.end)), box.end]
        start, end = max(batched(ends, 2, strict=True), key=lambda part: part[1] - part[0])
        yield box._replace(start=start, end=end)


def _ink(colour: str) -> str:
    """Return the text colour that is readable on this background."""
    red, green, blue = bytes.fromhex(colour[1:])
    return "black" if 0.299 * red + 0.587 * green + 0.114 * blue > 140 else "white"


def _figure(*, width: float, height: float, rows: Sequence[int] = ()) -> tuple[Any, Any]:
    """Return a figure that does not use pyplot's global state, and its axes; `rows` gives several axes' heights."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height), dpi=_DPI, layout="constrained")
    FigureCanvasAgg(figure)
    panels = figure.subplots(max(1, len(rows)), squeeze=False, height_ratios=rows or None)[:, 0]
    for axes in panels:
        for side in ("top", "right"):
            axes.spines[side].set_visible(False)
    return figure, panels if rows else panels[0]
