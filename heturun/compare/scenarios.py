"""The scenarios of a comparison: their flags, and the words for them in titles, tables and sentences.

A scenario is a text: `LABEL: FLAGS` from --scenario, a value of --hetero, or "" in a comparison without either.
"""

import math
import re
import shlex
from collections.abc import Collection, Sequence

from pipeline.core.options.hetero_presets import NEEDS, PROFILES
from pipeline.errors import UserError, attempt
from pipeline.hetero.parse import is_yaml, parse_profile, split_effects
from pipeline.hetero.slowdowns import (
    LAST,
    GcPause,
    Interval,
    Lengths,
    Link,
    Pause,
    Preemption,
    Rule,
    Selector,
    Slow,
    SlowPeriods,
    Turns,
)

BIT_RATES = (("Gbit/s", 1e9), ("Mbit/s", 1e6), ("kbit/s", 1e3))

NO_STRAGGLERS = "0"  # the --hetero value for no stragglers
ALL = "all"
_LABELLED = re.compile(r"(.+?): (--.*|)", re.DOTALL)


def parse_scenario(text: str) -> str:
    """Return a value of --scenario in the one spelling by which results identify it.

    >>> parse_scenario("8 :  --placement  4x2")
    '8: --placement 4x2'

    Raises:
        UserError: it has another form.
    """
    label, _, flags = f"{text} ".partition(": ")
    try:
        scenario = f"{label.strip()}: {shlex.join(shlex.split(flags))}"
    except ValueError as error:
        raise UserError(f"{text}: {error}") from None
    if label == f"{text} " or not _LABELLED.fullmatch(scenario):
        raise UserError(f"{text}: expected a label and flags, such as '8: --placement 4x2'")
    return scenario


def expand_scenarios(texts: Sequence[str], *, lacking: Collection[str] = ()) -> list[str]:
    """Expand `--hetero all` to no stragglers plus every preset; `all:scale=60` speeds them up 60 times.

    `all` skips presets that need something in `lacking` (see `NEEDS`).

        >>> expand_scenarios(["all:scale=60"])[:2]
        ['0', 'last_stage:scale=60']
    """
    scenarios: list[str] = []
    named = [name for name in PROFILES if NEEDS.get(name) not in lacking]
    for text in texts:
        name, colon, scale = text.partition(":")
        if name == ALL and not _LABELLED.fullmatch(text):
            scenarios += [NO_STRAGGLERS, *(f"{preset}{colon}{scale}" for preset in named)]
        else:
            scenarios.append(text)
    return list(dict.fromkeys(scenarios))


def scenario_options(scenario: str) -> tuple[str, ...]:
    """Return the flags that a scenario adds to the training command."""
    if labelled := _LABELLED.fullmatch(scenario):
        return tuple(shlex.split(labelled[2]))
    return ("--hetero", scenario) if scenario else ()


def scenario_name(scenario: str) -> str:
    """Return the label of a --scenario, or the value of a --hetero."""
    labelled = _LABELLED.fullmatch(scenario)
    return labelled[1] if labelled else scenario


def scenario_number(scenario: str) -> float | None:
    """Return a scenario's name as a finite number, if it is one."""
    name = scenario_name(scenario)
    return float(name) if re.fullmatch(r"-?(\d+\.?\d*|\.\d+)(e-?\d\d?)?", name) else None


def scenario_label(scenario: str) -> str:
    """Describe a scenario.

    >>> [scenario_label(each) for each in ("0", "slow:pipeline=3,factor=5", "deep: --placement 8x1", "8: --seed 8")]
    ['no stragglers', 'pipeline 3 is 5 times slower', 'deep', '8 (--seed 8)']
    """
    labelled = _LABELLED.fullmatch(scenario)
    if labelled is None:
        return _describe_hetero(scenario)
    if labelled[2] and scenario_number(scenario) is not None:
        return f"{labelled[1]} ({labelled[2]})"
    return labelled[1]


def scenario_title(scenario: str) -> str:
    """Return `scenario_label` for the start of a sentence; a user's label stays as it is."""
    label = scenario_label(scenario)
    return label if _LABELLED.fullmatch(scenario) else label[:1].upper() + label[1:]


def _describe_hetero(hetero: str) -> str:
    if not hetero:
        return ""
    profile = attempt(lambda: parse_profile(hetero))
    if isinstance(profile, UserError):  # the scenario's trials have failed, and report this error
        return f"--hetero {hetero}"
    effects = [words for effect in split_effects(hetero) if (words := _describe_effect(effect))]
    if len(effects) == len(profile.links) + len(profile.replica_links):
        effects.insert(0, "no stragglers")
    return "; ".join(effects)


def _describe_effect(effect: str) -> str:
    name, _, arguments = effect.partition(":")
    if name in PROFILES:
        words = re.split("[:,]", PROFILES[name])[0]
        return f"{words} (preset {effect})"
    if name == "trace":
        return f"the speeds recorded in {arguments}"
    rules = parse_profile(effect).rules
    if not rules:
        return f"the slowdowns defined in {effect}" if is_yaml(effect) else effect
    return _describe_rule(rules[0])


def _describe_rule(rule: Rule) -> str:
    who = _workers(rule.selector)
    at_whom = f" at {who}" if who else ""
    match rule:
        case Pause():
            if not rule.seconds:
                return ""
            return f"stalls of {rule.seconds:g} s before {100 * rule.probability:g} % of the passes{at_whom}"
        case GcPause():
            return f"a pause of {_range(rule.seconds)} s about every {rule.every} micro-batches{at_whom}"
        case Slow():
            return f"{who or 'every worker'} is {rule.slowdown:g} times slower{_period(rule)}"
        case Turns():
            return f"each pipeline in turn is {rule.slowdown:g} times slower for {rule.lasts_s:g} s{at_whom}"
        case SlowPeriods():
            return f"{who or 'every pipeline'} is {_spells(rule)}"
        case Lengths():
            return f"micro-batches vary in length, with a spread of {rule.spread:g}{at_whom}"
        case Link():
            between = "replicas" if rule.between_replicas else "stages"
            words = f"{_bit_rate(rule.bandwidth)} between {between}{at_whom}"
            return words if rule.spells is None else f"{words}, {_spells(rule.spells)}"
        case Preemption():
            return f"{who or 'a pipeline'} is killed after about {rule.stays_s:g} s, down for {_range(rule.away_s)} s"
    return rule.selector.text


def _workers(selector: Selector) -> str:
    """Return a text such as "stage 0 of the last pipeline"; "" for all workers."""
    parts = []
    for kind, number in (("stage", selector.stage), ("pipeline", selector.pipeline)):
        if number is not None:
            parts.append(f"the last {kind}" if number == LAST else f"{kind} {number}")
    if selector.host is not None:
        parts.append(f"host {selector.host}")
    return " of ".join(parts)


def _period(rule: Slow) -> str:
    if rule.stop_s < math.inf:
        return f" from second {rule.start_s:g} to {rule.stop_s:g}"
    return f" after {rule.start_s:g} s" if rule.start_s else ""


def _spells(rule: SlowPeriods) -> str:
    words = f"{_range(rule.slowdown)} times slower for {_range(rule.lasts_s)} s of every {rule.every_s:g} s"
    return words if rule.probability == 1 else f"{words}, with a probability of {100 * rule.probability:g} %"


def _range(interval: Interval) -> str:
    if interval.least == interval.most:
        return f"{interval.least:g}"
    return f"{interval.least:g} to {interval.most:g}"


def _bit_rate(bytes_per_s: float) -> str:
    bits_per_s = 8 * bytes_per_s
    name, size = next((unit for unit in BIT_RATES if bits_per_s >= unit[1]), BIT_RATES[-1])
    return f"{bits_per_s / size:g} {name}"
