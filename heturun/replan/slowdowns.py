"""When --replan answers a change of speed, and when it tries a slow device again. It is pure.

A *spell* is a time in which a worker is off its predicted speed. Nobody knows how long one will last, so:

    a spell lasts for the patience   plan; relaunch once waiting has cost about as much as the pauses (`break_even_s`)
    speeds change again soon after   the spell was short: later ones must last twice as long
    a device is left out as slow     try it again, at growing intervals (`SlowDevices`)
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from math import inf
from statistics import median, median_low
from typing import NamedTuple

from pipeline.placement import Device

OFF = 1.25  # a worker is off its prediction if its time is, by this factor, relative to the other workers'
CLEARLY_OFF = 1.8  # the same for a short measurement, which a busy moment on one host can distort
MOSTLY = 0.8  # the share of its recent measurements that must be off
LEAST_MEASUREMENTS = 3
PAUSES_PER_SPELL = 1.9  # one to answer it, and nearly always another once it has ended
SHORT_PAUSES = 5  # a spell was short if the layout for it has suited for less than this many pauses
MEMORY = 30  # short spells are forgotten after a calm of this many times the wait that they have caused
RETRY_GROWTH = 4
LEAST_RETRY_SHARE = 0.005  # the intervals grow until the trials take this share of the time


def break_even_s(pause_s: float, gain: float) -> float:
    """Return how long a spell must have lasted before a relaunch that makes the job `gain` times as fast.

    By then the new layout would have made up for the pauses. However large the gain, a spell must also have outlasted
    them, or it will probably end before the new layout trains.

    >>> [round(break_even_s(10.0, gain)) for gain in (1.1, 2.0, 8.0)]
    [190, 19, 19]
    """
    return PAUSES_PER_SPELL * pause_s / min(1.0, gain - 1)


class Measurement(NamedTuple):
    """Each worker's ratio of measured to predicted compute time, and that ratio relative to the other workers'."""

    time: float
    ratios: Mapping[str, float]
    factors: Mapping[str, float]


class Spell(NamedTuple):
    """A worker that has taken `factor` times as long as predicted since some time."""

    worker: str
    since: float
    factor: float

    @property
    def is_slower(self) -> bool:
        return self.factor > 1

    @property
    def size(self) -> float:
        return max(self.factor, 1 / self.factor)

    def is_shown_by(self, measurement: Measurement) -> bool:
        factor = measurement.factors.get(self.worker, 1.0)
        return factor >= OFF if self.is_slower else factor <= 1 / OFF

    def describe(self) -> str:
        return f"{self.worker} is {self.size:.1f} times {'slower' if self.is_slower else 'faster'} than predicted"


@dataclass(frozen=True, kw_only=True)
class Speeds:
    """The workers' recent speeds, and what the job has learnt about spells over all attempts.

    Attributes:
        patience_s: how long a worker must be off before that counts as a spell.
        postponed: the workers whose spells have been planned for, but do not justify a relaunch before `due_at`.
        answered: the spell for which the job was last relaunched, until it is known whether that was short.
        short_until: it was, if another spell begins before this time.
        least_s: how long a spell must last, after short ones.
        history: the typical ratios of some windows in that time, each with its start.
        suspects: the workers whose devices have just been taken back, so that a spell of theirs is an old one.
        has_left_out: whether a device is left out as slow, so that the end of its spell cannot be seen.
        short_spells, last_short_at: how many have ended too soon for a relaunch, and when the last has.
    """

    patience_s: float = 0.0
    recent: tuple[Measurement, ...] = ()
    spells: Mapping[str, Spell] = field(default_factory=dict)
    postponed: frozenset[str] = frozenset()
    due_at: float = -inf
    answered: Spell | None = None
    short_until: float = -inf
    least_s: float = 0.0
    history: tuple[tuple[float, Mapping[str, float]], ...] = ()
    suspects: frozenset[str] = frozenset()
    has_left_out: bool = False
    short_spells: int = 0
    last_short_at: float = -inf

    def afresh(self) -> Speeds:
        """Return the state for new predictions, to which the measurements so far do not refer."""
        return replace(self, recent=(), history=(), spells={}, postponed=frozenset())

    def resumed(self, now: float, pause_s: float) -> Speeds:
        """Return the state once the job trains again."""
        return replace(self, short_until=now + SHORT_PAUSES * pause_s)

    def measured(self, ratios: Mapping[str, float], now: float) -> Speeds:
        """Return the state with each worker's ratio of measured to predicted compute time since the last call."""
        # The newest of the old measurements stays, so that those kept span the whole of `patience_s`.
        old = [entry for entry in self.recent if entry.time <= now - self.patience_s]
        first = min(len(old) - 1, len(self.recent) + 1 - LEAST_MEASUREMENTS)
        newest = Measurement(now, ratios, _relative(ratios))
        state = replace(self, recent=(*self.recent[max(0, first) :], newest))
        if not state._spans_patience:
            return state

        spells = {spell.worker: spell for spell in filter(None, map(state._spell_of, ratios))}
        state = replace(state, spells=spells, postponed=self.postponed.intersection(spells))
        ended = [spell for worker, spell in self.spells.items() if worker in ratios and worker not in spells]
        if ended:
            is_clear = any(spell.size >= CLEARLY_OFF for spell in ended)
            is_another = now > self.last_short_at + self.patience_s  # the workers of one host end theirs together
            state = replace(state, short_spells=self.short_spells + (is_clear and is_another), last_short_at=now)
        elif self.least_s and now > self.last_short_at + MEMORY * self.least_s:
            state = replace(state, least_s=0.0)
        return state._judging_answer(now)._with_history(now)

    def _with_history(self, now: float) -> Speeds:
        if not self.least_s and not self.history:
            return self
        history = [(start, ratios) for start, ratios in self.history if start >= now - self.least_s]
        window_start = self.recent[0].time
        if self.least_s and (not history or window_start >= history[-1][0] + self.span_s / 2):
            history.append((window_start, self._ratios))
        return replace(self, history=tuple(history))

    def _spell_of(self, worker: str) -> Spell | None:
        """Return a worker's spell. Most recent measurements show it, and at its start the oldest and the newest."""
        if worker not in self.spells and 1 / OFF < self.recent[-1].factors[worker] < OFF:
            return None
        factor = median(entry.factors.get(worker, 1.0) for entry in self.recent)
        spell = Spell(worker, self.recent[0].time, factor)
        shown = list(map(spell.is_shown_by, self.recent))
        if sum(shown) < MOSTLY * len(shown):
            return None
        if worker in self.spells:
            return spell._replace(since=self.spells[worker].since)
        return spell if shown[0] and shown[-1] else None

    def _judging_answer(self, now: float) -> Speeds:
        """Return the state that knows whether the answered spell was short, if that has become clear."""
        answered = self.answered
        if answered is None:
            return self
        if self.recent[0].time > self.short_until and not self.has_left_out:
            return replace(self, answered=None)
        same_worker = self.spells.get(answered.worker)
        has_deepened = same_worker is not None and same_worker.is_slower == answered.is_slower
        if self.has_left_out:  # another device may have its rank now
            has_deepened = False
        if not self.spells or has_deepened:
            return self
        lasted_s = min(self.short_until, *(spell.since for spell in self.spells.values())) - answered.since
        return replace(self, answered=None, least_s=2 * lasted_s, short_spells=self.short_spells + 1, last_short_at=now)

    @property
    def span_s(self) -> float:
        return self.recent[-1].time - self.recent[0].time if self.recent else 0.0

    @property
    def _spans_patience(self) -> bool:
        return len(self.recent) >= LEAST_MEASUREMENTS and self.recent[0].time <= self.recent[-1].time - self.patience_s

    @property
    def _lasting(self) -> list[Spell]:
        return [
            spell
            for spell in self.spells.values()
            if spell.since <= self.recent[-1].time - self.least_s or spell.worker in self.suspects
        ]

    def due(self, now: float) -> Spell | None:
        """Return the spell to plan for now, if any: that of the slowest worker, or else of the fastest."""
        spells = [spell for spell in self._lasting if spell.is_shown_by(self.recent[-1])]
        if now < self.due_at and self.postponed.issuperset(spell.worker for spell in spells):
            return None
        return max(spells, key=lambda spell: (spell.is_slower, spell.size), default=None)

    def postponing(self, until: float) -> Speeds:
        """Return the state in which the present spells are not due before this time."""
        workers = frozenset(spell.worker for spell in self._lasting)
        return replace(self, postponed=workers, due_at=until)

    @property
    def _ratios(self) -> dict[str, float]:
        workers = self.recent[-1].ratios if self.recent else {}
        return {name: median(entry.ratios[name] for entry in self.recent if name in entry.ratios) for name in workers}

    @property
    def off(self) -> set[str]:
        """The workers that are typically off in the recent measurements, however few those are."""
        return {name for name, factor in _relative(self._ratios).items() if not 1 / OFF < factor < OFF}

    @property
    def confirm_predictions(self) -> bool:
        return self._spans_patience and not self.off

    @property
    def trusted_ratios(self) -> dict[str, float]:
        """Each worker's typical ratio, for planning.

        Until the measurements span the patience, those that do not clearly differ count as equal. After short spells,
        a worker counts only as slow as it has been throughout `least_s`.
        """
        ratios = self._ratios
        if ratios and not self._spans_patience:
            usual = median_low(ratios.values())
            similar = [name for name, ratio in ratios.items() if usual / CLEARLY_OFF < ratio < usual * CLEARLY_OFF]
            ratios |= dict.fromkeys(similar, usual)
        for _, earlier in self.history:
            ratios = {name: min(ratio, earlier.get(name, ratio)) for name, ratio in ratios.items()}
        return ratios

    def is_restless(self, now: float) -> bool:
        """Whether a short spell is under way, or the calm since the last has been no longer than such a spell."""
        if self.least_s and now < self.last_short_at + self.least_s / 2 + self.patience_s:
            return True
        trusted = self.trusted_ratios
        return any(ratio >= OFF * trusted[name] for name, ratio in self._ratios.items())


def _relative(ratios: Mapping[str, float]) -> dict[str, float]:
    """Return each worker's ratio over the others' median: an error that all predictions share moves no cut."""
    ordered = sorted(ratios.values())
    factors = {}
    for name, ratio in ratios.items():
        at = bisect_left(ordered, ratio)
        others = ordered[:at] + ordered[at + 1 :] or [1.0]
        low_median = others[(len(others) - 1) // 2]
        high_median = others[len(others) // 2]
        factors[name] = ratio / min(max(ratio, low_median), high_median)
    return factors


@dataclass(frozen=True, kw_only=True)
class SlowDevices:
    """When to try again the devices that were left out as slow. Only a worker measures one, so that takes a relaunch.

    Attributes:
        idle_since: when they were left out or last considered; inf if there are none.
        trials: how many in a row have found them still slow, or not worth a pause.
        on_trial: those that have just been taken back.
        measuring_s: how long it has taken to find them slow.
    """

    idle_since: float = inf
    trials: int = 0
    on_trial: frozenset[Device] = frozenset()
    measuring_s: float = 0.0

    def observed(self, idle_share: float, speeds: Speeds, now: float, *, training_since: float) -> SlowDevices:
        """Return the state of a training job, of whose devices `idle_share` are left out as slow."""
        if idle_share:
            return replace(self, idle_since=min(self.idle_since, now), on_trial=frozenset())
        is_measured = bool(speeds.recent) and speeds.recent[0].time >= training_since + speeds.span_s
        if self.on_trial and (
            speeds.suspects.intersection(speeds.spells) or not is_measured or len(speeds.recent) < LEAST_MEASUREMENTS
        ):
            return self
        return SlowDevices(measuring_s=self.measuring_s)

    def retry_at(self, idle_share: float, pause_s: float, *, short_s: float) -> float:
        """Return the time of the next trial. The first is when healthy devices would have done as much as it costs.

        Args:
            short_s: if spells have proved short, a time that they do not last; else 0.
        """
        cost_s = 2 * pause_s + self.measuring_s
        share = max(LEAST_RETRY_SHARE, idle_share * pow(1 / RETRY_GROWTH, self.trials))
        interval_s = cost_s / share
        if short_s and not self.trials:
            interval_s = min(interval_s, short_s)
        return self.idle_since + interval_s

    def tried(self, devices: frozenset[Device]) -> SlowDevices:
        """Return the state once a layout with them has been planned."""
        return replace(self, idle_since=inf, trials=self.trials + 1, on_trial=devices)
