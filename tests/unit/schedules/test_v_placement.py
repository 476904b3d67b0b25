"""The V placement, and its orders: 1F1B and ZB-V."""

from dataclasses import replace
from itertools import accumulate

import pytest

from pipeline.core.actions import Op, render
from pipeline.errors import UserError
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import forward_only, programs
from pipeline.schedules.validator import simulate, validate
from pipeline.settings import Settings

NAMES = ("1f1b-v", "zb-v")
COST = {Op.FORWARD: 1, Op.BACKWARD: 2, Op.BACKWARD_INPUTS: 1, Op.BACKWARD_WEIGHTS: 1}


def v_spec(workers: int, microbatches: int, **more) -> PipelineSpec:
    return PipelineSpec(stages=2 * workers, stages_per_worker=2, v_shaped=True, microbatches=microbatches, **more)


def batch_time(name: str, spec: PipelineSpec) -> float:
    """Return the time of a batch, in forwards of one of two stages per worker."""
    written = programs(SCHEDULES[name], spec, range(spec.microbatches))
    spans = simulate(
        {(0, worker): iter(each) for worker, each in enumerate(written)},
        cost=lambda pipeline, worker, action: COST.get(action.op, 0) * 2 / spec.stages_per_worker,
        blocking=spec if spec.ordered else None,
    )
    return max(span.end for span in spans)


def test_worker_zero_holds_the_first_and_the_last_stage() -> None:
    spec = Settings(pipeline="zb-v").stage_placement(3)
    assert [list(spec.stages_of(worker).values()) for worker in range(3)] == [[0, 5], [1, 4], [2, 3]]
    assert (spec.last_worker, Settings(pipeline="interleaved").stage_placement(3).last_worker) == (0, 2)
    with pytest.raises(
        UserError,
        match="--stages-per-worker 3 cannot be used with --pipeline zb-v, under which a worker holds two stages",
    ):
        Settings(pipeline="zb-v", stages_per_worker=3)


def test_the_order_of_two_workers() -> None:
    first, second = (render(SCHEDULES["1f1b-v"].order(worker, v_spec(2, 4), range(4))) for worker in range(2))
    assert first == "0F0 0F1 0F2 3F0 3B0 3F1 3B1 0F3 0B0 3F2 3B2 0B1 3F3 3B3 0B2 0B3"
    assert second == "1F0 2F0 1F1 2F1 2B0 1F2 1B0 2F2 2B1 1F3 1B1 2F3 2B2 1B2 2B3 1B3"


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("workers", [1, 2, 3, 5])
def test_any_batch_finishes_with_bounded_activations_also_when_sends_block(name: str, workers: int) -> None:
    for microbatches in (1, 2, 3, 4, 11):
        more = ({"replicas": 2, "norm": True}, {"mixing": 1, "first_come": True}, {"accumulate": 2})[microbatches % 3]
        spec = v_spec(workers, microbatches, ordered=True, ties=((0, workers - 1),), **more)
        validate(SCHEDULES[name], spec, 3 * microbatches)
        simulate({(0, each): forward_only(spec, each, range(microbatches)) for each in range(workers)}, blocking=spec)
        for worker in range(workers):
            traits = [action.op.traits for action in SCHEDULES[name].order(worker, spec, range(microbatches))]
            held = list(accumulate(each.begins_graph - each.ends_graph for each in traits))
            assert sum(each.begins_graph for each in traits) == 2 * microbatches
            assert max(held) <= 2 * workers and held[-1] == 0


@pytest.mark.parametrize("workers", [2, 4, 8])
def test_the_bubble_is_below_that_of_the_schedules_with_one_stage_per_worker(workers: int) -> None:
    spec = v_spec(workers, 2 * workers)
    plain = PipelineSpec(stages=workers, microbatches=2 * workers)
    work = 6 * spec.microbatches
    assert batch_time("zb-v", spec) <= work + workers < batch_time("zb-h1", plain) + 1
    assert batch_time("1f1b-v", spec) < batch_time("1f1b", plain)
    for name in NAMES:
        assert batch_time(name, replace(spec, ordered=True)) <= 1.15 * batch_time(name, spec)
