"""--replan under slowdowns that come and go: the launcher's review, policy and planner on a virtual clock."""

from itertools import pairwise

import pytest

from bench.slow_spells import DAY_S, SAMPLE_S, SPELLS, noise_of, normal_noise, run, spells, steady
from heturun.replan.policy import ReplanRules
from pipeline.core.loading_time import Loading
from tests.conftest import thorough

EVEN = (64,) * 4
SHIFTED = (25, 77, 77, 77)


def slow_until(end_s, factor=3):
    return lambda now: {0: factor} if now < end_s else {}


@pytest.mark.parametrize(
    ("pause_s", "rules", "at_s"),
    [(10, ReplanRules(), 32), (60, ReplanRules(), 116), (60, ReplanRules(patience_s=8, is_wait_fixed=True), 10)],
)
def test_a_lasting_straggler_is_answered_once_it_has_outlasted_the_pauses_or_the_typed_time(pause_s, rules, at_s):
    outcome = run(slow_until(DAY_S), 300, replicas=4, pause_s=pause_s, rules=rules)
    assert outcome.relaunches == [(at_s, SHIFTED)]
    assert "--preduce" not in outcome.advice


def test_spells_shorter_than_the_pauses_get_advice_in_place_of_a_relaunch():
    outcome = run(spells(60, gap_s=60, devices=4), 400, replicas=4, pause_s=60, tick_s=5)
    assert not outcome.relaunches and "too brief" in outcome.advice["--preduce"]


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


def test_a_card_that_is_mildly_slow_from_its_benchmark_on_gets_a_smaller_share():
    outcome = run(slow_until(DAY_S, 1.2), 100, replicas=4, pause_s=100, benchmarks=(1 / 1.2, 1, 1, 1))
    ((_, sizes),) = outcome.relaunches
    assert max(sizes) == 67


@thorough(except_cases=["10-"])
@pytest.mark.parametrize(("pause_s", "noise"), [(10, ""), (60, ""), (10, "gc"), (60, "sequences")])
def test_a_mild_slowdown_is_answered_once_it_has_lasted_and_the_job_says_that_it_waits(pause_s, noise):
    noise = noise_of(noise) if noise else None
    outcome = run(slow_until(DAY_S, 1.2), 20 * pause_s, replicas=4, pause_s=pause_s, noise=noise)
    ((at_s, _),) = outcome.relaunches
    assert at_s > 10 * pause_s
    assert outcome.last_speed > 0.97 * (3 + 1 / 1.2) / SAMPLE_S
    (note,) = outcome.notes
    assert "rank 0 " in note and "computes 1.2 times slower" in note and "once this change has lasted" in note


def test_a_slowdown_that_gains_too_little_is_named_but_not_answered():
    outcome = run(slow_until(DAY_S, 1.12), 400, replicas=4, pause_s=10, tick_s=10)
    (line,) = outcome.advice.values()
    assert not outcome.relaunches and "would not make up for the pause" in line


def test_a_mild_slowdown_that_turns_severe_does_not_wait_for_the_mild_ones_time():
    outcome = run(lambda now: {0: 1.2 if now < 200 else 3}, 400, replicas=4, pause_s=60, tick_s=5)
    ((at_s, sizes),) = outcome.relaunches
    assert at_s <= 240 and sizes == SHIFTED


@thorough
@pytest.mark.parametrize("rules", [ReplanRules(), ReplanRules(patience_s=15, is_wait_fixed=True)])
@pytest.mark.parametrize("noise", ["5 %", "gc", "sequences"])
def test_noise_causes_no_relaunch_and_no_message(noise, rules):
    noise = normal_noise(0.05) if noise == "5 %" else noise_of(noise)
    outcome = run(steady, 1800, replicas=4, pause_s=10, tick_s=1, rules=rules, noise=noise)
    assert not outcome.relaunches and not outcome.notes and not outcome.advice


@pytest.mark.parametrize("factor", [3, 1.22])
def test_a_typed_time_holds_for_every_slowdown_and_every_recovery(factor):
    rules = ReplanRules(patience_s=15, is_wait_fixed=True)
    outcome = run(spells(100, gap_s=100, devices=1, factor=factor), 400, replicas=4, pause_s=60, tick_s=5, rules=rules)
    times, sizes = zip(*outcome.relaunches, strict=True)
    assert times == (20, 120, 220, 320)
    assert sizes[1] == sizes[3] == EVEN and sizes[0][0] < 60


def test_a_recovery_after_a_short_slowdown_waits_only_for_its_own_break_even():
    outcome = run(slow_until(300), 900, replicas=2, pause_s=60, tick_s=5)
    _, (at_s, sizes) = outcome.relaunches
    assert sizes == (64, 64) and at_s == pytest.approx(300 + 1.9 * 60 / 0.5, abs=10)
    assert "faster than predicted; heturun replans once this change has lasted 228 s" in outcome.notes[-1]


def test_a_slowdown_of_half_the_replicas_is_answered_after_a_short_one():
    outcome = run(lambda now: {0: 3} if now < 50 or now >= 400 else {}, 600, replicas=2, pause_s=10, tick_s=5)
    times, sizes = zip(*outcome.relaunches, strict=True)
    assert sizes == ((32, 96), (64, 64), (32, 96)) and times[2] >= 400 + 2 * 50
    assert [reason.split(")")[1].split()[3] for reason in outcome.reasons] == ["slower", "faster", "slower"]
    assert all(reason.startswith("rank 0 ") for reason in outcome.reasons)


def loaders(*factors, in_processes=True, until_s=DAY_S):
    """Each replica reads a sample for this many times its compute time; later, all as the last one."""
    first = {device: Loading(factor * SAMPLE_S, in_processes) for device, factor in enumerate(factors)}
    later = dict.fromkeys(first, Loading(factors[-1] * SAMPLE_S, in_processes))
    return lambda now: first if now < until_s else later


@pytest.mark.parametrize(
    ("factors", "in_processes"), [((3, 0.5, 0.5, 0.5), True), ((2, 0, 0, 0), False), ((5, 1, 1, 1), False)]
)
def test_a_replica_that_loads_slowly_for_good_causes_one_relaunch(factors, in_processes):
    loading = loaders(*factors, in_processes=in_processes)
    outcome = run(steady, 1000, replicas=4, pause_s=10, tick_s=10, loaders=loading)
    assert [sizes for _, sizes in outcome.relaunches] == [SHIFTED]
    assert "rank 0 " in outcome.reasons[0] and "loads its data slowly, and is 3.0 times slower" in outcome.reasons[0]


def test_a_replica_gets_its_share_back_when_it_loads_quickly_again():
    outcome = run(steady, 600, replicas=4, pause_s=10, tick_s=10, loaders=loaders(3, 0.5, 0.5, 0.5, until_s=300))
    assert [sizes for _, sizes in outcome.relaunches] == [SHIFTED, EVEN]


def test_slow_loading_leaves_no_device_out():
    outcome = run(steady, 1000, replicas=4, pause_s=10, tick_s=10, loaders=loaders(12, 0.5, 0.5, 0.5))
    assert [sizes for _, sizes in outcome.relaunches] == [(16, 80, 80, 80)]


def test_loading_that_the_computation_hides_changes_nothing():
    outcome = run(steady, 300, replicas=4, pause_s=10, tick_s=10, loaders=loaders(0.9, 0.1, 0.1, 0.1))
    assert not outcome.relaunches and not outcome.notes and not outcome.advice


@pytest.mark.parametrize(
    ("slowdowns", "first"),
    [(steady, 4), (slow_until(DAY_S, 2), 4), (steady, 4.8)],
    ids=["equal", "a slow device", "one a little more"],
)
def test_a_job_whose_replicas_all_load_slowly_gets_advice_and_no_relaunch(slowdowns, first):
    outcome = run(slowdowns, 300, replicas=4, pause_s=10, tick_s=10, loaders=loaders(first, 4, 4, 4))
    (line,) = outcome.advice.values()
    assert not outcome.relaunches and "every replica loads its data slowly" in line and "--workers" in line
