"""Launch-ordered programs for NCCL finish when every send blocks, lose little time, and give the same weights."""

import runpy
import threading
from dataclasses import replace
from itertools import count, islice

import pytest

from pipeline.core.actions import Op, parse, render
from pipeline.errors import DeadlockError
from pipeline.models.profile_file import BlockCost, TiedSize
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.program import forward_only, program, programs
from pipeline.schedules.validator import simulate, validate
from pipeline.stage.memory_estimate import estimate_memory
from pipeline.stage.stage import StageOptions
from pipeline.transport.local import local_transports
from tests.conftest import ROOT, thorough
from tests.helpers.pipeline_harness import assert_equal, run_threads
from tests.unit.stage.test_equivalence import bert_job

KINDS = {"pipedream": (1, 1), "gpipe": (4, 1), "1f1b": (8, 1), "interleaved": (8, 2), "deep": (1, 1)}
ALL_SCHEDULES = SCHEDULES | {"deep": runpy.run_path(str(ROOT / "examples" / "own.py"))["deep"]}


def shape_of(name, workers, ties, **more):
    microbatches, each = KINDS[name]
    links = {
        "none": (),
        "ends": ((0, workers - 1),),
        "all": tuple((owner, borrower) for borrower in range(workers) for owner in range(borrower)),
    }[ties]
    stages = workers * each
    return PipelineSpec(
        stages=stages, stages_per_worker=each, microbatches=microbatches, ties=links, ordered=True, **more
    )


def nominal(pipeline, worker, action):
    return {Op.FORWARD: 1.0, Op.BACKWARD: 2.0}.get(action.op, 0.0)


def duration(name, shape, feed):
    written = programs(ALL_SCHEDULES[name], shape, range(feed))
    spans = simulate(
        {(0, worker): iter(each) for worker, each in enumerate(written)},
        cost=nominal,
        blocking=shape if shape.ordered else None,
    )
    return max(span.end for span in spans)


@thorough(except_cases=["*-all"])
@pytest.mark.parametrize("ties", ["none", "ends", "all"])
@pytest.mark.parametrize("name", KINDS)
def test_programs_finish_when_sends_block(name, ties):
    for workers in range(1, 9):
        more = ({"replicas": 2, "norm": True}, {"mixing": 1, "first_come": True}, {"accumulate": 2})[workers % 3]
        shape = shape_of(name, workers, ties, **more)
        validate(
            ALL_SCHEDULES[name], shape, 2 * workers // shape.microbatches * shape.microbatches + 3 * shape.microbatches
        )


@pytest.mark.parametrize("ties", ["none", "ends"])
@pytest.mark.parametrize("name", KINDS)
def test_blocking_sends_cost_at_most_five_percent(name, ties):
    for workers in (2, 3, 4, 8):
        shape = shape_of(name, workers, ties)
        assert duration(name, shape, 48) <= 1.05 * duration(name, replace(shape, ordered=False), 48)


def test_crossing_transfers_are_one_batch_and_nothing_else_changes():
    shape = PipelineSpec(stages=2, ordered=True)
    first, second = programs(SCHEDULES["pipedream"], shape, range(3))
    assert "F2 SA2 1XB3 RG1 B1" in render(first) and "B1 SG1 0XB3 U1 RA2" in render(second)
    for worker, ordered in enumerate((first, second)):
        assert ordered == list(program(SCHEDULES["pipedream"], shape, worker, range(3)))
        unordered = program(SCHEDULES["pipedream"], replace(shape, ordered=False), worker, range(3))
        assert [action for action in ordered if not action.op.traits.is_exchange] == list(unordered)


def passes_and_exchanges(**more):
    programs_of_two = programs(SCHEDULES["pipedream"], PipelineSpec(stages=2, ordered=True, **more), range(12))
    kept = {Op.FORWARD, Op.BACKWARD}
    return [
        " ".join(
            str(action) if action.op in kept else action.op.value
            for action in written
            if action.op in kept or action.op.traits.is_exchange
        )
        for written in programs_of_two
    ]


def test_with_an_extra_batch_each_message_travels_beside_one_pass():
    first, second = passes_and_exchanges(extra_in_flight=1)
    assert "F5 XS B3 XR F6 XS B4 XR" in first and "F4 XR B4 XS F5 XR B5 XS" in second


@pytest.mark.parametrize("in_flight", [4, 7])
def test_with_more_batches_a_gradient_is_still_received_only_one_forward_before_its_use(in_flight):
    first, _ = passes_and_exchanges(in_flight=in_flight)
    assert f"XR F{in_flight + 3} XS B4 XR" in first


@pytest.mark.parametrize("in_flight", [3, 4, 5])
def test_both_directions_cross_if_nothing_can_run_beside_them(in_flight):
    for text in passes_and_exchanges(in_flight=in_flight, waits_for_transfers=True):
        assert text.count("XB") >= 11 - in_flight


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize(("workers", "in_flight"), [(2, 3), (3, 4), (4, 6), (4, 9), (4, 13), (7, 12)])
def test_delayed_messages_neither_deadlock_nor_cost_time_when_sends_block(workers, in_flight, waits):
    more = {"in_flight": in_flight, "waits_for_transfers": waits, "accumulate": 4, "norm": True, "lagged_norm": True}
    shape = shape_of("pipedream", workers, "ends", **more)
    validate(SCHEDULES["pipedream"], shape, 40)
    assert duration("pipedream", shape, 80) - duration("pipedream", shape, 40) == 40 * 3


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("SA0 1XS0 1XR1 RG0", "SG0 0XS0 0XR1 RA0"),  # both send first
        ("SA0 1XS0 N0", "N0 0XR0 RA0"),  # a norm between a send and its receive
        ("SA0", "RA0"),  # never launched
    ],
)
def test_validator_finds_deadlocks_that_need_blocking_sends(first, second):
    texts = {(0, 0): first, (0, 1): second}
    simulate({place: iter(parse(text)) for place, text in texts.items()})
    with pytest.raises(DeadlockError):
        simulate(
            {place: iter(parse(text)) for place, text in texts.items()}, blocking=PipelineSpec(stages=2, ordered=True)
        )


@pytest.mark.parametrize("each", [1, 2])
def test_forward_only_programs_finish_when_sends_block(each):
    shape = PipelineSpec(stages=3 * each, stages_per_worker=each, ordered=True)
    spans = simulate({(0, worker): forward_only(shape, worker, range(7)) for worker in range(3)}, blocking=shape)
    assert sum(span.action.op is Op.FORWARD for span in spans) == 7 * shape.stages


def test_endless_feed_is_read_only_as_far_as_the_first_stage_has_run():
    class Endless:
        furthest = 0

        def __iter__(self):
            for number in count():
                self.furthest = max(self.furthest, number)
                yield number

    shape = shape_of("pipedream", 4, "ends")
    for worker in range(4):
        feed = Endless()
        for action in islice(program(SCHEDULES["pipedream"], shape, worker, feed), 400):
            if action.op is Op.FORWARD:
                assert feed.furthest <= action.microbatch + 4


def test_no_exchange_separates_the_group_request_from_mixing():
    for written in programs(
        SCHEDULES["pipedream"], shape_of("pipedream", 4, "all", mixing=1, first_come=True), range(9)
    ):
        assert all(f"J{number} U{number} W{number} X{number}" in render(written) for number in range(9))


def test_the_memory_estimate_counts_tied_gradients_that_are_received_ahead():
    costs = [BlockCost(f"b{n}", 0.0, 0.0, 0, 1000) for n in range(4)]
    tied = [TiedSize("b0", "b3", 1000)]
    shape = shape_of("pipedream", 4, "ends")
    ordered, unordered = (
        estimate_memory(costs, (1,) * 4, SCHEDULES["pipedream"], each, 0, tied=tied).communication
        for each in (shape, replace(shape, ordered=False))
    )
    waiting = 0
    most = 0
    for action in programs(SCHEDULES["pipedream"], shape, range(8))[0]:
        waiting += (action.op.traits.launches_receives and action.peer == 3) - (action.op is Op.RECV_TIED_GRADIENT)
        most = max(most, waiting)
    assert most > 1 and ordered - unordered == (most - 1) * 1000


class BlockingTransport:
    """A transport that passes messages to `inner` only in `exchange`, which waits for the peer."""

    def __init__(self, inner, worker, barriers):
        self.inner = inner
        self.worker = worker
        self.barriers = barriers
        self.queued = {}

    def __getattr__(self, name):
        return getattr(self.inner, name)

    def send(self, to, channel, microbatch, tensors):
        if channel == "N":
            self.inner.send(to, channel, microbatch, tensors)
        else:
            self.queued.setdefault(to, []).append((to, channel, microbatch, tensors))

    def exchange(self, peer, *, sends, receives):
        self.barriers[frozenset((self.worker, peer))].wait(30)
        assert sends == (peer in self.queued)
        for message in self.queued.pop(peer, ()):
            self.inner.send(*message)


@pytest.mark.parametrize(("schedule", "microbatches"), [("pipedream", 1), ("1f1b", 3)])
def test_a_tied_bert_trains_to_the_same_bits_over_sends_that_block(schedule, microbatches):
    job = bert_job(3, schedule, microbatches=microbatches, batches=5, options=StageOptions(max_norm=0.5))
    _, expected = run_threads(job, local_transports(3, timeout_s=30))
    barriers = {frozenset(pair): threading.Barrier(2) for pair in ((0, 1), (1, 2), (0, 2))}
    ends = [BlockingTransport(end, worker, barriers) for worker, end in enumerate(local_transports(3, timeout_s=30))]
    _, state = run_threads(replace(job, ordered=True), ends)
    assert_equal(state, expected, tolerance=0)
