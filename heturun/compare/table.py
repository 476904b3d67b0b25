"""The table of a comparison: one row per variant and scenario, with medians over the rounds.

Speed-up and loss at equal time are computed within each round, under the same machine load, before the median.
A row without a finished run shows the figures of its unfinished runs so far, and says so.
"""

import dataclasses
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter
from statistics import median
from typing import Any, NamedTuple

from heturun.compare.metrics import OF_UPDATES, Curve, RunMetrics, Validation, loss_at, value_at_samples
from heturun.compare.noise import ByRound
from heturun.compare.results import DIVERGED, Outcome, Result
from heturun.compare.scenarios import scenario_label
from heturun.compare.target import TargetRuns
from heturun.compare.units import NO_UNIT, Unit, Units
from pipeline.core.io.markdown import escape_markdown
from pipeline.core.target import Target

MORE_DECIMALS = 2  # the most that a column gets for its smallest figure
MISSING = "n/a"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Aggregate:
    """One row of the table: a variant's median metrics, and its comparison with the others in the same scenario.

    Attributes:
        speed_by_round, equal_loss_by_round: the samples/s and the `equal_loss` of each round that has them.
        speed_up: throughput relative to the first variant.
        loss: the final training loss.
        equal_loss: the loss at the time when the round's fastest run finished.
        equal_samples: while a row is unfinished, the samples that all runs have trained, and the validation loss there.
        curves: (seconds, loss) of each round.
        costs: (bytes sent between replicas, loss) of each round.
        validations: the validations of each round that has any.
        why, idle: as in `Result`, each from the first round in which it is set.
        to_target: the runs against --target, if that is given.
        units: the units of the whole report.
    """

    label: str
    scenario: str
    figures: RunMetrics
    speed_by_round: ByRound = dataclasses.field(default_factory=dict)
    equal_loss_by_round: ByRound = dataclasses.field(default_factory=dict)
    speed_up: float | None = None
    loss: float | None = None
    equal_loss: float | None = None
    equal_samples: tuple[float, float] | None = None
    curves: tuple[Curve, ...] = ()
    costs: tuple[Curve, ...] = ()
    validations: tuple[Sequence[Validation], ...] = ()
    why: str = ""
    idle: str = ""
    to_target: TargetRuns | None = None
    units: Units = dataclasses.field(default_factory=Units)

    @property
    def speeds(self) -> tuple[float, ...]:
        """The samples/s of each round."""
        return tuple(self.speed_by_round.values())


def aggregate_results(
    results: Sequence[Result], target: Target | None = None, *, are_stopped: bool = False
) -> list[Aggregate]:
    """Return the table's rows, by scenario and then by variant, each in order of first appearance.

    Args:
        are_stopped: whether the trials ended at the target.
    """
    rows = []
    for scenario in dict.fromkeys(result.trial.scenario for result in results):
        here = [result for result in results if result.trial.scenario == scenario]
        labels = list(dict.fromkeys(result.trial.variant.label for result in here))
        rows += [_aggregate(label, labels[0], here, target, are_stopped) for label in labels]
    units = Units.of([result.figures for result in results])
    return [dataclasses.replace(row, units=units) for row in rows]


def _aggregate(label: str, first: str, here: Sequence[Result], target: Target | None, are_stopped: bool) -> Aggregate:
    by_label: dict[str, dict[int, Result]] = {}
    for result in here:
        by_label.setdefault(result.trial.variant.label, {})[result.trial.round] = result
    shown = {name: _shown_figures(results) for name, results in by_label.items()}
    results = by_label[label].values()
    rounds = shown[label]
    base = shown[first]
    all_figures = rounds.values()
    finished = {number: figures for number, figures in rounds.items() if not figures.is_unfinished}
    equal_losses = _known(
        {number: loss_at(run.curve, _first_end(here, number), run.curve_samples) for number, run in finished.items()}
    )
    # A band would mistake an interrupted curve for a finished curve.
    drawn = [result.figures for result in results if result.has_ended] or [result.figures for result in results]
    to_target = None
    if target is not None:
        to_target = TargetRuns(target, by_label[label], by_label[first], are_stopped)
    return Aggregate(
        to_target=to_target,
        label=label,
        scenario=here[0].trial.scenario,
        figures=dataclasses.replace(_medians(list(all_figures)), is_simulated=here[0].figures.is_simulated),
        speed_by_round=_known({number: figures.samples_per_s for number, figures in rounds.items()}),
        equal_loss_by_round=equal_losses,
        speed_up=_median(_ratio(rounds[number], base[number]) for number in rounds if number in base),
        loss=_median(loss_at(run.curve, run.curve[-1][0], run.curve_samples) for run in finished.values() if run.curve),
        equal_loss=_median(equal_losses.values()),
        equal_samples=_at_equal_samples(label, shown),
        curves=tuple(figures.curve for figures in drawn if figures.curve),
        costs=tuple(figures.traffic_curve for figures in drawn if figures.traffic_curve),
        validations=tuple(figures.validations for figures in drawn if figures.validations),
        why=next((result.why for result in results if result.why), ""),
        idle=next((result.idle for result in results if result.idle), ""),
    )


def _shown_figures(results: Mapping[int, Result]) -> dict[int, RunMetrics]:
    """Return the figures of a row's complete rounds or, if it has none, of its unfinished rounds."""
    complete = {number: result.figures for number, result in results.items() if result.is_complete}
    return complete or {number: result.figures for number, result in results.items() if not result.why}


def _at_equal_samples(label: str, shown: Mapping[str, Mapping[int, RunMetrics]]) -> tuple[float, float] | None:
    validated = [figures for rounds in shown.values() for figures in rounds.values() if figures.validations]
    if not any(figures.is_unfinished for figures in validated):
        return None
    samples = min(figures.validations[-1].samples for figures in validated)
    loss = _median(value_at_samples(figures.validations, "loss", samples) for figures in shown[label].values())
    return None if loss is None else (samples, loss)


def _known(by_round: Mapping[int, float | None]) -> ByRound:
    return {number: value for number, value in by_round.items() if value is not None}


def _first_end(here: Iterable[Result], number: int) -> float:
    """Return the training time in seconds of the fastest run in round `number`."""
    curves = [result.figures.curve for result in here if result.trial.round == number and result.is_complete]
    return min((curve[-1][0] for curve in curves if curve), default=math.inf)


def _ratio(figures: RunMetrics, base: RunMetrics) -> float | None:
    return figures.samples_per_s / base.samples_per_s if figures.samples_per_s and base.samples_per_s else None


def _median(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return median(known) if known else None


def _medians(runs: Sequence[RunMetrics]) -> RunMetrics:
    descriptions = ("settings", *OF_UPDATES)
    others = (
        "curve",
        "curve_samples",
        "traffic_curve",
        "validations",
        "warnings",
        "is_unfinished",
        "is_simulated",
        "gaps",
        *descriptions,
    )
    names = [field.name for field in dataclasses.fields(RunMetrics) if field.name not in others]
    medians: dict[str, Any] = {name: _median(getattr(figures, name) for figures in runs) for name in names}
    if any(figures.is_unfinished for figures in runs):
        medians |= {"is_unfinished": True, "validation": None}
    else:
        medians["validation"] = _median(figures.validation for figures in runs if not figures.has_gap_at_end)
    medians["warnings"] = next((figures.warnings for figures in runs if figures.uncompressed), ())
    described = next((figures for figures in runs if figures.global_batch), RunMetrics())  # the same in every round
    return RunMetrics(**medians, **{name: getattr(described, name) for name in descriptions})


class Column(NamedTuple):
    """A column: its title, a description, the function that gives a cell's text, whether it is numeric, and the
    function that gives its unit."""

    title: str
    meaning: str
    cell: Callable[[Aggregate, Numbers], str]
    numbers: bool = True
    unit: Callable[[Aggregate], Unit] = lambda aggregate: NO_UNIT


def _column_in(
    unit: Callable[[Aggregate], Unit], title: str, meaning: str, value: Callable[[RunMetrics], float | None]
) -> Column:
    return Column(title, meaning, lambda row, number: number(value(row.figures), unit(row).size), unit=unit)


TIME = attrgetter("units.time")
TRAFFIC = attrgetter("units.traffic")
MEMORY = attrgetter("units.memory")


def _metric_unit(aggregate: Aggregate) -> Unit:
    return NO_UNIT if aggregate.to_target is None else aggregate.units.of_metric(aggregate.to_target.target.metric)


class Numbers:
    """Formats the figures of one column, all with one number of decimals.

    The largest figure gets three significant digits, and the smallest at least two, within `MORE_DECIMALS`.

    >>> numbers = Numbers.fitted(lambda number: [number(value) for value in (98.76, 7.0, None)])
    >>> numbers(98.76), numbers(7.0), numbers(None)
    ('98.8', '7.0', '')
    """

    def __init__(self) -> None:
        self._decimals = 0
        self._noted: list[tuple[float, int]] = []

    @classmethod
    def fitted(cls, write_column: Callable[[Numbers], object]) -> Numbers:
        """Return the format for the figures that `write_column` passes to its argument."""
        numbers = cls()
        write_column(numbers)
        noted = [(abs(value), digits) for value, digits in numbers._noted if value and math.isfinite(value)]
        if not all(float(value).is_integer() for value, _ in noted):
            largest, digits = max(noted)
            least = digits - 1 - math.floor(math.log10(largest))
            for_smallest = 1 - math.floor(math.log10(min(noted)[0]))
            numbers._decimals = max(0, least, min(for_smallest, max(0, least) + MORE_DECIMALS))
        return numbers

    def __call__(self, value: float | None, unit: float = 1.0, *, digits: int = 3, sign: str = "") -> str:
        if value is None:
            return ""
        self._noted.append((value / unit, digits))
        return f"{value / unit:{sign},.{self._decimals}f}"


def _percent(value: float | None, number: Numbers) -> str:
    return "" if value is None else f"{number(value, 0.01, digits=2)}%"


def speed_unit(aggregate: Aggregate) -> Unit:
    return Unit("simulated samples/s" if aggregate.figures.is_simulated else "samples/s", 1)


def why_no_result(aggregate: Aggregate) -> str:
    """Return the word that stands in place of a figure that a run lacks."""
    if aggregate.why:
        return "diverged" if DIVERGED in aggregate.why else "failed"
    return "unfinished" if aggregate.figures.is_unfinished else MISSING


def run_name(aggregate: Aggregate) -> str:
    mark = aggregate.figures.uncompressed
    return f"{aggregate.label} ({mark})" if mark else aggregate.label


def _speed(aggregate: Aggregate, number: Numbers) -> str:
    spread = (
        f" ({number(min(aggregate.speeds))} to {number(max(aggregate.speeds))})" if len(aggregate.speeds) > 1 else ""
    )
    return number(aggregate.figures.samples_per_s) + spread


def _speed_up(aggregate: Aggregate, number: Numbers) -> str:
    return "" if aggregate.speed_up is None else f"{aggregate.speed_up:.2f}x"


def _with_range(values: Sequence[float], text: Callable[[float], str]) -> str:
    if not values:
        return ""
    if any(map(math.isnan, values)):
        return "nan"
    if min(values) == max(values):
        return text(values[0])
    return f"{text(median(values))} ({text(min(values))} to {text(max(values))})"


def _cost(costs: ByRound, unit: Unit, number: Numbers) -> str:
    """Format the rounds' costs to the target; a round that has missed the target counts as the most expensive."""
    return _with_range(list(costs.values()), lambda cost: "missed" if cost == math.inf else number(cost, unit.size))


def _reached(runs: TargetRuns, unit: Unit, number: Numbers) -> str:
    outcomes = runs.outcomes
    parts = [f"{outcomes[Outcome.REACHED]} of {len(runs.seconds)}"] if runs.seconds else []
    for unknown in (Outcome.FAILED, Outcome.UNFINISHED, Outcome.UNRECORDED):
        if outcomes[unknown]:
            parts.append(f"{outcomes[unknown]} {unknown.value}")
    return ", ".join(parts)


def _equal_samples(aggregate: Aggregate, number: Numbers) -> str:
    if aggregate.equal_samples is None:
        return ""
    samples, loss = aggregate.equal_samples
    return f"{number(loss)} at {samples:,.0f}"


def _state(aggregate: Aggregate, number: Numbers) -> str:
    if not aggregate.figures.is_unfinished:
        return ""
    return "figures so far" if aggregate.figures.trained_s else "nothing yet"


def _sooner(runs: TargetRuns, unit: Unit, number: Numbers) -> str:
    return "" if runs.times_sooner is None else f"{runs.times_sooner:.2f}x"


def _difference(runs: TargetRuns, unit: Unit, number: Numbers) -> str:
    if runs.difference is None:
        return ""
    difference, margin, samples = runs.difference
    text = number(difference, unit.size, digits=2, sign="+")
    if margin is not None:
        text += f" ± {number(margin, unit.size, digits=2)}"
    if samples is not None:
        text += f" at {samples:,.0f} samples"
    return text


def _target_column(
    title: str,
    meaning: str,
    cell: Callable[[TargetRuns, Unit, Numbers], str],
    unit: Callable[[Aggregate], Unit] = lambda row: NO_UNIT,
) -> Column:
    return Column(
        title,
        meaning,
        lambda row, number: "" if row.to_target is None else cell(row.to_target, unit(row), number),
        unit=unit,
    )


TARGET_COLUMNS = (
    _target_column("reached", "number of seeds that reached the target, out of those whose outcome is known", _reached),
    _target_column(
        "time to target",
        "training time until validation first reaches the target: median over the seeds, and range",
        lambda runs, unit, number: _cost(runs.seconds, unit, number),
        TIME,
    ),
    _target_column(
        "previous validation",
        "training time at the preceding validation, or 0; the target was reached between the two validations",
        lambda runs, unit, number: _cost(runs.times.earliest, unit, number),
        TIME,
    ),
    _target_column(
        "sooner",
        "median ratio of the first run's time to target to this run's, with the same seed; "
        "shown only if, in most rounds, the validation intervals in which they reached the target do not overlap",
        _sooner,
    ),
    _target_column(
        "samples to target",
        "samples that all pipelines processed until the target was reached",
        lambda runs, unit, number: _cost(runs.costs(lambda validation: validation.samples), unit, number),
    ),
    _target_column(
        "sent to target",
        "data that the replicas exchanged until the target was reached",
        lambda runs, unit, number: _cost(runs.costs(lambda validation: validation.sent_bytes), unit, number),
        TRAFFIC,
    ),
    _target_column(
        "final value",
        "the target's metric at the last validation",
        lambda runs, unit, number: _with_range(runs.final_values, lambda value: number(value, unit.size, digits=4)),
        _metric_unit,
    ),
    _target_column(
        "difference",
        "final value minus that of the first run with the same seed: mean ± its 95 % confidence interval",
        _difference,
        _metric_unit,
    ),
)
RUN_COLUMNS = (
    Column("unfinished", "no round of this run has finished", _state, numbers=False),
    Column(
        "samples/s",
        "total throughput after the warm-up: median over the rounds, and range",
        _speed,
        unit=lambda row: Unit("simulated", 1) if row.figures.is_simulated else NO_UNIT,
    ),
    Column("speed-up", "throughput relative to the first run in the same round: median over the rounds", _speed_up),
    Column(
        "progress",
        "samples/s times the sample efficiency, which is an estimate from small models",
        lambda s, number: number(s.figures.progress),
    ),
    Column("step (ms)", "time per optimiser step, after the warm-up", lambda s, number: number(s.figures.step_s, 1e-3)),
    _column_in(
        TIME,
        "time",
        "training time of the whole run, without start-up, validations and checkpoints",
        attrgetter("trained_s"),
    ),
    Column("samples", "total samples processed by all pipelines", lambda s, number: number(s.figures.trained_samples)),
    Column(
        "idle",
        "fraction of the whole run in which workers did not compute",
        lambda s, number: _percent(s.figures.bubble, number),
    ),
    Column(
        "sync wait",
        "fraction of the whole run spent synchronising with replicas",
        lambda s, number: _percent(s.figures.waited, number),
    ),
    Column("group size", "mean number of replicas per averaging group", lambda s, number: number(s.figures.group)),
    _column_in(
        TRAFFIC,
        "sent between replicas",
        "data that workers sent to their replicas or to parameter servers, and the servers' replies",
        attrgetter("replica_bytes"),
    ),
    _column_in(
        TRAFFIC,
        "sent in total",
        "data sent between replicas, plus the activations and gradients sent between stages",
        attrgetter("sent_bytes"),
    ),
    _column_in(MEMORY, "memory", "sum of all workers' peak memory", attrgetter("peak_bytes")),
    Column("final loss", "mean training loss over the last tenth of the run", lambda s, number: number(s.loss)),
    Column(
        "loss at equal time",
        "training loss at the time when the fastest run finished",
        lambda s, number: number(s.equal_loss),
    ),
    Column("validation loss", "loss of the last validation", lambda s, number: number(s.figures.validation)),
    Column("loss at equal samples", "validation loss at a sample count that all runs reached", _equal_samples),
    Column(
        "failed",
        "exit status and error of a run; a run that diverged counts as having missed the target",
        lambda s, _: s.why,
        numbers=False,
    ),
)
COLUMNS = (*TARGET_COLUMNS, *RUN_COLUMNS)
RUN = Column("run", "", lambda s, _: run_name(s), numbers=False)
SCENARIO = Column("scenario", "", lambda s, _: scenario_label(s.scenario), numbers=False)


def table_cells(
    aggregates: Sequence[Aggregate], wanted: Sequence[Column] = (RUN, SCENARIO, *COLUMNS)
) -> tuple[list[Column], list[list[str]]]:
    """Return those `wanted` columns that are not empty, with the units in their titles, and the rows of cells."""
    columns = []
    cells = []
    for column in wanted:
        texts = _texts(column, aggregates)
        if any(texts):
            columns.append(column._replace(title=column.unit(aggregates[0]).after(column.title)))
            cells.append([MISSING if column.numbers and not text else text for text in texts])
    return columns, [[texts[row] for texts in cells] for row in range(len(aggregates))]


def _texts(column: Column, aggregates: Sequence[Aggregate]) -> list[str]:
    def write(number: Numbers) -> list[str]:
        return [column.cell(aggregate, number) for aggregate in aggregates]

    return write(Numbers.fitted(write))


def markdown(aggregates: Sequence[Aggregate]) -> str:
    """Return the table as Markdown."""
    columns, rows = table_cells(aggregates)
    rules = ["---:" if column.numbers else "---" for column in columns]
    lines = [[column.title for column in columns], rules, *rows]
    return "\n".join(f"| {' | '.join(map(escape_markdown, line))} |" for line in lines)
