"""The --hetero scenarios of a comparison in words, for its titles, tables and sentences."""

from __future__ import annotations

import math
import re

from pipeline.core.options.hetero_presets import PROFILES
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


def hetero_label(hetero: str) -> str:
    """Describe a --hetero value.

    >>> hetero_label("0"), hetero_label("slow:pipeline=3,factor=5")
    ('no stragglers', 'pipeline 3 is 5 times slower')
    """
    if not hetero:
        return ""
    profile = attempt(lambda: parse_profile(hetero))
    if isinstance(profile, UserError):  # the scenario's trials have failed, and report this error
        return f"--hetero {hetero}"
    effects = [words for effect in split_effects(hetero) if (words := _describe_effect(effect))]
    if len(effects) == len(profile.links) + len(profile.replica_links):
        effects.insert(0, "no stragglers")
    return "; ".join(effects)


def hetero_title(hetero: str) -> str:
    """Return `hetero_label` for the start of a sentence."""
    label = hetero_label(hetero)
    return label[:1].upper() + label[1:]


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
