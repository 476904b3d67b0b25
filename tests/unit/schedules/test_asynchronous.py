"""The programs of 2BW and of the lagged norm: their text, their deadlock freedom, and that nothing waits."""

from dataclasses import replace

import pytest

from pipeline.core.actions import parse, render
from pipeline.errors import DeadlockError, UserError
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import max_in_flight, peak_versions, program, updates_of
from pipeline.schedules.validator import simulate, validate
from pipeline.settings import Settings
from tests.unit.schedules.test_launch_order import ALL_SCHEDULES, duration

TWO_BW = SCHEDULES["2bw"]


def spec_of(name, workers, **more):
    return PipelineSpec(stages=workers, microbatches=workers if name == "2bw" else 1, **more)


def test_a_version_is_kept_before_its_first_forward_or_before_the_update_that_would_overwrite_it():
    assert [render(updates_of(TWO_BW, spec_of("2bw", 2), worker, range(4))) for worker in range(2)] == [
        "F0 F1 B0 K2 F2 B1 U1 F3 B2 B3 K3 U3 D3",
        "F0 B0 F1 B1 K1 U1 F2 B2 F3 B3 K3 U3 D3",
    ]


@pytest.mark.parametrize("workers", [1, 2, 3, 8])
def test_2bw_needs_two_versions_and_has_no_bubble_between_its_ends(workers):
    for microbatches in (workers, workers + 3):
        spec = PipelineSpec(stages=workers, microbatches=microbatches, accumulate=2, batches_per_epoch=3)
        count = 6 * microbatches
        assert {peak_versions(updates_of(TWO_BW, spec, worker, range(count))) for worker in range(workers)} == {2}
        assert duration("2bw", spec, count) == 3 * (count + workers - 1)


def test_an_order_that_runs_two_updates_ahead_cannot_have_delayed_weights():
    with pytest.raises(UserError, match="F4 would use weights that are 2 updates stale"):
        list(updates_of(TWO_BW, PipelineSpec(stages=5, microbatches=2), 0, range(8)))


def test_a_norm_is_received_before_the_backward_of_as_many_updates_later_as_there_are_workers():
    spec = PipelineSpec(stages=2, norm=True, lagged_norm=True)
    assert render(program(SCHEDULES["pipedream"], spec, 1, range(3))) == (
        "RA0 L0 F0 B0 SG0 SN0 U0 RA1 L1 F1 B1 SG1 SN1 U1 RA2 L2 F2 RN0 B2 SG2 SN2 U2 RN1 RN2"
    )


def test_between_gpus_a_norm_is_sent_one_update_late_unless_the_loss_is_scaled():
    def norms(**more):
        spec = PipelineSpec(stages=2, norm=True, lagged_norm=True, ordered=True, **more)
        words = render(program(SCHEDULES["pipedream"], spec, 1, range(3))).split()
        return " ".join(word for word in words if word.startswith(("SN", "RN", "U")))

    assert norms() == "U0 SN0 U1 SN1 RN0 U2 SN2 RN1 RN2"
    assert norms(scales_loss=True) == "SN0 U0 SN1 U1 RN0 SN2 U2 RN1 RN2"


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("name", ["pipedream", "2bw"])
def test_the_lagged_norm_costs_no_time(name, ordered):
    for workers in (2, 4):
        free = spec_of(name, workers, ordered=ordered, tie=(0, workers - 1))
        assert duration(name, replace(free, norm=True, lagged_norm=True), 24) == duration(name, free, 24)
        assert duration(name, replace(free, norm=True), 24) > duration(name, free, 24)


@pytest.mark.parametrize("extra", [1, 2, 9])
def test_extra_batches_in_flight_add_weight_versions_from_the_first_stage_on_and_never_deadlock(extra):
    spec = PipelineSpec(stages=4, extra_in_flight=extra)
    versions = [peak_versions(updates_of(SCHEDULES["pipedream"], spec, worker, range(20))) for worker in range(4)]
    assert versions == {1: [5, 3, 2, 1], 2: [6, 4, 2, 1], 9: [7, 5, 3, 1]}[extra]
    for more in ({"replicas": 2}, {"mixing": 1, "first_come": True}, {"accumulate": 2}):
        ordered = replace(spec, ties=((0, 3), (1, 2)), ordered=True, norm=True, lagged_norm=True, **more)
        for batches in (1, 5, 16):
            validate(SCHEDULES["pipedream"], ordered, batches)
    with pytest.raises(UserError, match=f"--extra-in-flight {extra} cannot be used with --pipeline 1f1b"):
        Settings(pipeline="1f1b", extra_in_flight=extra)


@pytest.mark.parametrize(
    ("in_flight", "windows"), [(2, [4, 3, 2, 1]), (6, [6, 4, 2, 1]), (13, [13, 9, 5, 1]), (20, [20, 1]), (9, [1])]
)
def test_in_flight_sets_the_first_stages_batches_and_spreads_them_over_the_boundaries(in_flight, windows):
    schedule = SCHEDULES["pipedream"]
    spec = Settings(pipeline="pipedream", in_flight=in_flight, extra_in_flight=1).stage_placement(len(windows))
    assert [max_in_flight(schedule, spec, worker)[worker] for worker in range(spec.workers)] == windows
    for more in ({"replicas": 2}, {"mixing": 1, "first_come": True}, {"accumulate": 3}):
        ordered = replace(spec, tie=(0, spec.workers - 1), ordered=True, norm=True, lagged_norm=True, **more)
        for batches in (1, 5, 30):
            validate(schedule, ordered, batches)
    with pytest.raises(UserError, match=f"--in-flight {in_flight} cannot be used with --pipeline 1f1b"):
        Settings(pipeline="1f1b", in_flight=in_flight)


@pytest.mark.parametrize("name", ["pipedream", "2bw", "deep"])
def test_programs_with_a_lagged_norm_finish_when_sends_block(name):
    for workers in range(1, 7):
        ties = tuple((owner, borrower) for borrower in range(workers) for owner in range(borrower))
        more = ({"replicas": 2}, {"mixing": 1, "first_come": True}, {"accumulate": 2})[workers % 3]
        spec = spec_of(name, workers, ties=ties, ordered=True, norm=True, lagged_norm=True, **more)
        for batches in (1, workers + 2):
            validate(ALL_SCHEDULES[name], spec, batches * spec.microbatches)


def test_the_validator_finds_a_norm_that_is_never_sent():
    with pytest.raises(DeadlockError, match="stage 0 at RN0"):
        simulate({(0, 0): iter(parse("SN0 RN0")), (0, 1): iter(parse("U0"))})


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"pipeline": "1f1b", "norm_rule": "lagged"}, "--norm-rule lagged cannot be used with --pipeline 1f1b"),
        ({"pipeline": "2bw", "batchnorm": "deferred"}, "--batchnorm deferred cannot be used with --pipeline 2bw"),
        ({"pipeline": "2bw", "sync": "hetpipe"}, "--pipeline 2bw cannot be used with hetpipe"),
    ],
)
def test_conflicting_options_are_refused(values, message):
    with pytest.raises(UserError, match=message):
        Settings(**values)
