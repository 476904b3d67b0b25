"""The zero-bubble orders: their text, their bubble, and that they finish with every pass and with blocking sends."""

from itertools import accumulate

import pytest

from pipeline.core.actions import Op, render
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import peak_versions, program, programs, recomputed_stages, updates_of
from pipeline.schedules.validator import simulate, validate

COSTS = {Op.FORWARD: 1.0, Op.BACKWARD: 2.0, Op.BACKWARD_INPUTS: 1.0, Op.BACKWARD_WEIGHTS: 1.0}
H1 = SCHEDULES["zb-h1"]
H2 = SCHEDULES["zb-h2"]
INTERLEAVED = SCHEDULES["zb-interleaved"]


def spec_of(workers, each, microbatches, **more):
    return PipelineSpec(stages=workers * each, stages_per_worker=each, microbatches=microbatches, **more)


def makespan(spec):
    written = programs(INTERLEAVED, spec, range(spec.microbatches))
    spans = simulate(
        {(0, worker): iter(each) for worker, each in enumerate(written)},
        cost=lambda pipeline, worker, action: COSTS.get(action.op, 0.0),
        blocking=spec if spec.ordered else None,
    )
    return max(span.end for span in spans)


def test_worker_w_runs_its_weight_gradients_w_backwards_late():
    assert [render(updates_of(H1, spec_of(3, 1, 4), worker, range(4))) for worker in range(3)] == [
        "F0 F1 F2 B0 F3 B1 B2 B3 U3",
        "F0 F1 BI0 F2 BI1 BW0 F3 BI2 BW1 BI3 BW2 BW3 U3",
        "F0 BI0 F1 BI1 F2 BI2 BW0 F3 BI3 BW1 BW2 BW3 U3",
    ]
    assert [render(updates_of(INTERLEAVED, spec_of(2, 2, 2), worker, range(2))) for worker in range(2)] == [
        "0F0 0F1 2F0 2F1 2BI0 2BW0 2BI1 2BW1 0B0 0B1 U1",
        "1F0 1F1 3F0 3BI0 3F1 3BI1 3BW0 1BI0 3BW1 1BI1 1BW0 1BW1 U1",
    ]


def test_buckets_and_tied_gradients_leave_with_the_last_weight_gradient():
    text = render(program(H1, spec_of(2, 1, 2, replicas=2, tie=(0, 1)), 1, range(2)))
    assert text == "RA0 L0 F0 BI0 SG0 RA1 L1 F1 BI1 SG1 BW0 RO1 BW1 ST1 R1 U1 RW1"


@pytest.mark.parametrize("each", [1, 2, 3])
@pytest.mark.parametrize("workers", [1, 2, 3, 4, 8])
def test_a_batch_takes_one_forward_per_further_worker_longer_than_its_work(workers, each):
    """(W - 1) (f + b - w) by Qi et al.: with 4 workers and 8 micro-batches 11.1 %, or 5.9 % with two stages each."""
    for microbatches in (workers, workers + 1, 2 * workers, 3 * workers - 1):
        ideal = 3 * each * microbatches + workers - 1
        assert makespan(spec_of(workers, each, microbatches)) == ideal
    assert makespan(spec_of(workers, each, 8, ordered=True)) <= 1.05 * makespan(spec_of(workers, each, 8))


@pytest.mark.parametrize("each", [1, 2])
def test_every_worker_holds_as_many_microbatches_as_the_first_under_1f1b(each):
    for worker in range(4):
        order = list(updates_of(INTERLEAVED, spec_of(4, each, 8), worker, range(16)))
        assert max(accumulate(op.traits.begins_graph - op.traits.ends_graph for op, _, _ in order)) == 4 * each
        assert peak_versions(order) == 1


@pytest.mark.parametrize("workers", [1, 2, 3, 4])
def test_h2_has_no_bubble_unless_the_stages_meet_at_every_update(workers):
    def step(**more):
        written = programs(H2, spec_of(workers, 1, 8, **more), range(24))
        spans = simulate(
            {(0, worker): iter(each) for worker, each in enumerate(written)},
            cost=lambda pipeline, worker, action: COSTS.get(action.op, 0.0),
        )
        *_, before, last = (span.end for span in spans if span.stage == 0 and span.action.op is Op.UPDATE)
        return last - before

    assert step() == 24
    assert step(norm=True) == step(tie=(0, workers - 1)) == 24 + workers - 1


def test_only_a_stage_with_many_micro_batches_in_flight_recomputes_whole_forwards():
    assert [recomputed_stages(H1, spec_of(10, 1, 10), worker) for worker in (0, 1, 2, 9)] == [{0}, {1}, set(), set()]


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize(("schedule", "each"), [(H1, 1), (H2, 1), (INTERLEAVED, 2), (INTERLEAVED, 3)])
def test_the_programs_finish(schedule, each, ordered):
    passes = ({"replicas": 2, "norm": True}, {"mixing": 1, "first_come": True}, {"accumulate": 2, "mixing": 1})
    for workers in range(1, 6):
        ties = tuple((owner, borrower) for borrower in range(workers) for owner in range(workers))
        for microbatches in (1, 2, 3, 5, 7):
            more = passes[(workers + microbatches) % 3]
            spec = spec_of(workers, each, microbatches, ordered=ordered, ties=ties, **more)
            validate(schedule, spec, 3 * microbatches)
