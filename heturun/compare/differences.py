"""Say how the runs of a comparison were set up, in which settings they differ, and what they have warned of."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from heturun.compare.metrics import without_numbers
from heturun.compare.results import Comparison
from heturun.compare.scenarios import scenario_label, scenario_name
from pipeline.core.options.flags import option
from pipeline.schedules.config import stored_microbatches
from pipeline.settings import FLAGS
from pipeline.sync.registry import canonical_sync_name

SETUP = ("layout", "devices", "precision")
HAS_GAP = "some metric records are missing, so the run may have reached a target sooner than reported"
MOST_LISTED = 3  # if more runs share a setting's most common value, they are called "the others"
LabelsByText = Mapping[str, Sequence[str]]


def describe_setups(comparison: Comparison) -> list[str]:
    """Return a sentence on the layout, devices and precision, or one for each group of runs that share them."""
    values_by_label = _values_by_label(comparison)
    labels_by_setup = defaultdict[str, list[str]](list)
    unknown = []
    for label in _successful_labels(comparison):
        values = values_by_label.get(label, {})
        if all(name in values for name in SETUP):
            labels_by_setup["; ".join(f"{name}: {' or '.join(values[name])}" for name in SETUP)].append(label)
        else:
            unknown.append(label)
    sentences = [f"For {listed(labels)}, {setup}." for setup, labels in labels_by_setup.items()]
    if len(labels_by_setup) == 1 and not unknown:
        (setup,) = labels_by_setup
        sentences = [f"{setup[0].upper()}{setup[1:]}."]
    if unknown:
        sentences.append(f"The files of {listed(unknown)} do not record the layout, devices and precision.")
    return sentences


def differences(comparison: Comparison) -> list[str]:
    """Return a line for every setting that differs between trials, and for runs whose settings are all equal."""
    values_by_label = _values_by_label(comparison)
    names = dict.fromkeys(name for values in values_by_label.values() for name in values)
    names.pop("blocks_per_stage", None)  # see `partition_lines`
    scenarios = {result.trial.scenario for result in comparison.results}
    has_scenarios = any(scenario_name(scenario) != scenario for scenario in scenarios)  # with flags of their own
    lines = []
    for name in names:
        labels_by_text = defaultdict[str, list[str]](list)
        seen: set[str] = set()
        for label, values in values_by_label.items():
            if name in values:
                labels_by_text[" or ".join(values[name])].append(label)
                seen.update(values[name])
        if name == "synchroniser":
            labels_by_text = _not_named_by(labels_by_text)
        elif all(name in values for values in values_by_label.values()):
            _call_majority_the_others(labels_by_text)
        is_of_scenarios = has_scenarios and len(labels_by_text) == 1 and name != "synchroniser"
        if len(seen) > 1 and labels_by_text and not is_of_scenarios:
            lines.append(f"{_title(name)}: {describe_groups(labels_by_text)}")

    labels_by_settings = defaultdict[tuple[Any, ...], list[str]](list)
    for label, values in values_by_label.items():
        labels_by_settings[tuple(sorted(values.items()))].append(label)
    for labels in labels_by_settings.values():
        if len(labels) > 1:
            lines.append(f"{listed(labels)} have identical heturun settings")
    return lines


def partition_lines(comparison: Comparison) -> list[str]:
    """Return each run's blocks per stage and micro-batches, and say where runs differ; nothing without stages."""
    by_scenario = defaultdict[str, dict[str, dict[str, None]]](lambda: defaultdict(dict))
    for result in comparison.results:
        settings = result.figures.settings
        if "blocks_per_stage" in settings:
            text = f"{settings['blocks_per_stage']} and {_microbatches(settings)}"
            by_scenario[result.trial.scenario][text][result.trial.variant.label] = None
    if not any("," in str(result.figures.settings.get("blocks_per_stage", "")) for result in comparison.results):
        return []
    scenarios_by_line = defaultdict[str, list[str]](list)
    for scenario, labels_by_text in by_scenario.items():
        line = f"{next(iter(labels_by_text))} for all runs"
        if len(labels_by_text) > 1:
            line = "the runs differ: " + describe_groups({text: list(each) for text, each in labels_by_text.items()})
        scenarios_by_line[line].append(scenario_label(scenario))
    if len(scenarios_by_line) == 1:
        return list(scenarios_by_line)
    return [f"{listed(scenarios)}: {line}" for line, scenarios in scenarios_by_line.items()]


def _microbatches(settings: Mapping[str, Any]) -> str:
    count = settings.get("microbatch_counts") or settings.get("microbatches")
    if count is None and "batch_size" in settings:  # a real run that has taken the default
        count = stored_microbatches({"batch_sizes": None, "microbatches": None, "pipeline": None, **settings})
    return "whole batches" if _text(count or 1) == "1" else f"{_text(count)} micro-batches"


def _call_majority_the_others(labels_by_text: dict[str, list[str]]) -> None:
    text = max(labels_by_text, key=lambda text: len(labels_by_text[text]))
    if len(labels_by_text[text]) > MOST_LISTED:
        del labels_by_text[text]  # so that "the others" comes last
        labels_by_text[text] = ["the others"]


def _not_named_by(labels_by_synchroniser: LabelsByText) -> defaultdict[str, list[str]]:
    """Leave out the runs whose label says which synchroniser they have, as "AD-PSGD" or "out/adpsgd" does."""
    others = defaultdict[str, list[str]](list)
    for synchroniser, labels in labels_by_synchroniser.items():
        for label in labels:
            is_its_name = canonical_sync_name(label.partition(":")[0]) == synchroniser
            if not is_its_name and _letters(synchroniser) not in _letters(label):
                others[synchroniser].append(label)
    return others


def _letters(text: str) -> str:
    return "".join(filter(str.isalnum, text.lower())).replace("partialreduce", "preduce")


def warning_lines(comparison: Comparison) -> list[str]:
    """Return each warning of the trials once, after the runs that have given it."""
    labels_by_warning = defaultdict[str, dict[str, None]](dict)
    seen = set()
    scenarios = {result.trial.scenario for result in comparison.results}
    for result in comparison.results:
        label = result.trial.variant.label
        if len(scenarios) > 1:
            label += f" ({scenario_label(result.trial.scenario)})"
        warnings = result.figures.warnings
        if result.figures.gaps:
            warnings = (*warnings, HAS_GAP)
        for warning in warnings:
            if warning.endswith("share one host"):
                warning += "; --hetero link:between=replicas,bandwidth=10Gbit simulates one host per pipeline"
            if (label, without_numbers(warning)) not in seen:  # else the warning repeats an earlier round's
                seen.add((label, without_numbers(warning)))
                labels_by_warning[warning][label] = None

    runs = {(result.trial.variant.label, result.trial.scenario) for result in comparison.results}
    lines = []
    for warning, labels in labels_by_warning.items():
        who = listed(list(labels))
        if len(labels) == len(runs) > 1:
            who = "all runs"
        lines.append(f"{who}: {warning}")
    if _mixes_programs(comparison):
        lines.append("the program or HETURUN_ARGS has changed between the trials; if that matters, use another --out")
    return lines


def _mixes_programs(comparison: Comparison) -> bool:
    programs = {(result.trial.variant, result.program) for result in comparison.results if result.program}
    of_command = {program.partition(":")[0] for _, program in programs}
    return len(of_command) > 1 or len(programs) > len({variant for variant, _ in programs})


def describe_groups(labels_by_text: LabelsByText) -> str:
    """Return a text such as "8 for a, b; 16 for c"."""
    return "; ".join(f"{text} for {', '.join(labels)}" for text, labels in labels_by_text.items())


def listed(labels: Sequence[str]) -> str:
    """Return a text such as "a, b and c"."""
    if len(labels) == 1:
        return labels[0]
    return f"{', '.join(labels[:-1])} and {labels[-1]}"


def _successful_labels(comparison: Comparison) -> Iterable[str]:
    started = [result for result in comparison.results if result.is_complete or result.figures.settings]
    return dict.fromkeys(result.trial.variant.label for result in started)


def _values_by_label(comparison: Comparison) -> dict[str, dict[str, tuple[str, ...]]]:
    """Return the values that each setting has had in a run's trials, except settings that the comparison varies."""
    values_by_label: dict[str, dict[str, tuple[str, ...]]] = {}
    has_rounds = any(result.trial.round > 1 for result in comparison.results)
    varies_seed = has_rounds or (bool(comparison.command) and comparison.target is not None)
    for result in comparison.results:
        settings = dict(result.figures.settings)
        if result.trial.scenario:
            settings.pop("hetero", None)
        if varies_seed:
            settings.pop("seed", None)
        for name, value in settings.items():
            values = values_by_label.setdefault(result.trial.variant.label, {})
            values[name] = tuple(sorted({*values.get(name, ()), _text(value)}))
    return values_by_label


def _title(name: str) -> str:
    if any(flag.field == name for flag in FLAGS):
        return option(name)
    return name.replace("_", " ")


def _text(value: Any) -> str:
    if value is None:
        return "not given"
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, list):
        return ",".join(map(_text, value))
    return str(value)
