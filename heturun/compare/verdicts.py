"""The sentences above a comparison's table: which run wins, as far as the rounds show, and the caveats."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from statistics import median

from heturun.compare.differences import describe_groups, listed
from heturun.compare.metrics import RunMetrics
from heturun.compare.noise import (
    LEAST_LEAD,
    LEAST_ROUNDS,
    ByRound,
    Times,
    are_level,
    is_clearly_lower_loss,
    leaders,
    quickest,
)
from heturun.compare.results import UNKNOWN, Comparison, Outcome, Result
from heturun.compare.scenarios import scenario_title
from heturun.compare.table import Aggregate
from heturun.compare.units import Units
from pipeline.core.target import Target

ONE_ROUND = "One round cannot rank the runs, since it gives no estimate of the noise."
UNRANKED = "cannot be ranked"
WITHIN = f"to within {100 * (LEAST_LEAD - 1):.0f} %"


def partial_notice(comparison: Comparison) -> str:
    """Return the line at the top of a report that lacks some results; "" if it has all."""
    results = comparison.all_results
    lacking = [result for result in results if not result.is_final(comparison.target)]
    if not lacking:
        return ""
    counts = Counter(_state(result, comparison.target) for result in lacking)
    states = " and ".join(f"{counts[state]} {state.value}" for state in UNKNOWN if counts[state])
    kind = "trials" if comparison.command else "jobs"
    return f"This report is partial: {states} of {len(results)} {kind}. Medians and rankings use the known results."


def _state(result: Result, target: Target | None) -> Outcome:
    """Return why a result is not final."""
    if target is not None and result.has_ended:
        return Outcome.UNRECORDED
    return Outcome.FAILED if result.why else Outcome.UNFINISHED


def conclusions(aggregates: Sequence[Aggregate]) -> list[str]:
    """Return one summary sentence per scenario, as far as its rounds support one."""
    sentences = []
    has_one_round = False
    for scenario in dict.fromkeys(aggregate.scenario for aggregate in aggregates):
        here = [aggregate for aggregate in aggregates if aggregate.scenario == scenario]
        times = {row.label: _known_times(row) for row in here if _known_times(row).latest}
        can_rank = all(len(run_times.latest) >= LEAST_ROUNDS for run_times in times.values())
        has_one_round |= not can_rank and len(times) > 1
        sentence = ""
        if times and here[0].to_target is not None:
            describe = _first_at_target if can_rank else _times_to_target
            sentence = describe(here[0].units.target(here[0].to_target.target), times, here[0].units)
        elif can_rank and len(times) > 1:
            sentence = _fastest(here, times)
        unknown = [row.label for row in here if row.label not in times]
        if sentence and unknown:
            sentence += f"; there is no result for {listed(unknown)}"
        if sentence:
            where = f"{scenario_title(scenario)}: " if scenario else ""
            sentences.append(f"{where}{sentence}.")
        idle = [f"{aggregate.label}: {aggregate.idle}." for aggregate in here if aggregate.idle]
        sentences += idle[:1]
    sentences += _idle_compressors(aggregates)
    return [ONE_ROUND, *sentences] if has_one_round else sentences


def _idle_compressors(aggregates: Sequence[Aggregate]) -> list[str]:
    """Return a sentence on each run whose compressor did nothing, naming the scenario unless all are affected."""
    sentences = []
    for row in aggregates:
        if mark := row.figures.uncompressed:
            holds_in_all = all(other.figures.uncompressed == mark for other in aggregates if other.label == row.label)
            where = "" if holds_in_all else f" ({scenario_title(row.scenario)})"
            sentences.append(f"{row.label}{where}: {mark}, so its figures do not show the effect of that compression.")
    return list(dict.fromkeys(sentences))


def _known_times(row: Aggregate) -> Times:
    """Return the times that rank a run: its times to the target, or else its times per sample."""
    if row.to_target is not None:
        return row.to_target.times
    if row.figures.is_unfinished:
        return Times({}, {})
    per_sample_s = {number: 1 / speed for number, speed in row.speed_by_round.items() if speed}
    return Times(per_sample_s, per_sample_s)


def _latest(times: Mapping[str, Times]) -> dict[str, ByRound]:
    return {label: run_times.latest for label, run_times in times.items()}


def caveats(aggregates: Sequence[Aggregate]) -> list[str]:
    """Return sentences on where the variants differ in how they learn, which throughput does not show."""
    runs = {aggregate.label: aggregate.figures for aggregate in aggregates if aggregate.figures.global_batch}
    sentences = []
    ages_differ = len({figures.gradient_age for figures in runs.values()}) > 1
    for quantity, describe in (("global batch", _global_batch), ("staleness", partial(_staleness, ages_differ))):
        labels_by_value: dict[str, list[str]] = {}
        for label, figures in runs.items():
            labels_by_value.setdefault(describe(figures), []).append(label)
        if len(labels_by_value) > 1:
            labels_by_value.pop("", None)
            sentences.append(f"The runs differ in {quantity}: {describe_groups(labels_by_value)}.")
    if sentences and not any(aggregate.to_target for aggregate in aggregates):
        sentences.append(
            "They may need different numbers of samples for the same quality; use --target to compare time to quality."
        )
    return sentences


def _global_batch(figures: RunMetrics) -> str:
    return f"{figures.global_batch:,}"


def _staleness(ages_differ: bool, figures: RunMetrics) -> str:
    """Return what makes a run's weights stale, without what all runs have in common."""
    causes = []
    if ages_differ:
        causes.append("1 update" if figures.gradient_age == 1 else f"{figures.gradient_age} updates")
    if figures.weight_lag:
        causes.append(figures.weight_lag)
    return " and ".join(causes)


def _reaching(seconds: Mapping[str, ByRound]) -> dict[str, float]:
    """Return the median times of the runs that reach the target in most of their rounds."""
    medians = {label: median(rounds.values()) for label, rounds in seconds.items()}
    return {label: median_s for label, median_s in medians.items() if median_s < math.inf}


def _with_misses(label: str, seconds: ByRound) -> str:
    if len(seconds) == 1:
        return label
    return f"{label} in {list(seconds.values()).count(math.inf)} of {len(seconds)} rounds"


def _times_to_target(target: str, times: Mapping[str, Times], units: Units) -> str:
    """State each variant's time to the target without ranking them."""
    seconds = _latest(times)
    medians = _reaching(seconds)
    missing = [_with_misses(label, seconds[label]) for label in seconds if label not in medians]
    if not medians:
        return f"{target} was missed by {listed(missing)}"
    reached = [f"by {label} after {units.duration(median_s)}" for label, median_s in medians.items()]
    sentence = f"{target} was reached {listed(reached)}"
    if missing:
        sentence += f", but not by {listed(missing)}"
    return sentence


def _first_at_target(target: str, times: Mapping[str, Times], units: Units) -> str:
    """Say which variant's time to the target is the shortest."""
    seconds = _latest(times)
    medians = _reaching(seconds)
    if not medians:
        return f"no variant reaches {target} in most of its rounds"
    reaching = {label: times[label] for label in medians}
    first = leaders(reaching)
    soonest = units.duration(min(medians.values()))
    if len(medians) == 1:
        sentence = f"{first[0]} reaches {target} after {soonest}"
    elif len(first) == 1:
        sentence = f"{first[0]} reaches {target} first, after {soonest}"
    elif are_level([times[label] for label in first]):
        sentence = f"{listed(first)} reach {target} equally quickly, {WITHIN}, after {soonest}"
    else:
        span = units.duration(*(medians[label] for label in first))
        sentence = f"{listed(first)} reach {target} after a median of {span}, but {UNRANKED}"
    sentence += _behind_leaders(reaching, first)
    misses = [f"by {_with_misses(label, rounds)}" for label, rounds in seconds.items() if math.inf in rounds.values()]
    if misses:
        sentence += f"; it is missed {listed(misses)}"
    return sentence


def _behind_leaders(times: Mapping[str, Times], first: Sequence[str]) -> str:
    """Return a clause on the runs that are clearly slower; "" if there is a single winner."""
    slower = [label for label in times if label not in first]
    if len(first) == 1 or not slower:
        return ""
    verb = "is" if len(slower) == 1 else "are"
    return f"; {listed(slower)} {verb} slower than {quickest(_latest(times))}"


def _fastest(aggregates: Sequence[Aggregate], times: Mapping[str, Times]) -> str:
    """Say which variants have the highest throughput, and which the lowest loss at equal time."""
    fastest = leaders(times)
    baseline = aggregates[0].label
    speed_up = max(row.speed_up or 0.0 for row in aggregates if row.label in fastest)
    beats_baseline = speed_up and baseline in times and baseline not in fastest
    if len(fastest) > 1:
        sentence = f"{listed(fastest)} {UNRANKED} by speed"
        if are_level([times[label] for label in fastest]):
            sentence = f"{listed(fastest)} are equally fast, {WITHIN}"
        if beats_baseline:
            sentence += f", and have up to {speed_up:.2f}x the speed of {baseline}"
        sentence += _behind_leaders(times, fastest)
    elif beats_baseline:
        sentence = f"{fastest[0]} trains {speed_up:.2f}x as fast as {baseline}"
    else:
        sentence = f"{fastest[0]} is the fastest"
    return "; ".join(filter(None, [sentence, _lowest_loss([row for row in aggregates if row.label in times])]))


def _lowest_loss(aggregates: Sequence[Aggregate]) -> str:
    """Say which variant has the lowest loss at equal time; "" if fewer than two variants have a finite loss."""
    trained = [row for row in aggregates if row.equal_loss is not None and math.isfinite(row.equal_loss)]
    if len(trained) < 2:
        return ""
    best, *others = sorted(trained, key=lambda row: row.equal_loss or 0.0)
    for other in others:
        curves = (*best.curves, *other.curves)
        if not is_clearly_lower_loss(best.equal_loss_by_round, other.equal_loss_by_round, curves):
            return "no run's loss at equal time is clearly the lowest"
    return f"{best.label} has the lowest loss at equal time"
