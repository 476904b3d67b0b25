"""Pipeline schedules and program passes, compared with their expected text form."""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pipeline.core.actions import Action, Op, parse, render
from pipeline.errors import UserError
from pipeline.schedules.orders import SCHEDULES, compute_order, find_schedule
from pipeline.schedules.passes import with_mixing, with_norm, with_reduce, with_transfers, with_updates
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import edges, max_in_flight, peak_versions, program, updates_of
from pipeline.transport.protocol import CHANNELS

FLUSHED = [name for name, schedule in SCHEDULES.items() if schedule.flushes and not schedule.v_shaped]


def order(name: str, stage: int, stages: int, microbatches: int, count: int) -> str:
    shape = PipelineSpec(stages=stages, microbatches=microbatches)
    return render(updates_of(SCHEDULES[name], shape, stage, range(count)))


def test_gpipe_does_all_forwards_first() -> None:
    assert order("gpipe", 0, 2, 4, 4) == "F0 F1 F2 F3 B0 B1 B2 B3 U3"
    assert order("gpipe", 1, 2, 4, 4) == "F0 F1 F2 F3 B0 B1 B2 B3 U3"


def test_1f1b_warm_up_depth_is_the_number_of_remaining_stages() -> None:
    assert order("1f1b", 0, 4, 6, 6) == "F0 F1 F2 F3 B0 F4 B1 F5 B2 B3 B4 B5 U5"
    assert order("1f1b", 2, 4, 6, 6) == "F0 F1 B0 F2 B1 F3 B2 F4 B3 F5 B4 B5 U5"
    assert order("1f1b", 3, 4, 6, 6) == "F0 B0 F1 B1 F2 B2 F3 B3 F4 B4 F5 B5 U5"


def test_1f1b_with_few_microbatches_is_not_deeper_than_a_batch() -> None:
    assert order("1f1b", 0, 4, 2, 4) == "F0 F1 B0 B1 U1 F2 F3 B2 B3 U3"


def test_pipedream_updates_after_every_backward_without_flushing() -> None:
    assert order("pipedream", 0, 3, 1, 6) == "F0 F1 F2 B0 U0 F3 B1 U1 F4 B2 U2 F5 B3 U3 B4 U4 B5 U5"
    assert order("pipedream", 2, 3, 1, 3) == "F0 B0 U0 F1 B1 U1 F2 B2 U2"


def test_pipedream_stashes_one_weight_version_per_remaining_stage() -> None:
    for stages in (1, 2, 3, 4, 7):
        for stage in range(stages):
            shape = PipelineSpec(stages=stages)
            assert peak_versions(updates_of(SCHEDULES["pipedream"], shape, stage, range(50))) == stages - stage
            assert peak_versions(updates_of(SCHEDULES["1f1b"], shape, stage, range(50))) == 1


def test_accumulation_updates_every_n_batches_and_after_the_remainder() -> None:
    shape = PipelineSpec(stages=1, microbatches=2, accumulate=2)
    assert render(updates_of(SCHEDULES["1f1b"], shape, 0, range(6))) == "F0 B0 F1 B1 F2 B2 F3 B3 U3 F4 B4 F5 B5 U5"


def test_a_middle_stage_receives_and_sends_on_both_sides() -> None:
    text = render(program(SCHEDULES["pipedream"], PipelineSpec(stages=3), 1, range(3)))
    assert text == "RA0 F0 SA0 RA1 F1 SA1 RG0 B0 SG0 U0 RA2 F2 SA2 RG1 B1 SG1 U1 RG2 B2 SG2 U2"


def test_a_single_stage_loads_and_sends_nothing() -> None:
    assert render(program(SCHEDULES["dp"], PipelineSpec(stages=1), 0, range(1))) == "L0 F0 B0 U0"


def test_the_reduction_opens_before_the_last_backward() -> None:
    shape = PipelineSpec(stages=2, microbatches=2, replicas=2)
    assert render(program(SCHEDULES["gpipe"], shape, 1, range(2))) == ("RA0 L0 F0 RA1 L1 F1 B0 SG0 RO1 B1 SG1 R1 U1")


def test_the_borrower_of_a_tied_weight_forwards_with_the_owners_version() -> None:
    shape = PipelineSpec(stages=2, tie=(0, 1))
    owner = render(program(SCHEDULES["pipedream"], shape, 0, range(4)))
    borrower = render(program(SCHEDULES["pipedream"], shape, 1, range(4)))
    assert owner.startswith("L0 F0 SA0 L1 F1 SA1 RG0 B0 RT0 U0 SW0 L2 F2 SA2 RG1 B1 RT1 U1 SW1 L3 F3")
    assert borrower == (
        "RA0 L0 F0 B0 SG0 ST0 U0 RA1 L1 F1 B1 SG1 ST1 U1 "
        "RW0 RA2 L2 F2 B2 SG2 ST2 U2 RW1 RA3 L3 F3 B3 SG3 ST3 U3 RW2 RW3"
    )


def test_the_order_before_an_update_is_tie_then_replicas_then_norm() -> None:
    shape = PipelineSpec(stages=2, replicas=2, norm=True, tie=(0, 1))
    text = render(program(SCHEDULES["pipedream"], shape, 0, range(1)))
    assert text == "L0 F0 SA0 RO0 RG0 B0 RT0 R0 N0 U0 SW0"


@given(st.integers(0, 40), st.integers(1, 8))
def test_every_microbatch_goes_forward_and_back_once_within_the_window(count: int, window: int) -> None:
    in_flight: list[int] = []
    seen = []
    for op, microbatch, _ in compute_order(range(count), window):
        if op is Op.FORWARD:
            in_flight.append(microbatch)
            seen.append(microbatch)
        else:
            assert in_flight.pop(0) == microbatch
        assert len(in_flight) <= window
    assert seen == list(range(count)) and not in_flight


@given(st.lists(st.builds(Action, st.sampled_from(list(Op)), st.integers(0, 10**6), st.none() | st.integers(0, 99))))
def test_text_form_round_trips(actions: list[Action]) -> None:
    assert parse(render(actions)) == actions


def test_interleaved_workers_take_a_group_through_one_stage_before_they_turn_to_the_next() -> None:
    shape = PipelineSpec(stages=4, stages_per_worker=2, microbatches=4)
    orders = [render(updates_of(SCHEDULES["interleaved"], shape, worker, range(4))) for worker in range(2)]
    assert orders == [
        "0F0 0F1 2F0 2F1 0F2 2B0 0F3 2B1 2F2 0B0 2F3 0B1 2B2 2B3 0B2 0B3 U3",
        "1F0 1F1 3F0 3B0 3F1 3B1 1F2 1B0 1F3 1B1 3F2 3B2 3F3 3B3 1B2 1B3 U3",
    ]


def test_a_worker_that_holds_the_next_stage_too_sends_nothing() -> None:
    shape = PipelineSpec(stages=2, stages_per_worker=2, microbatches=2)
    text = render(program(SCHEDULES["interleaved"], shape, 0, range(2)))
    assert text == "0L0 0F0 1L0 1F0 1B0 0L1 0F1 0B0 1L1 1F1 1B1 0B1 U1"


def test_interleaved_with_one_stage_per_worker_is_1f1b() -> None:
    for worker in range(4):
        shape = PipelineSpec(stages=4, microbatches=6, norm=True)
        one, other = (list(program(SCHEDULES[name], shape, worker, range(12))) for name in ("1f1b", "interleaved"))
        assert one == other


def test_each_stage_pair_between_two_workers_has_its_own_channel() -> None:
    shape = PipelineSpec(stages=4, stages_per_worker=2, microbatches=4)  # 0 -> 1 -> 2 -> 3 on workers 0, 1, 0, 1
    down = {(0, 1, "A"), (1, 0, "A1"), (0, 1, "A1")}
    up = {(1, 0, "G"), (0, 1, "G1"), (1, 0, "G1")}
    assert edges(SCHEDULES["interleaved"], shape) == down | up


def test_max_in_flight_is_counted_per_stage() -> None:
    shape = PipelineSpec(stages=4, microbatches=8)
    found = {name: [max_in_flight(SCHEDULES[name], shape, worker)[worker] for worker in range(4)] for name in FLUSHED}
    assert found == {name: [4, 3, 2, 1] for name in FLUSHED} | {"gpipe": [8, 8, 8, 8], "zb-h2": [7, 5, 3, 1]}
    several = PipelineSpec(stages=4, stages_per_worker=2, microbatches=8)
    assert max_in_flight(SCHEDULES["interleaved"], several, 1) == {1: 3, 3: 1}
    endless = PipelineSpec(stages=4)
    assert [max_in_flight(SCHEDULES["pipedream"], endless, worker)[worker] for worker in range(4)] == [4, 3, 2, 1]


def test_passes_depend_on_op_traits_and_not_on_specific_ops() -> None:
    """A split backward needs no change to the passes."""
    shape = PipelineSpec(stages=3, norm=True)
    order = [Action(op, 0) for op in (Op.FORWARD, Op.BACKWARD_INPUTS, Op.BACKWARD_WEIGHTS)]
    updated = with_updates(order, shape.ends_update)
    text = render(with_mixing(with_transfers(with_norm(with_reduce(updated)), 1, shape)))
    assert text == "RA0 F0 SA0 RG0 BI0 SG0 RO0 J0 BW0 R0 N0 U0 W0 X0"


def test_first_come_groups_are_requested_after_the_backward() -> None:
    """Otherwise the other members would wait for this replica's backward and run at the speed of the slowest."""
    shape = PipelineSpec(stages=2, mixing=2, first_come=True)
    text = render(program(SCHEDULES["pipedream"], shape, 1, range(2)))
    assert text == "RA0 L0 F0 B0 SG0 U0 RA1 L1 F1 B1 SG1 J1 U1 W1 X1"


def test_every_receive_op_has_a_matching_send_op() -> None:
    sends = {op.traits.sends: op.traits.hop for op in Op if op.traits.sends}
    receives = {op.traits.receives: -op.traits.hop for op in Op if op.traits.receives}
    assert sends == receives and sends.keys() <= CHANNELS.keys()
    assert all(op.traits.waits for op in Op if op.traits.receives or op.traits.meets)


def test_unknown_schedule_and_action_names_are_rejected() -> None:
    with pytest.raises(UserError, match=r"unknown schedule 'zbv'; choose from \['gpipe'"):
        find_schedule("zbv")
    with pytest.raises(ValueError, match="'Z3' is not an action"):
        parse("F0 Z3")


def test_mixing_requests_its_group_before_the_backward_and_averages_after_the_update() -> None:
    shape = PipelineSpec(stages=2, mixing=True)
    assert render(program(SCHEDULES["pipedream"], shape, 1, range(2))) == (
        "RA0 L0 F0 J0 B0 SG0 U0 W0 X0 RA1 L1 F1 J1 B1 SG1 U1 W1 X1"
    )
    first = render(program(SCHEDULES["pipedream"], shape, 0, range(2)))
    assert first == "L0 F0 SA0 L1 F1 SA1 RG0 J0 B0 U0 W0 X0 RG1 J1 B1 U1 W1 X1"
    flushed = render(program(SCHEDULES["1f1b"], PipelineSpec(stages=1, microbatches=2, mixing=True), 0, range(2)))
    assert flushed == "L0 F0 B0 L1 F1 J1 B1 U1 W1 X1"


def test_tied_weight_is_sent_after_mixing() -> None:
    shape = PipelineSpec(stages=2, mixing=True, tie=(0, 1))
    owner = render(program(SCHEDULES["gpipe"], shape, 0, range(1)))
    assert owner == "L0 F0 SA0 RG0 J0 B0 RT0 U0 W0 X0 SW0"


@pytest.mark.parametrize("accumulate", [1, 3])
@pytest.mark.parametrize("norm", [False, True])
@pytest.mark.parametrize("name", ["gpipe", "1f1b", "pipedream"])
@pytest.mark.parametrize("stages", range(1, 9))
def test_devices_send_to_neighbours_and_the_ends_of_a_tie_only(
    stages: int, name: str, norm: bool, accumulate: int
) -> None:
    microbatches = 1 if name == "pipedream" else 4
    neighbours = {(s, s + 1, "A") for s in range(stages - 1)} | {(s + 1, s, "G") for s in range(stages - 1)}
    shape = PipelineSpec(stages=stages, microbatches=microbatches, accumulate=accumulate, norm=norm)
    assert edges(SCHEDULES[name], shape) == neighbours
    for tie in ((0, stages - 1), (1, stages - 1)) if stages > 2 else ():
        tied = dataclasses.replace(shape, tie=tie)
        assert edges(SCHEDULES[name], tied) == neighbours | {(*tie, "W"), (*tie[::-1], "T")}
