"""The table of a comparison: one row per variant and --hetero scenario, with medians over the rounds.

Speed-up and loss at equal time are computed within each round, under the same machine load, before the median.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple

from heturun.compare.differences import describe_groups, listed
from heturun.compare.metrics import OF_UPDATES, Curve, RunMetrics, Validation, loss_at
from heturun.compare.noise import LEAST_ROUNDS, ByRound, is_clearly_larger, is_clearly_lower_loss
from heturun.compare.results import Result
from heturun.compare.target import TargetRuns
from heturun.compare.variants import hetero_label
from pipeline.core.io.markdown import escape_markdown
from pipeline.core.target import Target
from pipeline.sync.registry import MIXING

MISSING = "n/a"
ONE_ROUND = "One round cannot rank the runs, since it shows nothing of the noise."


@dataclasses.dataclass(frozen=True, kw_only=True)
class Aggregate:
    """One row of the table: a variant's median metrics, and its comparison with the others in the same scenario.

    Attributes:
        speed_by_round, equal_loss_by_round: the samples/s and the `equal_loss` of each round that has them.
        speed_up: throughput relative to the first variant.
        loss: the final training loss.
        equal_loss: the loss at the time when the round's fastest run finished.
        curves: (seconds, loss) of each round.
        costs: (MB sent between replicas, loss) of each round.
        validations: those of each round that has any.
        why, idle: as in `Result`, from the first round that has one.
        to_target: the runs against --target, if that is given.
    """

    label: str
    hetero: str
    figures: RunMetrics
    speed_by_round: ByRound = dataclasses.field(default_factory=dict)
    equal_loss_by_round: ByRound = dataclasses.field(default_factory=dict)
    speed_up: float | None = None
    loss: float | None = None
    equal_loss: float | None = None
    curves: tuple[Curve, ...] = ()
    costs: tuple[Curve, ...] = ()
    validations: tuple[Sequence[Validation], ...] = ()
    why: str = ""
    idle: str = ""
    to_target: TargetRuns | None = None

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
    for hetero in dict.fromkeys(result.trial.hetero for result in results):
        here = [result for result in results if result.trial.hetero == hetero]
        labels = list(dict.fromkeys(result.trial.variant.label for result in here))
        rows += [_aggregate(label, labels[0], here, target, are_stopped) for label in labels]
    return rows


def _aggregate(label: str, first: str, here: Sequence[Result], target: Target | None, are_stopped: bool) -> Aggregate:
    rounds = {result.trial.round: result.figures for result in here if result.trial.variant.label == label}
    base = {result.trial.round: result.figures for result in here if result.trial.variant.label == first}
    ends = {number: _first_end(here, number) for number in rounds}
    all_figures = rounds.values()
    equal_losses = _known({number: loss_at(figures.curve, ends[number]) for number, figures in rounds.items()})
    to_target = None
    if target is not None:
        runs = {number: figures.validations for number, figures in rounds.items()}
        baseline = {number: figures.validations for number, figures in base.items()}
        to_target = TargetRuns(target, runs, runs if label == first else baseline, are_stopped)
    return Aggregate(
        to_target=to_target,
        label=label,
        hetero=here[0].trial.hetero,
        figures=_medians(list(all_figures)),
        speed_by_round=_known({number: figures.samples_per_s for number, figures in rounds.items()}),
        equal_loss_by_round=equal_losses,
        speed_up=_median(_ratio(rounds[number], base[number]) for number in rounds if number in base),
        loss=_median(loss_at(figures.curve, figures.curve[-1][0]) for figures in all_figures if figures.curve),
        equal_loss=_median(equal_losses.values()),
        curves=tuple(figures.curve for figures in all_figures if figures.curve),
        costs=tuple(_in_megabytes(figures.traffic_curve) for figures in all_figures if figures.traffic_curve),
        validations=tuple(figures.validations for figures in all_figures if figures.validations),
        why=next((result.why for result in here if result.why and result.trial.variant.label == label), ""),
        idle=next((result.idle for result in here if result.idle and result.trial.variant.label == label), ""),
    )


def _known(by_round: Mapping[int, float | None]) -> ByRound:
    return {number: value for number, value in by_round.items() if value is not None}


def _in_megabytes(curve: Curve) -> Curve:
    return tuple((sent_bytes / 1e6, loss) for sent_bytes, loss in curve)


def _first_end(here: Iterable[Result], number: int) -> float:
    """Return the training time in seconds of the fastest run in round `number`."""
    curves = [result.figures.curve for result in here if result.trial.round == number]
    return min((curve[-1][0] for curve in curves if curve), default=math.inf)


def _ratio(figures: RunMetrics, base: RunMetrics) -> float | None:
    return figures.samples_per_s / base.samples_per_s if figures.samples_per_s and base.samples_per_s else None


def _median(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return median(known) if known else None


def _medians(runs: Sequence[RunMetrics]) -> RunMetrics:
    descriptions = ("settings", *OF_UPDATES)
    others = ("curve", "traffic_curve", "validations", "warnings", *descriptions)
    names = [field.name for field in dataclasses.fields(RunMetrics) if field.name not in others]
    medians: dict[str, Any] = {name: _median(getattr(figures, name) for figures in runs) for name in names}
    described = next((figures for figures in runs if figures.global_batch), RunMetrics())  # the same in every round
    return RunMetrics(**medians, **{name: getattr(described, name) for name in descriptions})


class Column(NamedTuple):
    """A column: its title, a description, the function that gives a cell's text, and whether it is numeric."""

    title: str
    meaning: str
    cell: Callable[[Aggregate], str]
    numbers: bool = True


def _number(value: float | None, unit: float = 1.0) -> str:
    """Format with three significant digits, or as an integer from 100 on; None is empty."""
    if value is None:
        return ""
    return f"{value / unit:,.0f}" if abs(value / unit) >= 100 else f"{value / unit:.3g}"


def _percent(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:.0%}" if value >= 0.01 else f"{value:.2%}"


def _speed(aggregate: Aggregate) -> str:
    spread = (
        f" ({_number(min(aggregate.speeds))} to {_number(max(aggregate.speeds))})" if len(aggregate.speeds) > 1 else ""
    )
    return _number(aggregate.figures.samples_per_s) + spread


def _speed_up(aggregate: Aggregate) -> str:
    return "" if aggregate.speed_up is None else f"{aggregate.speed_up:.2f}x"


def _with_range(values: Sequence[float], text: Callable[[float], str]) -> str:
    if not values:
        return ""
    if any(map(math.isnan, values)):
        return "nan"
    if min(values) == max(values):
        return text(values[0])
    return f"{text(median(values))} ({text(min(values))} to {text(max(values))})"


def _cost(costs: Sequence[float]) -> str:
    """Format the rounds' costs to the target; one that has missed it counts as more than any other."""
    return _with_range(costs, lambda cost: "missed" if cost == math.inf else _number(cost))


def _reached(runs: TargetRuns) -> str:
    return f"{sum(map(math.isfinite, runs.seconds))} of {len(runs.seconds)}"


def _sooner(runs: TargetRuns) -> str:
    return "" if runs.times_sooner is None else f"{runs.times_sooner:.2f}x"


def _difference(runs: TargetRuns) -> str:
    if runs.difference is None:
        return ""
    difference, margin = runs.difference
    return f"{difference:+.2g}" if margin is None else f"{difference:+.2g} ± {margin:.2g}"


def _target_column(title: str, meaning: str, cell: Callable[[TargetRuns], str]) -> Column:
    return Column(title, meaning, lambda aggregate: "" if aggregate.to_target is None else cell(aggregate.to_target))


TARGET_COLUMNS = (
    _target_column("reached", "seeds with a validation that meets the target", _reached),
    _target_column(
        "time to target (s)",
        "training time until the first such validation: median over the seeds, and range",
        lambda runs: _cost(runs.seconds),
    ),
    _target_column("sooner", "the first run's time over this one's, with the same seed", _sooner),
    _target_column(
        "samples to target",
        "samples that all pipelines had trained by then",
        lambda runs: _cost(runs.costs(lambda validation: validation.samples)),
    ),
    _target_column(
        "sent to target (MB)",
        "data that the replicas had exchanged by then",
        lambda runs: _cost(runs.costs(lambda validation: validation.sent_bytes / 1e6)),
    ),
    _target_column(
        "final value",
        "the target's metric at the last validation",
        lambda runs: _with_range(runs.final_values, "{:.4g}".format),
    ),
    _target_column(
        "difference", "of the final value to the first run's with the same seed: mean and 95 % interval", _difference
    ),
)
RUN_COLUMNS = (
    Column("samples/s", "total throughput after the warm-up: median over the rounds, and range", _speed),
    Column("speed-up", "throughput relative to the first run, within the same round", _speed_up),
    Column("step (ms)", "time per optimiser step, after the warm-up", lambda s: _number(s.figures.step_s, 1e-3)),
    Column(
        "time (s)",
        "training time of the whole run, without start-up, validations and checkpoints",
        lambda s: _number(s.figures.trained_s),
    ),
    Column("samples", "trained by all pipelines in the whole run", lambda s: _number(s.figures.trained_samples)),
    Column("idle", "fraction of the whole run in which workers did not compute", lambda s: _percent(s.figures.bubble)),
    Column(
        "sync wait", "fraction of the whole run spent synchronising with replicas", lambda s: _percent(s.figures.waited)
    ),
    Column("group size", "mean number of replicas per averaging group", lambda s: _number(s.figures.group)),
    Column(
        "sent between replicas (MB)",
        "data that workers sent to their replicas or to parameter servers; what servers send back is not counted",
        lambda s: _number(s.figures.replica_bytes, 1e6),
    ),
    Column(
        "sent in all (MB)",
        "the same, and the activations and gradients between stages",
        lambda s: _number(s.figures.sent_bytes, 1e6),
    ),
    Column("memory (GB)", "sum of all workers' peak memory", lambda s: _number(s.figures.peak_bytes, 1e9)),
    Column("final loss", "mean training loss over the last tenth of the run", lambda s: _number(s.loss)),
    Column(
        "loss at equal time", "training loss at the time when the fastest run finished", lambda s: _number(s.equal_loss)
    ),
    Column("validation loss", "loss of the last validation", lambda s: _number(s.figures.validation)),
    Column("failed", "exit status and last output line of a failed run", lambda s: s.why, numbers=False),
)
COLUMNS = (*TARGET_COLUMNS, *RUN_COLUMNS)


def table_cells(
    aggregates: Sequence[Aggregate], wanted: Sequence[Column] = COLUMNS
) -> tuple[list[Column], list[list[str]]]:
    """Return the runs' names and those `wanted` columns that are not empty, and the rows of cells."""
    named = [
        Column("run", "", lambda s: s.label, numbers=False),
        Column(
            "scenario",
            "the stragglers or faults that --hetero simulated",
            lambda s: hetero_label(s.hetero),
            numbers=False,
        ),
        *wanted,
    ]
    columns = [column for column in named if any(column.cell(aggregate) for aggregate in aggregates)]
    return columns, [[_cell(column, aggregate) for column in columns] for aggregate in aggregates]


def _cell(column: Column, aggregate: Aggregate) -> str:
    text = column.cell(aggregate)
    return MISSING if column.numbers and not text else text


def markdown(aggregates: Sequence[Aggregate], *, for_terminal: bool = False) -> str:
    """Return the table as Markdown. With `for_terminal`, only | is escaped."""
    columns, rows = table_cells(aggregates)
    rules = ["---:" if column.numbers else "---" for column in columns]
    lines = [[column.title for column in columns], rules, *rows]
    escaped = _escape_pipes if for_terminal else escape_markdown
    return "\n".join(f"| {' | '.join(map(escaped, line))} |" for line in lines)


def _escape_pipes(cell: str) -> str:
    return cell.replace("|", "\\|")


def conclusions(aggregates: Sequence[Aggregate]) -> list[str]:
    """Return one summary sentence per --hetero scenario, as far as its rounds support one."""
    sentences = []
    has_one_round = False
    for hetero in dict.fromkeys(aggregate.hetero for aggregate in aggregates):
        here = [aggregate for aggregate in aggregates if aggregate.hetero == hetero]
        measured = [aggregate for aggregate in here if aggregate.speeds]
        if any(len(aggregate.speeds) < LEAST_ROUNDS for aggregate in measured):
            has_one_round |= len(measured) > 1
            sentence = _times_to_target(here)
        else:
            sentence = _first_at_target(here) or _fastest(here)
        if sentence:
            where = f"{hetero_label(hetero)}: " if hetero else ""
            sentences.append(f"{where}{sentence}.")
        idle = [f"{aggregate.label}: {aggregate.idle}." for aggregate in here if aggregate.idle]
        sentences += idle[:1]
    return [ONE_ROUND, *sentences] if has_one_round else sentences


def caveats(aggregates: Sequence[Aggregate]) -> list[str]:
    """Return sentences on where the variants differ in how they learn, which throughput does not show."""
    runs = {aggregate.label: aggregate.figures for aggregate in aggregates if aggregate.figures.global_batch}
    sentences = []
    for quantity, describe in (("global batch", _global_batch), ("staleness", _staleness)):
        labels_by_value: dict[str, list[str]] = {}
        for label, figures in runs.items():
            labels_by_value.setdefault(describe(figures), []).append(label)
        if len(labels_by_value) > 1:
            sentences.append(f"The runs differ in {quantity}: {describe_groups(labels_by_value)}.")
    if sentences and not any(aggregate.to_target for aggregate in aggregates):
        sentences.append(
            "So they may need different numbers of samples for the same quality; --target compares their time to it."
        )
    return sentences


def _global_batch(figures: RunMetrics) -> str:
    return f"{figures.global_batch:,}"


def _staleness(figures: RunMetrics) -> str:
    age = f"{figures.gradient_age} update(s)"
    if figures.weight_lag:
        return f"{age} and {figures.weight_lag}"
    if figures.settings.get("synchroniser") in MIXING:
        return f"{age} and replicas that drift apart between averages"
    return age


def _times_to_target(aggregates: Sequence[Aggregate]) -> str:
    """State each variant's time to the target without ranking them; "" without a target."""
    runs = {aggregate.label: aggregate.to_target for aggregate in aggregates if aggregate.to_target}
    if not runs:
        return ""
    target = next(iter(runs.values())).target
    seconds = {label: median(runs[label].seconds) for label in runs}
    reached = [f"by {label} after {_number(seconds[label])} s" for label in runs if seconds[label] < math.inf]
    missing = [label for label in runs if seconds[label] == math.inf]
    if not reached:
        return f"no run has reached {target}"
    sentence = f"{target} was reached {listed(reached)}"
    if missing:
        sentence += f", but not by {listed(missing)}"
    return sentence


def _first_at_target(aggregates: Sequence[Aggregate]) -> str:
    """Say which variant's median time to the target is the shortest; "" without a target."""
    runs = {aggregate.label: aggregate.to_target for aggregate in aggregates if aggregate.to_target}
    if not runs:
        return ""
    seconds = {label: median(runs[label].seconds) for label in runs}
    first = min(seconds, key=seconds.__getitem__)
    target = runs[first].target
    if seconds[first] == math.inf:
        return f"no variant reaches {target} in most of its rounds"
    by_round = {label: dict(enumerate(runs[label].seconds)) for label in runs if seconds[label] < math.inf}
    leaders = [label for label in by_round if not is_clearly_larger(by_round[label], by_round[first])]
    sentence = f"{first} reaches {target} first, after {_number(seconds[first])} s"
    if len(leaders) > 1:
        sentence = (
            f"{listed(leaders)} reach {target} equally soon within the noise, from {_number(seconds[first])} s on"
        )
    missing = [label for label in seconds if seconds[label] == math.inf]
    if missing:
        sentence += f"; it is missed by {', '.join(missing)}"
    return sentence


def _fastest(aggregates: Sequence[Aggregate]) -> str:
    """Say which variants have the highest throughput, and which the lowest loss at equal time."""
    fastest = max(aggregates, key=lambda aggregate: aggregate.speed_up or 0)
    if not fastest.speed_up or len(aggregates) < 2:
        return ""
    baseline = aggregates[0]
    is_emulated = not any(aggregate.curves for aggregate in aggregates)
    leaders = [
        aggregate
        for aggregate in aggregates
        if aggregate.speeds
        and not is_clearly_larger(fastest.speed_by_round, aggregate.speed_by_round, is_emulated=is_emulated)
    ]
    if len(leaders) > 1:
        sentence = f"{listed([leader.label for leader in leaders])} are equally fast within the noise"
        if baseline not in leaders:
            sentence += f", at up to {_speed_up(fastest)} the speed of {baseline.label}"
    elif fastest is baseline:
        sentence = f"{fastest.label} is the fastest"
    else:
        sentence = f"{fastest.label} trains {_speed_up(fastest)} as fast as {baseline.label}"
    return "; ".join(filter(None, [sentence, _lowest_loss(aggregates)]))


def _lowest_loss(aggregates: Sequence[Aggregate]) -> str:
    """Say which variant has the lowest loss at equal time; "" if fewer than two have a finite one."""
    trained = [row for row in aggregates if row.equal_loss is not None and math.isfinite(row.equal_loss)]
    if len(trained) < 2:
        return ""
    best, *others = sorted(trained, key=lambda row: row.equal_loss or 0.0)
    for other in others:
        curves = (*best.curves, *other.curves)
        if not is_clearly_lower_loss(best.equal_loss_by_round, other.equal_loss_by_round, curves):
            return "no loss at equal time is the lowest beyond the noise"
    return f"{best.label} has the lowest loss at equal time"
