"""Partial reduce's bound on the rounds that connect all replicas, and who is left without a partner."""

import pytest

from pipeline.coordination.groups.events import Entered, Left, Ready, Tick
from pipeline.coordination.groups.policy import Rules
from pipeline.coordination.groups.scheduler import GroupScheduler
from tests.unit.coordination.test_groups import forms, wake


def test_a_group_joins_enough_components_for_the_remaining_rounds_to_join_the_rest():
    """Two rounds of pairs cannot connect four replicas."""
    scheduler = GroupScheduler(1, 4, Rules(connect_within=2))
    assert forms(scheduler.handle(Ready(0, 0, 1), 0.0)) == []
    assert forms(scheduler.handle(Ready(0, 1, 1), 0.0)) == []
    assert forms(scheduler.handle(Ready(0, 2, 1), 0.0)) == [(0, 1, 2)]


def test_a_stage_gives_up_its_right_to_hold_with_the_group_that_takes_its_last_waiting_replica():
    scheduler = GroupScheduler(1, 2, Rules(connect_within=1))
    scheduler.handle(Ready(0, 0, 1), 0.0)
    assert scheduler.holding == 0
    assert forms(scheduler.handle(Ready(0, 1, 1), 0.0)) == [(0, 1)]
    assert scheduler.holding is None


def test_the_bound_counts_anew_when_a_pipeline_joins():
    scheduler = GroupScheduler(1, 3, Rules(connect_within=6, wait="reference"))
    scheduler.handle(Left((2,)), 0.0)

    def goes_on_alone(step):
        scheduler.handle(Ready(0, 0, step), step)
        return forms(scheduler.handle(Tick(), step + 0.5)) == [(0,)]

    assert all(map(goes_on_alone, range(3)))
    scheduler.handle(Entered(2), 3.0)
    assert list(map(goes_on_alone, range(3, 8))) == [True] * 4 + [False]  # two rounds are left for two partners


def test_a_replica_that_was_left_over_has_a_partner_in_the_next_round():
    scheduler = GroupScheduler(1, 3, Rules(max_group=2, connect_within=1000))
    alone = []
    for step in range(6):
        groups = [group for pipeline in range(3) for group in forms(scheduler.handle(Ready(0, pipeline, step), step))]
        alone += [group for group in groups if len(group) == 1]
    assert len(alone) == 6 and all(alone[step] != alone[step + 1] for step in range(5))


def test_one_stage_holds_at_a_time():
    scheduler = GroupScheduler(2, 2, Rules(connect_within=1))
    scheduler.handle(Ready(0, 0, 1), 0.0)
    scheduler.handle(Ready(1, 1, 1), 0.0)
    assert scheduler.holding == 0
    assert forms(scheduler.handle(Tick(), 10.0)) == [(1,)]


def test_a_stage_holds_early_enough_to_wait_for_the_other_stages_holds():
    def rounds_alone(stages):
        scheduler = GroupScheduler(stages, 2, Rules(connect_within=10, wait="reference"))
        for step in range(20):
            scheduler.handle(Ready(0, 0, step), step)
            if not forms(scheduler.handle(Tick(), step + 0.5)):
                return step

    assert [rounds_alone(stages) for stages in (1, 2, 3)] == [9, 7, 5]


def test_a_lone_replica_waits_longer_once_its_rounds_block_nobody():
    def deadline(hides_waits):
        scheduler = GroupScheduler(1, 2, Rules())
        if hides_waits:
            scheduler.hide_waits()
        return wake(scheduler.handle(Ready(0, 0, 1, elapsed_s=0.1), 0.1))

    assert deadline(False) < 0.2 and deadline(True) == pytest.approx(1.1)  # a second, while its speed is unknown
