"""The rules of --hetero: which worker is slowed, when and by how much. `straggler.py` applies them.

    F0 ---- B0 ----            at full speed
    F0 ---- zzz B0 ----        a random pause before a forward or a backward
    F0 -------- B0 --------    slowed by a factor of 2
    F0 ---- B0 ----|           the pipeline is preempted, and returns some minutes later

A rule may select a pipeline, a stage and a host; an omitted selector matches everything. Overlapping factors multiply,
pauses add up, and the lowest bandwidth applies. `parse.py` has the syntax.
"""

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
_ONE = 1 << 63  # the exclusive upper bound of `draw`
# These constants separate the random streams of one seed.
_PAUSES = 0x5D31
_SPELLS = 0x5D32
_LENGTHS = 0x5D33
_LIVES = 0x5D34
_REPLICA_SPELLS = 0x5D35
LAST = -1  # stands for the last pipeline or stage until `Slowdowns.on` resolves it
AnyRule = TypeVar("AnyRule", bound="Rule")


def _drawn(*numbers: int) -> float:
    """Return a uniform random number in [0, 1) that depends only on the arguments."""
    return draw(*numbers) / _ONE


class Interval(NamedTuple):
    """A range to draw from uniformly."""

    least: float
    most: float

    def at(self, share: float) -> float:
        return self.least + share * (self.most - self.least)

    def over(self, divisor: float) -> Interval:
        return Interval(self.least / divisor, self.most / divisor)


@dataclass(frozen=True, kw_only=True)
class Selector:
    """The workers that a rule applies to; None matches all. `text` is the rule as the user wrote it."""

    text: str
    pipeline: int | None = None
    stage: int | None = None
    host: str | None = None

    def with_last(self, pipeline: int, stage: int) -> Selector:
        """Replace `LAST` by the given pipeline and stage numbers."""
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
        """Return whether a link is selected: by one of its ends, and by host only if it crosses hosts."""
        inside = self.host is not None and source.host == to.host
        return not inside and (self.includes(source) or self.includes(to))


@dataclass(frozen=True)
class Pause:
    """A pause of `seconds` before each forward and backward, with this probability."""

    selector: Selector
    probability: float
    seconds: float

    def before(self, where: Place, action: Action, *key: int) -> float:
        """Return the seconds to pause before this action; `key` selects the random stream."""
        traits = action.op.traits
        if not (traits.begins_graph or traits.makes_input_gradients):  # a split backward pauses only once
            return 0.0
        which = (action.stage_on(where.stage), action.microbatch, int(traits.makes_input_gradients))
        return self.seconds if draw(*key, where.pipeline, *which) < self.probability * _ONE else 0.0


@dataclass(frozen=True)
class GcPause:
    """A pause before a forward about once in `every` micro-batches, independently per worker, like a garbage
    collection.

    every = 6    ..#... | ....#. | ...#..        the gaps are 2/3 to 4/3 of `every`
    """

    selector: Selector
    every: int
    seconds: Interval

    def before(self, where: Place, action: Action, *key: int) -> float:
        """Return the seconds to pause before this action."""
        block, place = divmod(action.microbatch, self.every)
        stream = (*key, where.pipeline, action.stage_on(where.stage), block)
        due = draw(*stream) % max(1, self.every // 3)
        return self.seconds.at(_drawn(*stream, 1)) if action.op is Op.FORWARD and place == due else 0.0


@dataclass(frozen=True)
class Slow:
    """A slowdown by a constant factor from `start_s` to `stop_s` of training."""

    selector: Selector
    slowdown: float
    start_s: float = 0.0
    stop_s: float = math.inf

    def factor(self, at_s: float) -> float:
        return self.slowdown if self.start_s <= at_s < self.stop_s else 1.0

    def first_s(self) -> float:
        """Return when the slowdown first applies."""
        return self.start_s


@dataclass(frozen=True)
class Trace:
    """Piecewise constant speeds (1 is full speed) from the given times of training; full speed before `times[0]`."""

    selector: Selector
    times: tuple[float, ...]
    speeds: tuple[float, ...]

    def factor(self, at_s: float) -> float:
        index = bisect_right(self.times, at_s) - 1
        return 1.0 if index < 0 else 1.0 / self.speeds[index]

    def first_s(self) -> float:
        """Return when the slowdown first applies."""
        return next((at_s for at_s, speed in zip(self.times, self.speeds, strict=True) if speed < 1), math.inf)


@dataclass(frozen=True)
class Turns:
    """A straggler that moves: each pipeline in turn is slow for `lasts_s`, beginning with pipeline 0."""

    selector: Selector
    slowdown: float
    lasts_s: float
    pipelines: int = 1  # set by `Slowdowns.on`

    def factor(self, at_s: float, pipeline: int) -> float:
        slow_pipeline = (at_s // self.lasts_s) % self.pipelines
        return self.slowdown if pipeline == slow_pipeline else 1.0


@dataclass(frozen=True)
class SlowPeriods:
    """Random slow periods: each interval of `every_s` contains one with `probability`, independently per pipeline.

    |    #####      |               |        ###### |
    """

    selector: Selector
    every_s: float
    probability: float
    lasts_s: Interval
    slowdown: Interval

    def factor(self, at_s: float, pipeline: int, *key: int) -> float:
        """Return the slowdown of an operation that begins at `at_s`."""
        spell = self._spell(math.floor(at_s / self.every_s), pipeline, *key)
        return 1.0 if spell is None else spell.factor(at_s)

    def first_s(self, pipeline: int, *key: int) -> float:
        """Return when the first slow period begins; inf if there is none in 1,000 intervals."""
        spells = (self._spell(stretch, pipeline, *key) for stretch in range(1000))
        return next((spell.start_s for spell in spells if spell is not None), math.inf)

    def _spell(self, stretch: int, pipeline: int, *key: int) -> Slow | None:
        stream = (*key, pipeline, stretch)
        if _drawn(*stream) >= self.probability:
            return None
        lasts_s = min(self.every_s, self.lasts_s.at(_drawn(*stream, 1)))
        start_s = stretch * self.every_s + _drawn(*stream, 2) * (self.every_s - lasts_s)
        return Slow(self.selector, self.slowdown.at(_drawn(*stream, 3)), start_s, start_s + lasts_s)


@dataclass(frozen=True)
class Lengths:
    """Log-normal micro-batch lengths, the same for all stages of a pipeline.

    The slowdown is max(1, exp(spread (z + 2))) for a standard normal z.
    """

    selector: Selector
    spread: float

    def factor(self, pipeline: int, microbatch: int, *key: int) -> float:
        """Return this micro-batch's time relative to the shortest micro-batch."""
        first = _drawn(*key, pipeline, microbatch, 0)
        second = _drawn(*key, pipeline, microbatch, 1)
        z = math.sqrt(-2.0 * math.log(1.0 - first)) * math.cos(2.0 * math.pi * second)  # Box and Muller
        return max(1.0, math.exp(self.spread * (z + 2.0)))


@dataclass(frozen=True)
class Link:
    """A bandwidth limit in bytes per second, per direction; `spells` lowers it at times.

    The limit applies to the links between stages, or with `between_replicas` to each selected worker's own link to the
    other pipelines and the parameter servers.
    """

    selector: Selector
    bandwidth: float
    spells: SlowPeriods | None = None
    between_replicas: bool = False

    def rate(self, at_s: float, pipeline: int, *key: int) -> float:
        """Return the bandwidth at `at_s`."""
        return self.bandwidth / (1.0 if self.spells is None else self.spells.factor(at_s, pipeline, *key))


class Lifetime(NamedTuple):
    """One incarnation of a pipeline: how long its machine is away before it starts, and how long it then runs."""

    away_s: float
    stays_s: float


@dataclass(frozen=True)
class Preemption:
    """Preemption after an exponentially distributed time with mean `stays_s`, for a duration drawn from `away_s`.

    Pipeline 0 is exempt unless it is selected explicitly.
    """

    selector: Selector
    stays_s: float
    away_s: Interval

    def includes(self, where: Place) -> bool:
        return self.selector.includes(where) and (where.pipeline > 0 or self.selector.pipeline is not None)

    def lifetime(self, pipeline: int, number: int, *key: int) -> Lifetime:
        """Return the lifetime of incarnation `number`; the first incarnation starts at once."""
        stream = (*key, pipeline, number)
        away_s = self.away_s.at(_drawn(*stream, 1)) if number else 0.0
        return Lifetime(away_s, -self.stays_s * math.log(1.0 - _drawn(*stream)))


Rule = Pause | GcPause | Slow | Trace | Turns | SlowPeriods | Lengths | Link | Preemption


def time_scaled(rule: Rule, by: float) -> Rule:
    """Return the rule with its times divided by `by`. The durations of operations and pauses are not scaled."""
    if isinstance(rule, Slow):
        return replace(rule, start_s=rule.start_s / by, stop_s=rule.stop_s / by)
    if isinstance(rule, Trace):
        return replace(rule, times=tuple(time / by for time in rule.times))
    if isinstance(rule, Turns):
        return replace(rule, lasts_s=rule.lasts_s / by)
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
    """All rules of a --hetero profile. `seed` seeds everything random except pauses."""

    pauses: tuple[Pause | GcPause, ...] = ()
    slowdowns: tuple[Slow | Trace, ...] = ()
    turns: tuple[Turns, ...] = ()
    spells: tuple[SlowPeriods, ...] = ()
    lengths: tuple[Lengths, ...] = ()
    links: tuple[Link, ...] = ()
    replica_links: tuple[Link, ...] = ()
    leaving: tuple[Preemption, ...] = ()
    seed: int = 0

    @property
    def rules(self) -> tuple[Rule, ...]:
        slowing = (*self.pauses, *self.slowdowns, *self.turns, *self.spells, *self.lengths)
        return (*slowing, *self.links, *self.replica_links, *self.leaving)

    def on(self, places: Sequence[Place], *, seed: int) -> Slowdowns:
        """Return the profile for a layout, with `LAST` resolved."""
        last = {place.pipeline: place.stage for place in sorted(places)}

        def resolved(selector: Selector) -> Selector:
            last_stage = last.get(max(last) if selector.pipeline == LAST else selector.pipeline)  # type: ignore[arg-type]
            return selector.with_last(max(last), max(last.values()) if last_stage is None else last_stage)

        def known(rules: tuple[AnyRule, ...]) -> tuple[AnyRule, ...]:
            return tuple(replace(rule, selector=resolved(rule.selector)) for rule in rules)

        return Slowdowns(
            pauses=known(self.pauses),
            slowdowns=known(self.slowdowns),
            turns=tuple(replace(rule, pipelines=len(last)) for rule in known(self.turns)),
            spells=known(self.spells),
            lengths=known(self.lengths),
            links=known(self.links),
            replica_links=known(self.replica_links),
            leaving=known(self.leaving),
            seed=seed,
        )

    def pause_before(self, where: Place, action: Action, seed: int) -> float:
        """Return the seconds to pause before a forward or a backward; deterministic in its arguments."""
        rules = enumerate(self.pauses)
        return sum(rule.before(where, action, seed, _PAUSES, i) for i, rule in rules if rule.selector.includes(where))

    def stretch(self, where: Place, took_s: float, now_s: float, *, microbatch: int = 0) -> float:
        """Return the extra seconds to wait after an operation that took `took_s` and ended at `now_s`.

        The speed at the operation's start applies to all of it. Times count from the start of training.
        """
        return took_s * (self.factor(where, now_s - took_s) * self.length(where, microbatch) - 1.0)

    def length(self, where: Place, microbatch: int) -> float:
        """Return a micro-batch's time relative to the shortest micro-batch."""
        rules = [(i, rule) for i, rule in enumerate(self.lengths) if rule.selector.includes(where)]
        return math.prod(rule.factor(where.pipeline, microbatch, self.seed, _LENGTHS, i) for i, rule in rules)

    def factor(self, where: Place, at_s: float) -> float:
        """Return the slowdown of an operation that begins at `at_s`."""
        spells = [(i, spell) for i, spell in enumerate(self.spells) if spell.selector.includes(where)]
        random_factor = math.prod(spell.factor(at_s, where.pipeline, self.seed, _SPELLS, i) for i, spell in spells)
        timed_factor = math.prod(slow.factor(at_s) for slow in self.slowdowns if slow.selector.includes(where))
        turn_factor = math.prod(
            rule.factor(at_s, where.pipeline) for rule in self.turns if rule.selector.includes(where)
        )
        return random_factor * timed_factor * turn_factor

    def bandwidth(self, source: Place, to: Place, at_s: float | None = None) -> float | None:
        """Return a link's bytes per second at `at_s`, or its peak without a time; None if it is not limited."""
        links = [(i, link) for i, link in enumerate(self.links) if link.selector.joins(source, to)]
        if at_s is None:
            return min((link.bandwidth for _, link in links), default=None)
        stream = (self.seed, _SPELLS, source.stage)
        return min((link.rate(at_s, source.pipeline, *stream, i) for i, link in links), default=None)

    def replica_bandwidth(self, where: Place, at_s: float | None = None) -> float:
        """Return the bytes per second of a worker's link to the replicas at `at_s`, or its peak; inf if unlimited."""
        links = [(i, link) for i, link in enumerate(self.replica_links) if link.selector.includes(where)]
        if at_s is None:
            return min((link.bandwidth for _, link in links), default=math.inf)
        stream = (self.seed, _REPLICA_SPELLS, where.stage)
        return min((link.rate(at_s, where.pipeline, *stream, i) for i, link in links), default=math.inf)

    def lifetime(self, where: Place, number: int) -> Lifetime | None:
        """Return the lifetime of a pipeline's incarnation `number`, or None if it is never preempted."""
        lives = [
            rule.lifetime(where.pipeline, number, self.seed, _LIVES, i)
            for i, rule in enumerate(self.leaving)
            if rule.includes(where)
        ]
        return min(lives, key=lambda lifetime: lifetime.stays_s, default=None)

    def first_s(self, places: Sequence[Place]) -> float:
        """Return the time of training at which any rule first takes effect in this layout."""
        if self.pauses or self.lengths or any(link.spells is None for link in (*self.links, *self.replica_links)):
            return 0.0
        firsts = [slow.first_s() for slow in self.slowdowns]
        for where in places:
            lifetime = self.lifetime(where, 0)
            stream = (self.seed, _SPELLS)
            firsts += [] if lifetime is None else [lifetime.stays_s]
            firsts += [where.pipeline * rule.lasts_s for rule in self.turns if rule.selector.includes(where)]
            spells = enumerate(self.spells)
            firsts += [rule.first_s(where.pipeline, *stream, i) for i, rule in spells if rule.selector.includes(where)]
            for links, key in ((self.links, _SPELLS), (self.replica_links, _REPLICA_SPELLS)):
                for i, link in enumerate(links):
                    if link.spells and link.selector.includes(where):
                        firsts.append(link.spells.first_s(where.pipeline, self.seed, key, where.stage, i))
        return min(firsts, default=math.inf)

    def stretches_at(self, where: Place, at_s: float, *, microbatch: int) -> bool:
        """Return whether an operation that begins at `at_s` is slowed or lengthened, and so has to be timed."""
        return self.factor(where, at_s) * self.length(where, microbatch) > 1

    def slows(self, where: Place) -> bool:
        """Return whether this worker is ever slowed or paused."""
        rules = (*self.pauses, *self.slowdowns, *self.turns, *self.spells, *self.lengths)
        return any(rule.selector.includes(where) for rule in rules)

    def edges(self, row: Sequence[Place]) -> dict[tuple[int, int], float]:
        """Return (source stage, target stage) -> bytes per second for a pipeline's limited links."""
        limits = {(a.stage, b.stage): self.bandwidth(a, b) for a in row for b in row if a is not b}
        return {edge: limit for edge, limit in limits.items() if limit is not None}


def check_places(profile: Slowdowns, places: Sequence[Place], *, has_servers: bool = True) -> None:
    """Raise `UserError` if a rule selects nothing in this layout, since a typo would silently have no effect."""
    rows = defaultdict[int, list[Place]](list)
    for place in places:
        rows[place.pipeline].append(place)
    pairs = [(a, b) for row in rows.values() for a, b in permutations(row, 2) if a.stage != b.stage]
    profile = profile.on(places, seed=0)
    if profile.replica_links and len(rows) == 1 and not has_servers:
        raise UserError(
            f"--hetero {profile.replica_links[0].selector.text}: a single pipeline has no replicas to send to; "
            "choose a layout with more pipelines, or remove between=replicas"
        )
    if profile.links and not pairs:
        raise UserError(
            f"--hetero {profile.links[0].selector.text}: selects nothing in this layout, which has no links between "
            "stages; add between=replicas to slow the links between pipelines"
        )
    of_workers = [rule for rule in profile.rules if rule not in profile.links]
    idle = [rule.selector for rule in of_workers if not any(rule.selector.includes(place) for place in places)]
    idle += [link.selector for link in profile.links if not any(link.selector.joins(a, b) for a, b in pairs)]
    if idle:
        raise UserError(
            f"--hetero {idle[0].text}: selects nothing in this layout, which has pipelines "
            f"{_range(place.pipeline for place in places)}, stages {_range(place.stage for place in places)} "
            f"and hosts {', '.join(dict.fromkeys(place.host for place in places))}"
        )


def _range(numbers: Iterable[int]) -> str:
    last = max(numbers)
    return f"0 to {last}" if last else "0"
