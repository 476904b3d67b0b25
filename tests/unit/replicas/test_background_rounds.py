"""When the rounds of `BackgroundMixer` begin and end, against the scripted partner of test_background_mixer.py."""

import math
from concurrent.futures import Future

import torch
from torch import nn

from pipeline.replicas.background_mixer import MAX_ROUNDS_PER_UPDATE
from pipeline.replicas.flat_params import StageVector
from tests.unit.replicas.test_background_mixer import PARTNER, Replica, stage_of, zeros

LONG_ROUND = 64  # parts


class SlowRounds(Future):
    """Rounds that make no progress until somebody waits for them."""

    def __init__(self, work):
        super().__init__()
        self._work = work

    def result(self, timeout=None):
        return self._work()


def test_draining_adds_the_corrections_of_the_round_that_it_has_waited_for():
    replica = Replica(StageVector(zeros()))
    replica.start = SlowRounds
    replica.update()
    replica.mixer.drain()
    assert replica.vector.read().tolist() == [PARTNER / 2] * 64


def test_long_rounds_follow_each_other_again_after_a_drain():
    replica = Replica(StageVector(zeros()), parts=LONG_ROUND)
    replica.mixer.drain()
    replica.update()
    replica.run_rounds()
    assert len(replica.proposals) == MAX_ROUNDS_PER_UPDATE


def test_long_rounds_go_on_for_as_long_as_the_pipeline_makes_updates():
    replica = Replica(StageVector(zeros()), parts=LONG_ROUND)

    def update_in_five_rounds(number):
        if number == 0 and len(replica.proposals) <= 5:
            replica.update()

    replica.while_travelling = update_in_five_rounds
    replica.update()
    replica.run_rounds()
    assert len(replica.proposals) == 5 + MAX_ROUNDS_PER_UPDATE


def test_a_pipeline_that_was_declared_lost_sends_nothing_to_its_group():
    replica = Replica(StageVector(zeros()))
    replica.update()
    replica.fenced = True
    replica.run_rounds()
    replica.mixer.drain()
    assert replica.sent == [] and not replica.vector.read().any()


def test_a_validation_does_not_count_as_the_time_of_an_update():
    def proposal_after(validation_s):
        replica = Replica(StageVector(zeros()), parts=1)

        def travel(number):
            replica.clock_s += 1.5

        replica.while_travelling = travel
        replica.update()
        replica.clock_s += 1.0
        replica.update()
        replica.run_rounds()
        replica.mixer.drain()
        replica.clock_s += validation_s
        replica.update()
        replica.run_rounds()
        return replica.proposals[-1]

    assert proposal_after(100.0) == proposal_after(0.0)


def test_only_the_weights_must_be_finite_and_not_the_statistics_behind_them():
    def overflowed():
        norm = nn.BatchNorm1d(32, affine=False)
        norm.running_var.fill_(math.inf)
        return nn.Sequential(nn.Linear(8, 8, bias=False), norm)

    replica = Replica(StageVector(stage_of(overflowed, "cpu"), buffers=True))
    replica.update()
    replica.run_rounds()
    assert len(torch.cat(replica.sent)) == 128 and not replica.fenced


def test_a_drain_ends_long_rounds_with_the_one_that_is_running():
    replica = Replica(StageVector(zeros()), parts=LONG_ROUND)
    replica.start = SlowRounds
    replica.update()
    replica.mixer.drain()
    assert len(replica.proposals) == 1


def test_a_round_is_timed_from_when_its_first_part_is_ready():
    def proposal_after(wait_s):
        replica = Replica(StageVector(zeros()), parts=1)
        average_slices = replica.average_slices

        def wait_and_average(*arguments, **options):
            replica.clock_s += wait_s
            average_slices(*arguments, **options)

        replica.average_slices = wait_and_average
        replica.update()
        replica.clock_s += 1.0
        replica.update()
        replica.run_rounds()
        replica.mixer.drain()
        replica.update()
        replica.run_rounds()
        return replica.proposals[-1]

    assert proposal_after(100.0) == proposal_after(0.0) == 1
