"""The validator finds deadlocks, and the virtual clock gives the textbook bubbles."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.core.actions import Action, Op, parse
from pipeline.errors import DeadlockError
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import forward_only, program
from pipeline.schedules.validator import simulate, validate

COSTS = {Op.FORWARD: 1.0, Op.BACKWARD: 2.0}


def unit_cost(pipeline: int, stage: int, action: Action) -> float:
    return COSTS.get(action.op, 0.0)


def makespan(name: str, shape: PipelineSpec, count: int) -> float:
    places = [(p, w) for p in range(shape.replicas) for w in range(shape.workers)]
    programs = {place: program(SCHEDULES[name], shape, place[1], range(count)) for place in places}
    return max(span.end for span in simulate(programs, cost=unit_cost))


@settings(max_examples=100, deadline=None)
@given(
    st.sampled_from([("gpipe", 1), ("1f1b", 1), ("pipedream", 1), ("interleaved", 2), ("interleaved", 3)]),
    st.integers(1, 6),
    st.integers(1, 9),
    st.integers(1, 3),
    st.integers(1, 3),
    st.booleans(),
    st.booleans(),
)
def test_every_schedule_finishes(
    schedule: tuple[str, int], workers: int, microbatches: int, accumulate: int, replicas: int, norm: bool, tied: bool
) -> None:
    name, stages_per_worker = schedule
    count = microbatches * 4 if SCHEDULES[name].splits_batches else 13
    shape = PipelineSpec(
        stages=workers * stages_per_worker,
        stages_per_worker=stages_per_worker,
        microbatches=microbatches if SCHEDULES[name].splits_batches else 1,
        accumulate=accumulate,
        replicas=replicas,
        norm=norm,
        tie=(0, workers - 1) if tied else None,
    )
    validate(SCHEDULES[name], shape, count)


@pytest.mark.parametrize("name", ["gpipe", "1f1b"])
def test_the_bubble_of_a_flushed_schedule_is_the_textbook_one(name: str) -> None:
    stages = 4
    microbatches = 8
    assert makespan(name, PipelineSpec(stages=stages, microbatches=microbatches), microbatches) == 3.0 * (
        microbatches + stages - 1
    )


@pytest.mark.parametrize("microbatches", [4, 5, 7, 8, 11, 16])
@pytest.mark.parametrize(("workers", "stages_per_worker"), [(2, 2), (3, 2), (4, 2), (4, 3)])
def test_interleaved_bubble_matches_the_paper(workers: int, stages_per_worker: int, microbatches: int) -> None:
    """The bubble is (W - 1) / (V M), V times less than with one stage per worker (Narayanan et al. 2021, 2.2)."""
    shape = PipelineSpec(
        stages=workers * stages_per_worker, stages_per_worker=stages_per_worker, microbatches=microbatches
    )
    work = 3.0 * stages_per_worker * microbatches
    bubble = makespan("interleaved", shape, microbatches) - work
    assert bubble / work == pytest.approx((workers - 1) / (stages_per_worker * microbatches))


def test_fewer_microbatches_than_workers_wait_longer_and_still_finish() -> None:
    one, two = (PipelineSpec(stages=8 * several, stages_per_worker=several, microbatches=3) for several in (1, 2))
    assert 2 * 3.0 * 3 + 3.0 * 7 < makespan("interleaved", two, 3) < 2 * makespan("1f1b", one, 3)


def test_pipedream_fills_the_pipe_once_for_many_batches() -> None:
    assert makespan("pipedream", PipelineSpec(stages=4), 100) == 3.0 * (100 + 3)


def test_circular_wait_is_reported_with_the_blocked_actions() -> None:
    programs = {(0, 0): iter(parse("RG0 F0 SA0")), (0, 1): iter(parse("RA0 F0 SG0"))}
    with pytest.raises(DeadlockError, match="stage 0 at RG0, stage 1 at RA0"):
        simulate(programs)


def test_out_of_order_message_is_reported() -> None:
    programs = {(0, 0): iter(parse("SA1 SA0")), (0, 1): iter(parse("RA0 RA1"))}
    with pytest.raises(DeadlockError, match="stage 1 is at RA0, but the next message from stage 0 is SA1"):
        simulate(programs)


def test_deadlock_error_names_workers_when_they_hold_several_stages() -> None:
    programs = {(0, 0): iter(parse("0F0 0SA0 2RA0")), (0, 1): iter(parse("1RA0 3RA0"))}
    with pytest.raises(DeadlockError, match="worker 0 at 2RA0, worker 1 at 3RA0"):
        simulate(programs)


def test_messages_of_two_stages_may_be_received_in_any_order() -> None:
    """Worker 0 sends to worker 1 both from stage 0 to 1 and from stage 2 to 3."""
    simulate({(0, 0): iter(parse("0SA0 2SA0 0SA1")), (0, 1): iter(parse("3RA0 1RA0 1RA1"))})


def test_unreceived_message_is_reported() -> None:
    with pytest.raises(DeadlockError, match="no worker receives SA0 from stage 0"):
        simulate({(0, 0): iter(parse("SA0")), (0, 1): iter(parse("F0"))})


def test_evaluation_keeps_no_more_in_flight_than_there_are_stages() -> None:
    stages = 3
    programs = {(0, stage): forward_only(PipelineSpec(stages=stages), stage, range(20)) for stage in range(stages)}
    ahead = 0
    done = -1
    for span in simulate(programs, cost=unit_cost):
        if span.action.op is Op.FORWARD and span.stage == 0:
            ahead = max(ahead, span.action.microbatch - done)
        if span.action.op is Op.RECV_GRADIENT and span.stage == 0:
            done = span.action.microbatch
    assert ahead <= stages
