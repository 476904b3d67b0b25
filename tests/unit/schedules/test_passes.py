"""The passes and PipeDream's costs, each alone, on short orders that are written out."""

import pytest

from pipeline.core.actions import parse, render
from pipeline.schedules import passes
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.prediction import LAST_STEP_COST, TRIAL_STEP_COST, prediction_cost


def test_a_program_that_ends_after_its_first_batch_still_applies_that_gradient():
    assert render(passes.with_updates(parse("F0 B0"), lambda microbatch: False)) == "F0 B0 U0"


@pytest.mark.parametrize(
    ("first_come", "expected"),
    [(True, "B0 J0 U0 W0 X0 B1 U1 B2 U2 B3 J3 U3 W3 X3"), (False, "J0 B0 U0 W0 X0 B1 U1 B2 U2 J3 B3 U3 W3 X3")],
)
def test_the_period_of_mixing_counts_the_updates_of_earlier_programs(first_come, expected):
    order = parse("B0 U0 B1 U1 B2 U2 B3 U3")
    assert render(passes.with_mixing(order, every=3, made=5, first_come=first_come)) == expected


def test_a_pass_runs_beside_a_round_only_until_its_kept_version_is_dropped():
    order = parse("K1 U1 X1 F2 B2 D2 U2 X2 F3")
    assert render(passes.with_late_rounds(order)) == "K1 U1 X1 F2 B2 C2 D2 U2 X2 C3 F3"


def test_a_borrower_keeps_the_initial_weights_for_as_long_as_their_owner_does():
    owner = parse("F0 B0 K0 U0 F1 B1 K1 U1 F2 B2 U2 D2")
    borrower = passes.with_borrowed_weights(parse("F0 B0 U0 F1 B1 U1 F2 B2 U2"), owner)
    assert render(borrower) == "F0 B0 ST0 U0 F1 B1 ST1 U1 RW0 F2 B2 ST2 U2 RW1 RW2"


def test_weights_are_predicted_once_per_update_and_not_before_the_first():
    order = parse("F0 F1 F2 B0 F3 B1 U1 F4 B2 F5 B3 U3")
    predicting = passes.with_predicted_weights(order, lambda microbatch: microbatch % 2 == 1)
    assert render(predicting) == "F0 F1 F2 B0 F3 B1 D1 U1 P4 F4 B2 F5 B3 D3 U3"


def test_a_lagged_norm_arrives_before_the_first_half_of_a_split_backward():
    order = parse("BI0 BW0 U0 BI1 BW1 U1")
    assert render(passes.with_lagged_norm(order, lag=1)) == "BI0 BW0 SN0 U0 RN0 BI1 BW1 SN1 U1 RN1"


def test_a_prediction_costs_what_the_workers_rule_does_and_nothing_on_the_last_worker():
    spec = PipelineSpec(stages=4, extra_in_flight=2, accumulate=4, predicts_weights=True)
    costs = [prediction_cost(worker, spec) for worker in range(4)]
    assert costs == [LAST_STEP_COST, TRIAL_STEP_COST, TRIAL_STEP_COST, 0]


def test_a_program_waits_for_the_round_that_it_ends_with():
    assert render(passes.with_late_rounds(parse("B0 U0 W0 X0 SG0"))) == "B0 U0 W0 X0 SG0 C0"


def test_a_program_of_one_update_drops_the_version_that_it_has_kept():
    assert render(passes.with_delayed_weights(parse("F0 B0 U0"), lambda microbatch: True)) == "F0 B0 K0 U0 D0"
