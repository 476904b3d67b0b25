"""A launch order with repeated cycles equals the simulated one, and reads its feed at the same points."""

import random
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest

from pipeline.schedules.launch_order import VirtualPipeline
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import program
from pipeline.schedules.validator import simulate
from tests.conftest import thorough

PIPELINED = [name for name in SCHEDULES if name != "dp"]


def drawn_spec(schedule, rng):
    workers = rng.randint(2, 4)
    per_worker = 2 if schedule.interleaves or schedule.v_shaped else 1
    return PipelineSpec(
        stages=workers * per_worker,
        stages_per_worker=per_worker,
        v_shaped=schedule.v_shaped,
        microbatches=workers + rng.randint(0, 1) if schedule.splits_batches else 1,
        extra_in_flight=0 if schedule.splits_batches else rng.randint(0, 3),
        in_flight=0 if schedule.splits_batches else rng.choice([0, 0, 13]),
        accumulate=rng.randint(1, 3),
        batches_per_epoch=rng.choice([None, None, 7, 53]),
        first=rng.randint(0, 5),
        replicas=rng.randint(1, 2),
        mixing=rng.randint(0, 3),
        mixed=rng.randint(0, 2),
        first_come=rng.random() < 0.5,
        paced=schedule.name == "hetpipe",
        norm=rng.random() < 0.5,
        lagged_norm=not schedule.flushes,
        ties=rng.choice([(), ((0, workers - 1),)]),
        predicts_weights=schedule.name == "pipedream" and rng.random() < 0.5,
        ordered=True,
    )


def actions_and_reads(schedule, spec, worker, numbers):
    """Return each action with the furthest position of the feed that has been asked for by then."""

    class Feed:
        furthest = -1

        def __iter__(self):
            for position in range(len(numbers) + 1):
                self.furthest = max(self.furthest, position)
                yield from numbers[position : position + 1]

    feed = Feed()
    return [(action, feed.furthest) for action in program(schedule, spec, worker, feed)]


@thorough(except_cases=["*-0"])
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("name", PIPELINED)
def test_repeating_cycles_changes_no_action_and_no_read(name, seed):
    schedule = SCHEDULES[name]
    plug_in = replace(schedule, order=partial(schedule.order))  # which is simulated throughout
    rng = random.Random(f"{name} {seed}")
    for _ in range(1 if schedule.splits_batches else 12):
        spec = drawn_spec(schedule, rng)
        batches = spec.accumulate * (16 if schedule.flushes else 40) + rng.randint(0, 9)
        numbers = range(spec.first * spec.microbatches, (spec.first + batches) * spec.microbatches)
        arguments = (spec, rng.randrange(spec.workers), numbers)
        assert actions_and_reads(schedule, *arguments) == actions_and_reads(plug_in, *arguments), arguments


@pytest.mark.parametrize("name", ["pipedream", "1f1b", "2bw"])
def test_a_longer_run_needs_no_more_simulation(name):
    schedule = SCHEDULES[name]
    microbatches = 4 if schedule.splits_batches else 1
    spec = PipelineSpec(stages=4, microbatches=microbatches, mixing=1, tie=(0, 3), ordered=True)
    calls = []
    for batches in (60, 600):
        with patch.object(VirtualPipeline, "_compute", autospec=True, side_effect=VirtualPipeline._compute) as compute:
            list(program(schedule, spec, 1, range(batches * microbatches)))
        calls.append(compute.call_count)
    assert calls[0] == calls[1]


@pytest.mark.parametrize("name", PIPELINED)
def test_every_schedule_with_tied_weights_finishes_when_sends_block(name):
    schedule = SCHEDULES[name]
    spec = drawn_spec(schedule, random.Random(name))
    spec = replace(spec, ties=((0, spec.workers - 1),), accumulate=1, mixing=1, batches_per_epoch=None)
    feed = range(spec.microbatches * (10 if schedule.splits_batches else 40))
    programs = {(0, worker): program(schedule, spec, worker, feed) for worker in range(spec.workers)}
    spans = simulate(programs, blocking=spec)
    assert sum(span.action.op.traits.begins_graph for span in spans) == len(feed) * spec.stages


@pytest.mark.parametrize("name", PIPELINED)
def test_the_steps_of_a_callers_loop_are_simulated_only_until_they_repeat(name):
    schedule = SCHEDULES[name]
    plug_in = replace(schedule, order=partial(schedule.order))
    drawn = drawn_spec(schedule, random.Random(name))
    for step in range(6):
        spec = replace(drawn, accumulate=1, mixing=3, mixed=step, ties=((0, 1),))
        feed = range(step * spec.microbatches, (step + 1) * spec.microbatches)
        expected = list(program(plug_in, spec, 1, feed))
        with patch.object(VirtualPipeline, "_compute", autospec=True, side_effect=VirtualPipeline._compute) as compute:
            assert list(program(schedule, spec, 1, feed)) == expected
        assert step < 3 or not compute.called
