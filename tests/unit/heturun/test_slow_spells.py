"""--replan under slowdowns that come and go: the launcher's review, policy and planner on a virtual clock."""

from __future__ import annotations

from itertools import pairwise

import pytest

from bench.slow_spells import DAY_S, SPELLS, run, spells
from heturun.replan.policy import ReplanRules
from tests.conftest import thorough

EVEN = (64,) * 4
SHIFTED = (25, 77, 77, 77)


def slow_until(end_s, factor=3):
    return lambda now: {0: factor} if now < end_s else {}


@pytest.mark.parametrize(
    ("pause_s", "rules", "at_s"),
    [(10, ReplanRules(), 32), (60, ReplanRules(), 116), (60, ReplanRules(patience_s=8, weighs_spells=False), 10)],
)
def test_a_lasting_straggler_is_answered_once_it_has_outlasted_the_pauses_or_the_typed_time(pause_s, rules, at_s):
    outcome = run(slow_until(DAY_S), 300, replicas=4, pause_s=pause_s, rules=rules)
    assert outcome.relaunches == [(at_s, SHIFTED)]
    assert "--preduce" not in outcome.advice


def test_spells_shorter_than_the_pauses_get_advice_in_place_of_a_relaunch():
    outcome = run(spells(60, gap_s=60, devices=4), 400, replicas=4, pause_s=60, tick_s=5)
    assert not outcome.relaunches and "come and go" in outcome.advice["--preduce"]


def test_after_a_spell_that_proved_short_only_a_longer_one_is_answered():
    short = spells(50, gap_s=200, devices=4)
    outcome = run(lambda now: short(now) if now < 1000 else {0: 3}, 1200, replicas=4, pause_s=10, tick_s=5)
    times, sizes = zip(*outcome.relaunches, strict=True)
    assert sizes == (SHIFTED, EVEN, SHIFTED)
    assert times[2] == pytest.approx(1000 + 2 * 50, abs=5)


@thorough(except_cases=["10-60-*"])
@pytest.mark.parametrize("has_gaps", [False, True])
@pytest.mark.parametrize(("pause_s", "length_s"), [(10, 40), (10, 60), (60, 60), (60, 120), (60, 140), (60, 240)])
def test_twenty_spells_cost_at_most_5_per_cent_more_than_doing_nothing(pause_s, length_s, has_gaps):
    gap_s = length_s * has_gaps
    slowdowns = spells(length_s, gap_s=gap_s, devices=4)
    assert run(slowdowns, SPELLS * (length_s + gap_s), replicas=4, pause_s=pause_s, tick_s=5).gain > -0.05


@thorough
@pytest.mark.parametrize(
    ("replicas", "factor", "pause_s", "length_s"), [(16, 3, 60, 130), (2, 3, 10, 60), (16, 12, 10, 40)]
)
def test_a_moving_straggler_is_not_chased(replicas, factor, pause_s, length_s):
    slowdowns = spells(length_s, gap_s=length_s, devices=replicas, factor=factor)
    outcome = run(slowdowns, 2 * SPELLS * length_s, replicas=replicas, pause_s=pause_s, tick_s=5)
    assert outcome.gain > -0.05 and len(outcome.relaunches) in (1, 2)


def test_a_device_that_was_left_out_is_taken_back_once_it_has_recovered():
    outcome = run(slow_until(400, factor=12), 2000, replicas=4, pause_s=10, tick_s=10)
    assert [len(sizes) for _, sizes in outcome.relaunches] == [3, 4, 3, 4]
    assert outcome.relaunches[-1][1] == EVEN


@thorough
def test_a_device_that_stays_slow_is_tried_at_growing_intervals_that_cost_little():
    outcome = run(slow_until(DAY_S, factor=12), DAY_S, replicas=4, pause_s=60, tick_s=10)
    trials = [time for time, sizes in outcome.relaunches if len(sizes) == 4]
    intervals = [later - earlier for earlier, later in pairwise([0, *trials])]
    assert len(intervals) > 3 and intervals == sorted(intervals)
    three_devices = outcome.without_replan * 12 * 64 / 86
    assert outcome.samples > 0.98 * three_devices


def test_a_card_whose_benchmark_is_slow_too_gets_a_smaller_share():
    outcome = run(slow_until(DAY_S), 200, replicas=4, pause_s=10, benchmarks=(1 / 3, 1, 1, 1))
    assert outcome.relaunches == [(32, SHIFTED)]
