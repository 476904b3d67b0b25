"""Simulated stragglers: who is slowed, when and by how much. This module decides; `straggler.py` waits.

    F0 ---- B0 ----            at full speed
    F0 ---- zzz B0 ----        a pause, by chance, before a forward or a backward
    F0 -------- B0 --------    slowed by a factor of 2: the op lasts twice as long
    F0 ---- B0 ----|           the pipeline's machine is taken away, and comes back some minutes later

Each rule may name a pipeline, a stage and a host; what it does not name it does not ask for. Factors that meet
multiply, pauses add up, and of several bandwidths the least one holds. `parse_profile.py` says how they are written.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import permutations
from typing import NamedTuple, TypeVar

from pipeline.core.actions import Action, Op
from pipeline.core.stateless_rng import draw
from pipeline.errors import UserError
from pipeline.placement import Place

SLOWED = tuple(op for op in Op if op.traits.slowed)
_ONE = 1 << 63  # draws are below
_PAUSES, _SPELLS, _LENGTHS, _LIVES = 0x5D31, 0x5D32, 0x5D33, 0x5D34  # keep draws that begin with the seed apart
LAST = -1  # of the pipelines or stages of a layout, until `Slowdowns.on` knows it
AnyRule = TypeVar("AnyRule", bound="Rule")


def _drawn(*numbers: int) -> float:
    """A share from 0 to 1, the same for the same numbers."""
    return draw(*numbers) / _ONE


class Interval(NamedTuple):
    """A number between two others, by chance."""

    least: float
    most: float

    def at(self, share: float) -> float:
        return self.least + share * (self.most - self.least)

    def over(self, divisor: float) -> Interval:
        return Interval(self.least / divisor, self.most / divisor)


@dataclass(frozen=True, kw_only=True)
class Selector:
    """Whom a rule concerns, and the words it was given in; None is anybody."""

    text: str
    pipeline: int | None = None
    stage: int | None = None
    host: str | None = None

    def with_last(self, pipeline: int, stage: int) -> Selector:
        """The same, where these are the last ones."""
        return replace(
            self,
            pipeline=pipeline if self.pipeline == LAST else self.pipeline,
            stage=stage if self.stage == LAST else self.stage,
        )

    def includes(self, where: Place) -> bool:
        return (
            self.pipeline in (None, where.pipeline)
            and self.stage in (None, where.stage)
            and self.host in (None, where.host)
        )

    def joins(self, source: Place, to: Place) -> bool:
        """Whether a link between two stages is meant: one of its ends; of a host, only what enters or leaves it."""
        inside = self.host is not None and source.host == to.host
        return not inside and (self.includes(source) or self.includes(to))


@dataclass(frozen=True)
class Pause:
    """Before a forward or a backward, with this probability, wait that many seconds."""

    selector: Selector
    probability: float
    seconds: float

    def before(self, where: Place, action: Action, *key: int) -> float:
        """Seconds to wait before this op; `key`: the seed and others that keep draws apart."""
        which = (action.stage_on(where.stage), action.microbatch, SLOWED.index(action.op))
        return self.seconds if draw(*key, where.pipeline, *which) < self.probability * _ONE else 0.0


@dataclass(frozen=True)
class GcPause:
    """A pause before a forward once in about `every` micro-batches, each worker by itself, as of a garbage collector.

    every = 6    ..#... | ....#. | ...#..        between two of them lie 2/3 to 4/3 as many
    """

    selector: Selector
    every: int
    seconds: Interval

    def before(self, where: Place, action: Action, *key: int) -> float:
        """As of `Pause`."""
        block, place = divmod(action.microbatch, self.every)
        own = (*key, where.pipeline, action.stage_on(where.stage), block)
        due = draw(*own) % max(1, self.every // 3)
        return self.seconds.at(_drawn(*own, 1)) if action.op is Op.FORWARD and place == due else 0.0


@dataclass(frozen=True)
class Slow:
    """From `start_s` to `stop_s` of training an op lasts `factor` times as long."""

    selector: Selector
    slowdown: float
    start_s: float = 0.0
    stop_s: float = math.inf

    def factor(self, at_s: float) -> float:
        return self.slowdown if self.start_s <= at_s < self.stop_s else 1.0

    def first_s(self) -> float:
        """When it slows anybody down for the first time."""
        return self.start_s


@dataclass(frozen=True)
class Trace:
    """From each time (in seconds of training) to the next one this speed, of a full speed of 1; full speed before."""

    selector: Selector
    times: tuple[float, ...]
    speeds: tuple[float, ...]

    def factor(self, at_s: float) -> float:
        index = bisect_right(self.times, at_s) - 1
        return 1.0 if index < 0 else 1.0 / self.speeds[index]

    def first_s(self) -> float:
        """As of `Slow`."""
        return next((at_s for at_s, speed in zip(self.times, self.speeds, strict=True) if speed < 1), math.inf)


@dataclass(frozen=True)
class SlowPeriods:
    """Slow spells that come by chance: in each stretch of `every_s`, with this probability, one that lasts a while.

    |    #####      |               |        ###### |        a pipeline has its own
    """

    selector: Selector
    every_s: float
    probability: float
    lasts_s: Interval
    slowdown: Interval

    def factor(self, at_s: float, pipeline: int, *key: int) -> float:
        """How many times as long an op lasts that begins at this time."""
        spell = self._spell(math.floor(at_s / self.every_s), pipeline, *key)
        return 1.0 if spell is None else spell.factor(at_s)

    def first_s(self, pipeline: int, *key: int) -> float:
        """When the first one begins; of those that hardly ever come, never."""
        spells = (self._spell(stretch, pipeline, *key) for stretch in range(1000))
        return next((spell.start_s for spell in spells if spell is not None), math.inf)

    def _spell(self, stretch: int, pipeline: int, *key: int) -> Slow | None:
        own = (*key, pipeline, stretch)
        if _drawn(*own) >= self.probability:
            return None
        lasts_s = min(self.every_s, self.lasts_s.at(_drawn(*own, 1)))
        start_s = stretch * self.every_s + _drawn(*own, 2) * (self.every_s - lasts_s)
        return Slow(self.selector, self.slowdown.at(_drawn(*own, 3)), start_s, start_s + lasts_s)


@dataclass(frozen=True)
class Lengths:
    """Micro-batches that differ in length, log-normally, for all stages of their pipeline alike.

    The shortest run at full speed: exp(spread (z + 2)), z normal, and 1 or more.
    """

    selector: Selector
    spread: float

    def factor(self, pipeline: int, microbatch: int, *key: int) -> float:
        """How many times as long as the shortest this micro-batch takes."""
        first, second = (_drawn(*key, pipeline, microbatch, which) for which in (0, 1))
        z = math.sqrt(-2.0 * math.log(1.0 - first)) * math.cos(2.0 * math.pi * second)  # Box and Muller
        return max(1.0, math.exp(self.spread * (z + 2.0)))


@dataclass(frozen=True)
class Link:
    """A link between two stages of a pipeline carries so many bytes per second in each direction.

    spells: in which it carries less.
    """

    selector: Selector
    bandwidth: float
    spells: SlowPeriods | None = None

    def rate(self, at_s: float, pipeline: int, *key: int) -> float:
        """What it carries at this time."""
        return self.bandwidth / (1.0 if self.spells is None else self.spells.factor(at_s, pipeline, *key))


class Lifetime(NamedTuple):
    """Of a pipeline: how long its machine is away before it begins, and how long it then stays."""

    away_s: float
    stays_s: float


@dataclass(frozen=True)
class Preemption:
    """A pipeline's machine is taken away after `stays_s` on average, at any time alike, and comes back after a while.

    Pipeline 0 stays, unless it is named.
    """

    selector: Selector
    stays_s: float
    away_s: Interval

    def includes(self, where: Place) -> bool:
        return self.selector.includes(where) and (where.pipeline > 0 or self.selector.pipeline is not None)

    def life(self, pipeline: int, number: int, *key: int) -> Lifetime:
        """The life of this number; before the first one nobody is away."""
        own = (*key, pipeline, number)
        away_s = self.away_s.at(_drawn(*own, 1)) if number else 0.0
        return Lifetime(away_s, -self.stays_s * math.log(1.0 - _drawn(*own)))


Rule = Pause | GcPause | Slow | Trace | SlowPeriods | Lengths | Link | Preemption


def time_scaled(rule: Rule, by: float) -> Rule:
    """The rule on a clock that runs so many times as fast: what takes hours of training then takes minutes.

    Single ops, and pauses between them, last as long as they do.
    """
    if isinstance(rule, Slow):
        return replace(rule, start_s=rule.start_s / by, stop_s=rule.stop_s / by)
    if isinstance(rule, Trace):
        return replace(rule, times=tuple(time / by for time in rule.times))
    if isinstance(rule, SlowPeriods):
        return replace(rule, every_s=rule.every_s / by, lasts_s=rule.lasts_s.over(by))
    if isinstance(rule, Link) and rule.spells is not None:
        spells = replace(rule.spells, every_s=rule.spells.every_s / by, lasts_s=rule.spells.lasts_s.over(by))
        return replace(rule, spells=spells)
    if isinstance(rule, Preemption):
        return replace(rule, stays_s=rule.stays_s / by, away_s=rule.away_s.over(by))
    return rule


@dataclass(frozen=True, kw_only=True)
class Slowdowns:
    """Everything that slows a job down; without rules, nothing. `seed`: of all that comes by chance, but pauses."""

    pauses: tuple[Pause | GcPause, ...] = ()
    slowdowns: tuple[Slow | Trace, ...] = ()
    spells: tuple[SlowPeriods, ...] = ()
    lengths: tuple[Lengths, ...] = ()
    links: tuple[Link, ...] = ()
    leaving: tuple[Preemption, ...] = ()
    seed: int = 0

    def on(self, places: Sequence[Place], *, seed: int) -> Slowdowns:
        """For this layout, in which the last pipeline and the last stage have numbers."""
        pipeline, stage = max(place.pipeline for place in places), max(place.stage for place in places)

        def known(rules: tuple[AnyRule, ...]) -> tuple[AnyRule, ...]:
            return tuple(replace(rule, selector=rule.selector.with_last(pipeline, stage)) for rule in rules)

        return Slowdowns(
            pauses=known(self.pauses),
            slowdowns=known(self.slowdowns),
            spells=known(self.spells),
            lengths=known(self.lengths),
            links=known(self.links),
            leaving=known(self.leaving),
            seed=seed,
        )

    def pause_before(self, where: Place, action: Action, seed: int) -> float:
        """Seconds to wait before a forward or a backward; the same for the same arguments, in every run."""
        rules = enumerate(self.pauses)
        return sum(rule.before(where, action, seed, _PAUSES, i) for i, rule in rules if rule.selector.includes(where))

    def stretch(self, where: Place, took_s: float, now_s: float, *, microbatch: int = 0) -> float:
        """Seconds to wait after an op that took `took_s` and ended at `now_s`, both without this wait.

        The speed at its beginning holds for the whole op. Times count from the beginning of training.
        """
        return took_s * (self.factor(where, now_s - took_s) * self.length(where, microbatch) - 1.0)

    def length(self, where: Place, microbatch: int) -> float:
        """How many times as long as the shortest a micro-batch takes."""
        rules = [(i, rule) for i, rule in enumerate(self.lengths) if rule.selector.includes(where)]
        return math.prod(rule.factor(where.pipeline, microbatch, self.seed, _LENGTHS, i) for i, rule in rules)

    def factor(self, where: Place, at_s: float) -> float:
        """How many times as long an op lasts that begins at this time."""
        spells = [(i, spell) for i, spell in enumerate(self.spells) if spell.selector.includes(where)]
        by_chance = math.prod(spell.factor(at_s, where.pipeline, self.seed, _SPELLS, i) for i, spell in spells)
        return by_chance * math.prod(slow.factor(at_s) for slow in self.slowdowns if slow.selector.includes(where))

    def bandwidth(self, source: Place, to: Place, at_s: float | None = None) -> float | None:
        """Bytes per second from one stage to another of its pipeline, at this time, or at the best of times.

        None where nothing limits them.
        """
        links = [(i, link) for i, link in enumerate(self.links) if link.selector.joins(source, to)]
        if at_s is None:
            return min((link.bandwidth for _, link in links), default=None)
        own = (self.seed, _SPELLS, source.stage)
        return min((link.rate(at_s, source.pipeline, *own, i) for i, link in links), default=None)

    def life(self, where: Place, number: int) -> Lifetime | None:
        """The life of a pipeline that was started again so often; None where its machine stays."""
        lives = [
            rule.life(where.pipeline, number, self.seed, _LIVES, i)
            for i, rule in enumerate(self.leaving)
            if rule.includes(where)
        ]
        return min(lives, key=lambda life: life.stays_s, default=None)

    def first_s(self, places: Sequence[Place]) -> float:
        """After how many seconds of training anything happens in this layout, by any of the rules."""
        if self.pauses or self.lengths or any(link.spells is None for link in self.links):
            return 0.0
        firsts = [slow.first_s() for slow in self.slowdowns]
        for where in places:
            life, own = self.life(where, 0), (self.seed, _SPELLS)
            firsts += [] if life is None else [life.stays_s]
            spells = enumerate(self.spells)
            firsts += [each.first_s(where.pipeline, *own, i) for i, each in spells if each.selector.includes(where)]
            links = [
                (i, link.spells) for i, link in enumerate(self.links) if link.spells and link.selector.includes(where)
            ]
            firsts += [each.first_s(where.pipeline, *own, where.stage, i) for i, each in links]
        return min(firsts, default=math.inf)

    def stretches(self, where: Place) -> bool:
        """Whether ops of this worker are ever made longer, so that they have to be timed."""
        return any(rule.selector.includes(where) for rule in (*self.slowdowns, *self.spells, *self.lengths))

    def slows(self, where: Place) -> bool:
        """Whether this worker ever waits for our sake."""
        return self.stretches(where) or any(pause.selector.includes(where) for pause in self.pauses)

    def edges(self, row: Sequence[Place]) -> dict[tuple[int, int], float]:
        """(source stage, other stage) -> bytes per second, of the limited links of a pipeline with these stages."""
        limits = {(a.stage, b.stage): self.bandwidth(a, b) for a in row for b in row if a is not b}
        return {edge: limit for edge, limit in limits.items() if limit is not None}


def check_places(profile: Slowdowns, places: Sequence[Place]) -> None:
    """UserError if a rule concerns nothing in this layout: a wrong number or name would silently do nothing."""
    rows = defaultdict[int, list[Place]](list)
    for place in places:
        rows[place.pipeline].append(place)
    pairs = [(a, b) for row in rows.values() for a, b in permutations(row, 2) if a.stage != b.stage]
    profile = profile.on(places, seed=0)
    slowing = (*profile.pauses, *profile.slowdowns, *profile.spells, *profile.lengths, *profile.leaving)
    idle = [rule.selector for rule in slowing if not any(rule.selector.includes(place) for place in places)]
    idle += [link.selector for link in profile.links if not any(link.selector.joins(a, b) for a, b in pairs)]
    if idle:
        raise UserError(
            f"--hetero {idle[0].text}: concerns nothing in this layout, which has pipelines "
            f"{_range(place.pipeline for place in places)}, stages {_range(place.stage for place in places)} "
            f"and hosts {', '.join(dict.fromkeys(place.host for place in places))}"
        )


def _range(numbers: Iterable[int]) -> str:
    last = max(numbers)
    return f"0 to {last}" if last else "0"
