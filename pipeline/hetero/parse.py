"""Parse --hetero profiles, from the command line and from YAML and CSV files.

A profile is NAME:ARGUMENTS; several are joined with "+":

    0.1                                         as in SDPipe: random:probability=0.1,seconds=0.1
    random:probability=0.2,seconds=0.05         a pause before that fraction of forwards and backwards
    slow:pipeline=3,factor=5                    a permanent slowdown
    window:host=w1,factor=3,start=30,stop=90    a slowdown between two times, in seconds of training
    turns:factor=5,lasts=10                     each pipeline in turn is slow for 10 s
    trace:speeds.csv                            speeds over time, from a file (`parse_trace`)
    link:stage=0,bandwidth=100Mbit              the bandwidth between stages, in each direction
    link:between=replicas,bandwidth=100Mbit     each worker's bandwidth to other pipelines and to parameter servers
    busy.yml                                    a list of profiles, also written as slow: {stage: 1, factor: 2}
    neighbours:scale=60                         the preset config/hetero/neighbours.yml, with time sped up 60 times

Random profiles, where 3-5 is drawn uniformly from that range:

    collect:every=75,seconds=0.15-0.3           a pause about every 75 micro-batches, independently per worker
    lengths:spread=0.2                          micro-batches of varying length
    spells:every=600,probability=0.3,lasts=60-300,factor=2-5      at most one slow period in every 600 s
    flap:bandwidth=1Gbit,every=600,probability=1,lasts=10-60,factor=4-10      a link with such periods
    away:stays=9360,lasts=180-600               preemption: the pipeline's processes are killed, and may return later

Each profile may select a pipeline, a stage and a host; `last` is the last pipeline or stage.
"""

import math
import re
from collections.abc import Callable, Mapping
from itertools import pairwise
from pathlib import PurePath
from types import MappingProxyType
from typing import Any, NamedTuple

from pipeline.core.io.csv_table import parse_table
from pipeline.core.io.safe_parse import parse_yaml
from pipeline.core.limits import quoted, shorten
from pipeline.core.options.hetero_presets import PROFILES, file_of
from pipeline.core.options.units import AmbiguousUnit, bytes_per_second
from pipeline.core.registry import did_you_mean
from pipeline.errors import UserError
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
    Slowdowns,
    SlowPeriods,
    Trace,
    Turns,
    time_scaled,
)

Read = Callable[[str], str]
_PLUS = re.compile(r"(?<![\d.][eE])\+|\+(?!\d)")  # a plus sign, except in an exponent as in 1e+9
_DASH = re.compile(r"(?<![\d.][eE])[-\u2013]")  # a dash, except in an exponent as in 5e-05
_TIME = "time_s"


def parse_profile(text: str, *, read: Read | None = None) -> Slowdowns:
    """Parse a --hetero value.

    Args:
        read: returns a file's text. Without it only the syntax is checked, and files are skipped.

    Raises:
        UserError: the profile is invalid.
    """
    rules = [rule for part in split_effects(text) for rule in _rules_of(part, read)]
    links = [rule for rule in rules if isinstance(rule, Link)]
    return Slowdowns(
        pauses=tuple(rule for rule in rules if isinstance(rule, Pause | GcPause)),
        slowdowns=tuple(rule for rule in rules if isinstance(rule, Slow | Trace)),
        turns=tuple(rule for rule in rules if isinstance(rule, Turns)),
        spells=tuple(rule for rule in rules if isinstance(rule, SlowPeriods)),
        lengths=tuple(rule for rule in rules if isinstance(rule, Lengths)),
        links=tuple(rule for rule in links if not rule.between_replicas),
        replica_links=tuple(rule for rule in links if rule.between_replicas),
        leaving=tuple(rule for rule in rules if isinstance(rule, Preemption)),
    )


def split_effects(text: str) -> list[str]:
    """Return the parts of a --hetero value that are joined with +."""
    return [part.strip() for part in _PLUS.split(text)]


def is_yaml(name: str) -> bool:
    """Return whether the name has a YAML extension."""
    return name.lower().endswith((".yml", ".yaml"))


def _rules_of(part: str, read: Read | None) -> tuple[Rule, ...]:
    name, _, rest = part.partition(":")
    if name in PROFILES:
        scale = _scale(part, rest)
        return () if read is None else tuple(time_scaled(rule, scale) for rule in _rules_in(file_of(name), read))
    if is_yaml(part) and part.partition(":")[0] not in _KINDS:
        return () if read is None else _rules_in(part, read)
    return _rules_of_entry(_parse_text_entry(part, _shown(part)), read, directory=PurePath())


def _scale(part: str, rest: str) -> float:
    """Parse a preset's `scale`: the factor by which its time is sped up."""
    key, _, value = (rest or "scale=1").partition("=")
    if key.strip() == "scale" and _is_number(value) and 0 < float(value) < math.inf:
        return float(value)
    raise UserError(f"--hetero {part}: expected NAME, or NAME:scale=60 to play the preset 60 times as fast")


def _rules_in(file: str, read: Read) -> tuple[Rule, ...]:
    """Parse a YAML file of rules. Paths in the file are relative to its directory."""
    text = read(file)
    try:
        entries = parse_yaml(text, as_text=True)
    except ValueError as error:
        raise UserError(f"--hetero {file}: {error}") from None
    if not isinstance(entries, list):
        raise UserError(f"--hetero {file}: expected a list of profiles, with lines like '- slow:pipeline=3,factor=5'")
    rules: list[Rule] = []
    for number, entry in enumerate(entries, 1):
        rules += _rules_of_entry(
            _parse_yaml_entry(entry, f"{file}, entry {number}"), read, directory=PurePath(file).parent
        )
    return tuple(rules)


class _Entry(NamedTuple):
    """A parsed NAME:ARGUMENTS; `text` names it in errors."""

    text: str
    name: str
    arguments: Mapping[str, str]


def _parse_text_entry(text: str, shown: str) -> _Entry:
    """Parse an entry in command-line syntax."""
    name, colon, rest = text.partition(":")
    if not colon and name not in _KINDS:
        if not _is_number(name):
            raise UserError(
                f"--hetero {shown}: expected seconds (such as 0.1), a profile (such as slow:pipeline=3,factor=5), a "
                f"FILE.yml, or one of {', '.join(PROFILES)}{_suggestion(name)}"
            )
        return _Entry(shown, "random", {"probability": "0.1", "seconds": name})
    words = [word.strip() for word in rest.split(",") if word.strip()]
    if name == "trace" and words and "=" not in words[0]:
        words[0] = f"file={words[0]}"
    for word in words:
        if "=" not in word:
            raise UserError(f"--hetero {shown}: {quoted(word)} is not KEY=VALUE; {_example(name)}")
    arguments: dict[str, str] = {}
    for key, _, value in (word.partition("=") for word in words):
        if key.strip() in arguments:
            raise UserError(f"--hetero {shown}: {quoted(key.strip())} appears twice; join two profiles with +")
        arguments[key.strip()] = value.strip()
    return _Entry(shown, name.strip(), arguments)


def _shown(text: str) -> str:
    return shorten(" ".join(text.split()), 200)


def _suggestion(name: str) -> str:
    return did_you_mean(name, (*PROFILES, *_KINDS))


def _is_index(word: str) -> bool:
    return word.isdecimal() and len(word) < 19


def _is_number(word: str) -> bool:
    try:
        float(word)
    except ValueError:
        return False
    return True


def _parse_yaml_entry(entry: Any, shown: str) -> _Entry:
    """Parse a YAML entry: command-line syntax, or a mapping from the name to its arguments."""
    if isinstance(entry, str | int | float) and not isinstance(entry, bool):
        return _parse_text_entry(str(entry), f"{shown}: {_shown(str(entry))}")
    if isinstance(entry, dict) and len(entry) == 1:
        ((name, arguments),) = entry.items()
        if isinstance(arguments, str) and ("=" in arguments or name == "trace"):  # a space after the colon
            return _parse_yaml_entry(f"{name}:{arguments}", shown)
        if isinstance(arguments, dict):
            return _Entry(
                f"{shown}: {_shown(str(name))}", str(name), {str(key): str(value) for key, value in arguments.items()}
            )
    raise UserError(
        f"--hetero {shown}: expected slow:pipeline=3,factor=5, or slow: {{pipeline: 3, factor: 5}}; got {quoted(entry)}"
    )


def _rules_of_entry(entry: _Entry, read: Read | None, *, directory: PurePath) -> tuple[Rule, ...]:
    kind = _KINDS.get(entry.name)
    if kind is None:
        raise UserError(
            f"--hetero {entry.text}: unknown profile {quoted(entry.name)}; choose from {', '.join(sorted(_KINDS))}, or "
            f"from {', '.join(PROFILES)}, or use seconds or a FILE.yml{_suggestion(entry.name)}"
        )
    arguments = _Arguments(entry, kind)
    if entry.name != "trace":
        return (kind.make(arguments),)
    file = str(directory / arguments.given["file"])
    return () if read is None else parse_trace(read(file), file=file, selector=arguments.selector())


class _Arguments:
    """An entry's arguments, validated as they are read."""

    def __init__(self, entry: _Entry, kind: _RuleKind) -> None:
        self.given = entry.arguments
        self._text = entry.text
        self._example = kind.example
        for key in kind.needs:
            if key not in self.given:
                raise self.error(f"{key} is missing")
        for key in self.given:
            if key not in (*kind.needs, *kind.may, *_SELECTORS):
                raise self.error(f"unknown argument {_shown(key)}")

    def error(self, what: str) -> UserError:
        return UserError(f"--hetero {self._text}: {what}; expected something like {self._example}")

    def selector(self) -> Selector:
        return Selector(
            text=self._text, pipeline=self._whole("pipeline"), stage=self._whole("stage"), host=self.given.get("host")
        )

    def _whole(self, key: str) -> int | None:
        if key not in self.given:
            return None
        if self.given[key] == "last":
            return LAST
        if not _is_index(self.given[key]):
            raise self.error(f"{key} is {quoted(self.given[key])}, not a whole number of at least 0")
        return int(self.given[key])

    def number(self, key: str, *, least: float = 0.0, most: float = math.inf) -> float:
        try:
            value = float(self.given[key])
        except ValueError:
            raise self.error(f"{key} is {quoted(self.given[key])}, not a number") from None
        if not (math.isfinite(value) and least <= value <= most):
            limits = f"{least:g} or more" if most == math.inf else f"a number from {least:g} to {most:g}"
            raise self.error(f"{key} is {value:g}, not {limits}")
        return value

    def between(self, key: str, *, least: float = 0.0) -> Interval:
        """Parse a range such as 3-5, or a single number."""
        words = _DASH.split(self.given[key])
        if len(words) > 2 or not all(map(_is_number, words)):
            raise self.error(f"{key} is {quoted(self.given[key])}, not a number or a range such as 3-5")
        interval = Interval(float(words[0]), float(words[-1]))
        if not (least <= interval.least <= interval.most < math.inf):
            raise self.error(
                f"{key} is {_shown(self.given[key])}, but must be at least {least:g}, and a range must be ascending"
            )
        return interval

    def rate(self) -> float:
        try:
            rate = bytes_per_second(self.given["bandwidth"])
        except AmbiguousUnit as error:
            raise UserError(f"--hetero {self._text}: bandwidth {error}") from None
        except ValueError:
            rate = 0.0
        if not 0 < rate < math.inf:
            raise self.error(f"bandwidth is {quoted(self.given['bandwidth'])}, not a rate above 0")
        return rate

    def is_between_replicas(self) -> bool:
        between = self.given.get("between", "stages")
        if between not in ("stages", "replicas"):
            raise self.error(f"between= must be stages or replicas, not {quoted(between)}")
        return between == "replicas"


def _pause(a: _Arguments) -> Pause:
    return Pause(a.selector(), a.number("probability", most=1.0), a.number("seconds"))


def _slow(a: _Arguments) -> Slow:
    start_s = a.number("start") if "start" in a.given else 0.0
    return Slow(a.selector(), a.number("factor", least=1.0), start_s)


def _window(a: _Arguments) -> Slow:
    start_s = a.number("start")
    stop_s = a.number("stop")
    if stop_s <= start_s:
        raise a.error(f"stop={stop_s:g} is not later than start={start_s:g}")
    return Slow(a.selector(), a.number("factor", least=1.0), start_s, stop_s)


def _turns(a: _Arguments) -> Turns:
    return Turns(a.selector(), a.number("factor", least=1.0), a.number("lasts", least=0.001))


def _link(a: _Arguments) -> Link:
    return Link(a.selector(), a.rate(), between_replicas=a.is_between_replicas())


def _collect(a: _Arguments) -> GcPause:
    return GcPause(a.selector(), int(a.number("every", least=1.0)), a.between("seconds"))


def _lengths(a: _Arguments) -> Lengths:
    return Lengths(a.selector(), a.number("spread", most=2.0))


def _spells(a: _Arguments) -> SlowPeriods:
    every_s = a.number("every")
    if every_s == 0:
        raise a.error("every=0 is not a positive number of seconds")
    probability = a.number("probability", most=1.0)
    return SlowPeriods(a.selector(), every_s, probability, a.between("lasts"), a.between("factor", least=1.0))


def _flap(a: _Arguments) -> Link:
    return Link(a.selector(), a.rate(), _spells(a), between_replicas=a.is_between_replicas())


def _away(a: _Arguments) -> Preemption:
    return Preemption(a.selector(), a.number("stays"), a.between("lasts"))


def _no_rule(a: _Arguments) -> Rule:
    raise AssertionError("a trace cannot be built as a single rule; each of its columns defines one")


class _RuleKind(NamedTuple):
    """A kind of profile: its constructor, its required arguments, an example, and its optional arguments."""

    make: Callable[[_Arguments], Rule]
    needs: tuple[str, ...]
    example: str
    may: tuple[str, ...] = ()


_SELECTORS = ("pipeline", "stage", "host")
_SPELL = ("every", "probability", "lasts", "factor")
_KINDS: Mapping[str, _RuleKind] = MappingProxyType(
    {
        "random": _RuleKind(_pause, ("probability", "seconds"), "random:probability=0.1,seconds=0.1"),
        "slow": _RuleKind(_slow, ("factor",), "slow:pipeline=3,factor=5", ("start",)),
        "window": _RuleKind(_window, ("factor", "start", "stop"), "window:host=w1,factor=3,start=30,stop=90"),
        "turns": _RuleKind(_turns, ("factor", "lasts"), "turns:factor=5,lasts=10"),
        "trace": _RuleKind(_no_rule, ("file",), "trace:FILE.csv"),
        "link": _RuleKind(_link, ("bandwidth",), "link:stage=0,bandwidth=100Mbit", ("between",)),
        "collect": _RuleKind(_collect, ("every", "seconds"), "collect:every=75,seconds=0.15-0.3"),
        "lengths": _RuleKind(_lengths, ("spread",), "lengths:spread=0.2"),
        "spells": _RuleKind(_spells, _SPELL, "spells:every=600,probability=0.3,lasts=60-300,factor=2-5"),
        "flap": _RuleKind(
            _flap,
            ("bandwidth", *_SPELL),
            "flap:bandwidth=1Gbit,every=600,probability=1,lasts=10-60,factor=4-10",
            ("between",),
        ),
        "away": _RuleKind(_away, ("stays", "lasts"), "away:stays=9360,lasts=180-600"),
    }
)


def _example(name: str) -> str:
    return f"expected something like {_KINDS[name].example if name in _KINDS else 'slow:pipeline=3,factor=5'}"


def parse_trace(text: str, *, file: str, selector: Selector) -> tuple[Trace, ...]:
    """Parse a CSV file of speeds into one trace per column after the time.

        time_s,pipeline=0,host=w1      or time_s,speed for all workers that the profile selects
        0,1,0.5
        30,0.25,1                      a speed in (0, 1] holds until the next line

    `pipeline.core.io.csv_table` describes the accepted CSV dialects.

    Raises:
        UserError: the trace is invalid; the message names the file and the line.
    """
    try:
        table = parse_table(text, column=_TIME)
    except ValueError as error:
        raise UserError(f"--hetero {file}, {error}") from None
    if table is None or not table.rows or len(table.header) < 2:
        raise UserError(
            f"--hetero {file}: expected a header line such as time_s,speed or time_s,pipeline=0,host=w1, followed by "
            "rows of numbers"
        )
    columns: dict[str, tuple[float, ...]] = {}
    for name, values in zip(table.header, zip(*table.rows.values(), strict=True), strict=True):
        key, equals, value = name.partition("=")
        name = key.strip().lower() + equals + value.strip()
        if name in columns:
            raise UserError(f"--hetero {file}: column {quoted(name)} appears twice; keep one of them")
        columns[name] = values
    times = columns.pop(_TIME)
    for number, speeds in zip(table.rows, zip(*columns.values(), strict=True), strict=True):
        if not all(0 < speed <= 1 for speed in speeds):
            remedy = "divide them all by the highest speed"
            raise UserError(f"--hetero {file}, line {number}: speeds must be above 0 and at most 1; {remedy}")
    for (_, before), (number, after) in pairwise(zip(table.rows, times, strict=True)):
        if after <= before:
            raise UserError(
                f"--hetero {file}, line {number}: time {after:g} comes after {before:g}; sort the lines by time"
            )
    return tuple(Trace(_column(name, selector, file), times, column) for name, column in columns.items())


def _column(name: str, selector: Selector, file: str) -> Selector:
    """Return a column's selector: the profile's, narrowed by the column's name."""
    if name == "speed":
        return selector
    key, _, value = name.partition("=")
    text = f"{selector.text}, column {name}"
    if key == "host" and value:
        return Selector(text=text, pipeline=selector.pipeline, stage=selector.stage, host=value)
    if key == "pipeline" and _is_index(value):
        return Selector(text=text, pipeline=int(value), stage=selector.stage, host=selector.host)
    if key == "stage" and _is_index(value):
        return Selector(text=text, pipeline=selector.pipeline, stage=int(value), host=selector.host)
    raise UserError(
        f"--hetero {file}: column {quoted(name)} is not recognised; name it speed, pipeline=0, stage=0 or host=w1"
    )
