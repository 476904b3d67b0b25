"""The table of a comparison: a row per contender and --hetero, each number the median over its rounds.

A ratio, and the loss at equal time, are taken within a round, where all met the same machine, and then the median.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterable, Sequence
from statistics import median
from typing import Any, NamedTuple

from heturun.compare.metrics import Curve, RunMetrics, loss_at
from heturun.compare.results import Result
from heturun.compare.variants import hetero_label
from pipeline.core.io.markdown import escape_markdown


@dataclasses.dataclass(frozen=True, kw_only=True)
class Aggregate:
    """A row: the medians of its figures, and what follows from those of the others under the same --hetero.

    Attributes:
        speeds: samples/s of every round. speed_up: over the first contender.
        loss, equal_loss: at the end, and when the quickest of the round was through.
        curves: (seconds, loss) of every round. costs: (MB that all have sent, evenly all the time, loss).
        why: there is nothing, or less than there should be. idle: as of `Result`.
    """

    label: str
    hetero: str
    figures: RunMetrics
    speeds: tuple[float, ...] = ()
    speed_up: float | None = None
    loss: float | None = None
    equal_loss: float | None = None
    curves: tuple[Curve, ...] = ()
    costs: tuple[Curve, ...] = ()
    why: str = ""
    idle: str = ""


def aggregate_results(results: Sequence[Result]) -> list[Aggregate]:
    """The rows: by --hetero, then by contender, each in the order of their first results."""
    found = []
    for hetero in dict.fromkeys(result.trial.hetero for result in results):
        here = [result for result in results if result.trial.hetero == hetero]
        labels = list(dict.fromkeys(result.trial.variant.label for result in here))
        found += [_score(label, labels[0], here) for label in labels]
    return found


def _score(label: str, first: str, here: Sequence[Result]) -> Aggregate:
    own = {result.trial.round: result.figures for result in here if result.trial.variant.label == label}
    base = {result.trial.round: result.figures for result in here if result.trial.variant.label == first}
    ends = {number: _first_end(here, number) for number in own}
    each = own.values()
    return Aggregate(
        label=label,
        hetero=here[0].trial.hetero,
        figures=_medians(list(each)),
        speeds=tuple(figures.samples_per_s for figures in each if figures.samples_per_s is not None),
        speed_up=_median(_ratio(own[number], base[number]) for number in own if number in base),
        loss=_median(loss_at(figures.curve, figures.curve[-1][0]) for figures in each if figures.curve),
        equal_loss=_median(loss_at(figures.curve, ends[number]) for number, figures in own.items()),
        curves=tuple(figures.curve for figures in each if figures.curve),
        costs=tuple(
            _costs(figures.curve, figures.sent_bytes / 1e6) for figures in each if figures.curve and figures.sent_bytes
        ),
        why=next((result.why for result in here if result.why and result.trial.variant.label == label), ""),
        idle=next((result.idle for result in here if result.idle and result.trial.variant.label == label), ""),
    )


def _costs(curve: Curve, megabytes: float) -> Curve:
    """
    >>> _costs([(1.0, 9.0), (4.0, 2.0)], 100)
    ((25.0, 9.0), (100.0, 2.0))
    """
    return tuple((megabytes * at / curve[-1][0], loss) for at, loss in curve)


def _first_end(here: Iterable[Result], number: int) -> float:
    """When the quickest of a round was through, in seconds of training."""
    curves = [result.figures.curve for result in here if result.trial.round == number]
    return min((curve[-1][0] for curve in curves if curve), default=math.inf)


def _ratio(figures: RunMetrics, base: RunMetrics) -> float | None:
    return figures.samples_per_s / base.samples_per_s if figures.samples_per_s and base.samples_per_s else None


def _median(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return median(known) if known else None


def _medians(each: Sequence[RunMetrics]) -> RunMetrics:
    names = [field.name for field in dataclasses.fields(RunMetrics) if field.name != "curve"]
    found: dict[str, Any] = {name: _median(getattr(figures, name) for figures in each) for name in names}
    return RunMetrics(**found)


class Column(NamedTuple):
    """A column: its heading, what it means, what a row has there, and whether those are numbers."""

    title: str
    meaning: str
    cell: Callable[[Aggregate], str]
    numbers: bool = True


def _number(value: float | None, unit: float = 1.0) -> str:
    """Three digits, or all before the point; nothing for what is not known."""
    if value is None:
        return ""
    return f"{value / unit:,.0f}" if abs(value / unit) >= 100 else f"{value / unit:.3g}"


def _share(value: float | None) -> str:
    return "" if value is None else f"{value:.0%}"


def _speed(aggregate: Aggregate) -> str:
    spread = (
        f" ({_number(min(aggregate.speeds))} to {_number(max(aggregate.speeds))})" if len(aggregate.speeds) > 1 else ""
    )
    return _number(aggregate.figures.samples_per_s) + spread


def _speed_up(aggregate: Aggregate) -> str:
    return "" if aggregate.speed_up is None else f"{aggregate.speed_up:.2f}x"


COLUMNS = (
    Column("samples/s", "of all pipelines after the warm-up: the median of the rounds, and their range", _speed),
    Column("speed-up", "over the first run, in the same round", _speed_up),
    Column("step, ms", "from one update to the next, after the warm-up", lambda s: _number(s.figures.step_s, 1e-3)),
    Column("bubble", "share of the whole run in which workers did not compute", lambda s: _share(s.figures.bubble)),
    Column("wait", "share of it in which they waited for replicas, and averaged", lambda s: _share(s.figures.waited)),
    Column("group", "replicas that average together, where groups are formed", lambda s: _number(s.figures.group)),
    Column("MB sent", "by all workers in the whole run", lambda s: _number(s.figures.sent_bytes, 1e6)),
    Column("memory, GB", "peaks of all workers together", lambda s: _number(s.figures.peak_bytes, 1e9)),
    Column("final loss", "of training, over the last tenth of the time", lambda s: _number(s.loss)),
    Column("loss at equal time", "when the quickest run was through", lambda s: _number(s.equal_loss)),
    Column("validation", "loss of the last validation", lambda s: _number(s.figures.validation)),
    Column("failed", "the last words of a run that did not end well", lambda s: s.why, numbers=False),
)


def table_cells(aggregates: Sequence[Aggregate]) -> tuple[list[Column], list[list[str]]]:
    """Those columns in which any row has something, and the rows."""
    named = [
        Column("run", "", lambda s: s.label, numbers=False),
        Column("machines", "what --hetero made of them", lambda s: hetero_label(s.hetero), numbers=False),
        *COLUMNS,
    ]
    columns = [column for column in named if any(column.cell(aggregate) for aggregate in aggregates)]
    return columns, [[column.cell(aggregate) for column in columns] for aggregate in aggregates]


def markdown(aggregates: Sequence[Aggregate], *, for_terminal: bool = False) -> str:
    """The table in Markdown; for a terminal, where people read it as it is, only | is escaped."""
    columns, rows = table_cells(aggregates)
    rules = ["---:" if column.numbers else "---" for column in columns]
    lines = [[column.title for column in columns], rules, *rows]
    escaped = _escape_pipes if for_terminal else escape_markdown
    return "\n".join(f"| {' | '.join(map(escaped, line))} |" for line in lines)


def _escape_pipes(cell: str) -> str:
    return cell.replace("|", "\\|")


def conclusions(aggregates: Sequence[Aggregate]) -> list[str]:
    """What the table comes to, a sentence for each --hetero."""
    said = []
    for hetero in dict.fromkeys(aggregate.hetero for aggregate in aggregates):
        here = [aggregate for aggregate in aggregates if aggregate.hetero == hetero]
        quick = max(
            (aggregate for aggregate in here if aggregate.speed_up), key=lambda s: s.speed_up or 0, default=None
        )
        if quick is None or len(here) < 2:
            continue
        first = "is the quickest" if quick is here[0] else f"trains {_speed_up(quick)} as fast as {here[0].label}"
        learnt = [
            aggregate for aggregate in here if aggregate.equal_loss is not None and math.isfinite(aggregate.equal_loss)
        ]
        best = min(learnt, key=lambda s: s.equal_loss or 0, default=None)
        second = "" if best is None else f"; {best.label} has the lowest loss at equal time"
        where = f"{hetero_label(hetero)}: " if hetero else ""
        said.append(f"{where}{quick.label} {first}{second}.")
        idle = [f"{aggregate.label}: {aggregate.idle}." for aggregate in here if aggregate.idle]
        said += idle[:1]
    return said
