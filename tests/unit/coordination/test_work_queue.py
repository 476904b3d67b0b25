"""The work queue: assignment of global batch indices to pipelines."""

import heapq
from collections import Counter
from itertools import accumulate

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.coordination.state.work_queue import WorkQueue


def test_batches_are_first_come_first_served_and_the_same_for_all_stages() -> None:
    queue = WorkQueue(2, even=False)
    queue.begin(0, 10, 13)
    assert [queue.ask(0, 0, 0.0), queue.ask(1, 0, 0.0), queue.ask(1, 1, 0.0)] == [10, 11, 12]
    assert queue.over
    assert [queue.ask(0, 0, 9.0), queue.ask(0, 1, 9.0), queue.ask(1, 1, 9.0), queue.ask(1, 2, 9.0)] == [
        10,
        None,
        12,
        None,
    ]
    assert queue.next_k(0) == 1 and queue.next_k(1) == 2


def test_begin_is_idempotent_and_numbering_continues_across_segments() -> None:
    queue = WorkQueue(1, even=False)
    queue.begin(0, 0, 1)
    assert [queue.ask(0, 0, 0.0), queue.ask(0, 1, 0.0)] == [0, None]
    queue.begin(1, 1, 2)
    queue.begin(1, 1, 2)
    assert [queue.ask(0, 1, 0.0), queue.ask(0, 2, 0.0)] == [1, None]
    assert queue.segment == 1


def test_even_shares_are_round_robin() -> None:
    queue = WorkQueue(3, even=True)
    queue.begin(0, 100, 108)
    asked = [[queue.ask(pipeline, k, 0.0) for k in range(4)] for pipeline in range(2)]
    assert asked == [[100, 103, 106, None], [101, 104, 107, None]]
    assert [queue.ask(2, k, 0.0) for k in range(3)] == [102, 105, None]


def test_unfinished_batches_of_a_lost_pipeline_are_reassigned() -> None:
    queue = WorkQueue(2, even=True)
    queue.begin(0, 0, 6)
    assert [queue.ask(1, 0, 0.0), queue.ask(1, 1, 0.0)] == [1, 3]
    queue.done(1, 0, 1.0)
    queue.left(1)
    assert [queue.ask(0, k, 2.0) for k in range(6)] == [0, 2, 3, 4, 5, None]
    assert [queue.ask(1, 1, 2.0), queue.ask(1, 2, 2.0)] == [3, None], "its stages still agree where its share ended"


def test_joiner_gets_the_remaining_batches() -> None:
    queue = WorkQueue(2, even=False)
    queue.left(1)
    queue.begin(0, 0, 3)
    assert queue.ask(0, 0, 0.0) == 0
    queue.joined(1, 7)
    assert queue.next_k(1) == 7 and [queue.ask(1, 7, 0.0), queue.ask(1, 8, 0.0), queue.ask(1, 9, 0.0)] == [
        1,
        2,
        None,
    ]


def test_last_batches_go_to_the_pipeline_that_finishes_sooner() -> None:
    queue = WorkQueue(2, even=False)
    queue.begin(0, 0, 15)
    run_batches(queue, 1, 10.0, 3)
    run_batches(queue, 0, 1.0, 5)
    assert queue.ask(1, 3, 30.0) is None, "6 of the 7 that are left take the other 6 s, the last 7 s: sooner than 10 s"
    assert [queue.ask(0, k, 30.0) for k in range(5, 13)] == [*range(8, 15), None]


def run_batches(queue: WorkQueue, pipeline: int, batch_s: float, batches: int) -> None:
    for k in range(batches):
        assert queue.ask(pipeline, k, 0.0) is not None
        queue.done(pipeline, k, batch_s * (k + 1))


def test_straggler_gets_batches_while_it_helps_or_is_the_last_pipeline() -> None:
    queue = WorkQueue(3, even=False)
    queue.begin(0, 0, 40)
    run_batches(queue, 0, 1.0, 5)
    run_batches(queue, 1, 10.0, 3)
    assert queue.ask(1, 3, 30.0) is not None, "the other would need 32 s for the rest"
    queue.left(0)
    queue.left(2)
    for k in range(4, 35):
        assert queue.ask(1, k, 30.0) is not None
    queue.ask(1, 35, 30.0)
    assert queue.over


def in_flight(count: int, batches: int) -> WorkQueue:
    """Return a queue of `count` batches for two replicas, the first of which has started `batches`."""
    queue = WorkQueue(2, even=False)
    queue.begin(0, 0, count)
    for k in range(batches):
        queue.ask(0, k, 0.0)
    return queue


def test_simultaneous_completions_do_not_imply_infinite_throughput() -> None:
    queue = in_flight(400, 2)
    queue.done(0, 0, 0.1)
    queue.done(0, 1, 0.1)
    run_batches(queue, 1, 0.005, 3)
    assert queue.ask(1, 3, 0.1) is not None


def test_two_accumulated_updates_that_are_reported_together_end_no_other_share() -> None:
    queue = in_flight(4000, 32)
    for k, now in ((7, 1.0), (15, 2.0), (23, 3.999), (31, 4.0)):
        queue.done(0, k, now)
    run_batches(queue, 1, 1.0, 3)
    assert queue.ask(1, 3, 4.0) is not None


@pytest.mark.parametrize("even", [False, True])
def test_batch_indices_are_prefetched_while_many_remain(even: bool) -> None:
    queue = WorkQueue(2, even=even)
    queue.begin(0, 0, 100)
    assert queue.ask(0, 0, 0.0) == 0 and not queue.ahead(0, 0), "its pace is not known"
    queue.done(0, 0, 1.0)
    assert queue.ask(0, 1, 1.0) is not None
    queue.done(0, 1, 2.0)
    assert queue.ask(0, 2, 2.0) is not None
    more = queue.ahead(0, 2)
    assert len(more) == 3 and not queue.ahead(0, 2), "once"
    assert [queue.ask(0, k, 2.0) for k in range(3, 6)] == more
    queue.left(0)
    assert {*more} <= {*queue.undone}, "handed out again"


def test_last_batch_indices_are_not_prefetched() -> None:
    queue = WorkQueue(2, even=False)
    queue.begin(0, 0, 100)
    run_batches(queue, 0, 1.0, 88)
    assert not queue.ahead(0, 87)


def test_completion_also_covers_earlier_batches() -> None:
    queue = in_flight(100, 5)
    queue.done(0, 0, 1.0)
    queue.done(0, 4, 9.0)
    queue.ask(0, 5, 9.0)
    queue.left(0)
    assert len(queue.undone) == 95
    assert [queue.ask(1, 0, 9.0)] == [5]


def test_unknown_throughput_does_not_stop_other_pipelines() -> None:
    queue = WorkQueue(2, even=False)
    queue.begin(0, 0, 4)
    queue.ask(0, 0, 0.0)
    run_batches(queue, 1, 10.0, 2)
    assert queue.ask(1, 2, 20.0) == 3


def test_out_of_range_requests_are_rejected() -> None:
    queue = WorkQueue(1, even=False)
    with pytest.raises(ValueError, match="no segment has started"):
        queue.ask(0, 0, 0.0)
    queue.begin(0, 0, 5)
    with pytest.raises(ValueError, match="requested batch 3 of segment 0; expected a number from 0 to 0"):
        queue.ask(0, 3, 0.0)


def test_mid_segment_joiner_gets_an_even_share_of_the_rest() -> None:
    """Otherwise it would idle until the next segment, which may be hours away."""
    queue = WorkQueue(3, even=True)
    queue.left(0)
    queue.begin(0, 0, 14)
    assert [queue.ask(pipeline, 0, 0.0) for pipeline in (1, 2)] == [0, 1]
    queue.joined(0, 0)
    assert [[queue.ask(pipeline, k, 1.0) for k in range(1, 6)] for pipeline in (1, 2)] == [
        [3, 6, 9, 12, None],
        [4, 7, 10, 13, None],
    ]
    assert [queue.ask(0, k, 1.0) for k in range(5)] == [2, 5, 8, 11, None]


def test_fixed_share_of_a_lost_pipeline_is_not_reassigned() -> None:
    """On rejoining it continues at the others' position; no pipeline ever trains on another's data."""
    queue = WorkQueue(3, even=True, fixed=True)
    queue.begin(0, 0, 15)
    assert [[queue.ask(pipeline, k, 0.0) for k in range(2)] for pipeline in (0, 1)] == [[0, 3], [1, 4]]
    queue.done(1, 0, 1.0)
    queue.left(1)
    assert [queue.ask(0, k, 2.0) for k in (2, 3)] == [6, 9]
    assert [queue.ask(2, k, 2.0) for k in range(6)] == [2, 5, 8, 11, 14, None]
    queue.joined(1, 7)
    assert [queue.ask(1, k, 3.0) for k in (7, 8)] == [13, None]
    assert [queue.ask(0, k, 3.0) for k in (4, 5)] == [12, None] and queue.over
    queue.left(0)
    queue.begin(1, 15, 21)
    assert [[queue.ask(1, k, 4.0) for k in range(8, 11)], [queue.ask(2, k, 4.0) for k in range(5, 8)]] == [
        [16, 19, None],
        [17, 20, None],
    ]
    assert queue.over


events = st.lists(
    st.tuples(st.sampled_from(["ask"] * 8 + ["ahead"] * 2 + ["done"] * 4 + ["left", "joined"]), st.integers(0, 3)),
    max_size=120,
)


@settings(max_examples=300, deadline=None)
@given(st.booleans(), st.integers(1, 4), st.integers(0, 60), events)
def test_every_batch_is_done_exactly_once(even: bool, pipelines: int, count: int, todo: list[tuple[str, int]]) -> None:
    """A batch is reassigned only if its pipeline was lost, and the survivors finish the rest."""
    queue = WorkQueue(pipelines, even=even)
    queue.begin(0, 0, count)
    live = set(range(pipelines))
    done = Counter[int]()
    now = 0.0
    held: dict[int, dict[int, int]] = {pipeline: {} for pipeline in range(pipelines)}
    ended: set[int] = set()

    def ask(pipeline: int) -> int | None:
        k = queue.next_k(pipeline)
        batch_index = queue.ask(pipeline, k, now)
        assert batch_index == queue.ask(pipeline, k, now + 1), "the same answer to all stages"
        if batch_index is None:
            ended.add(pipeline)
        else:
            assert 0 <= batch_index < count and not any(
                batch_index in batch_indices.values() for batch_indices in held.values()
            )
            held[pipeline][k] = batch_index
        return batch_index

    def ahead(pipeline: int) -> None:
        k = queue.next_k(pipeline)
        for number, batch_index in enumerate(queue.ahead(pipeline, k - 1)):
            assert 0 <= batch_index < count and not any(
                batch_index in batch_indices.values() for batch_indices in held.values()
            )
            assert queue.ask(pipeline, k + number, now) == batch_index
            held[pipeline][k + number] = batch_index

    def finish(pipeline: int) -> None:
        for k, batch_index in list(held[pipeline].items())[:1]:
            queue.done(pipeline, k, now)
            queue.done(pipeline, k, now)
            done[batch_index] += 1
            del held[pipeline][k]

    for name, pipeline in todo:
        now += 0.5 + pipeline
        pipeline %= pipelines
        if name == "joined" and pipeline not in live:
            queue.joined(pipeline, queue.next_k(pipeline))
            live.add(pipeline)
            ended.discard(pipeline)
        elif pipeline in live and name == "ask" and pipeline not in ended:
            ask(pipeline)
        elif pipeline in live and name == "ahead":
            ahead(pipeline)
        elif pipeline in live and name == "done":
            finish(pipeline)
        elif pipeline in live and name == "left":
            queue.left(pipeline)
            live.remove(pipeline)
            held[pipeline].clear()
    for pipeline in sorted(live):
        while pipeline not in ended:
            ask(pipeline)
        while held[pipeline]:
            finish(pipeline)
    assert all(times == 1 for times in done.values())
    assert sorted((*done, *queue.undone)) == list(range(count))
    if live:
        lost_late = set(range(pipelines)) != live  # batches returned after all others finished stay undone
        assert lost_late or not queue.undone or count == 0


@pytest.mark.parametrize("factor", [1.0, 2.0, 5.0, 30.0])
def test_makespan_is_near_ideal_with_and_without_a_straggler(factor: float) -> None:
    """Without the tail rule, a replica 30 times slower would take one of the last batches and delay all others."""
    slowness = [1.0, 1.0, 1.0, factor]
    now = 0.0
    queue = WorkQueue(4, even=False)
    heap = [(0.0, pipeline) for pipeline in range(4)]
    counts = Counter[int]()
    queue.begin(0, 0, 400)
    while heap:
        time, pipeline = heapq.heappop(heap)
        if counts[pipeline]:
            now = time
            queue.done(pipeline, counts[pipeline] - 1, now)
        if queue.ask(pipeline, counts[pipeline], time) is not None:
            counts[pipeline] += 1
            heapq.heappush(heap, (time + slowness[pipeline], pipeline))
    assert sum(counts.values()) == 400
    assert now < 400 / sum(1 / each for each in slowness) + 1.5


def takes_another(last_s: list[float], *, in_background: bool) -> bool:
    """Return whether a pipeline whose batches took 1 s, and then `last_s`, gets one of the last two."""
    queue = WorkQueue(2, even=False)
    queue.begin(0, 0, 8 + len(last_s) + 20 + 2, in_background)
    run_batches(queue, 1, 1.0, 8)
    for k, now in enumerate(accumulate(last_s), 8):
        queue.ask(1, k, 0.0)
        queue.done(1, k, 8.0 + now)
    run_batches(queue, 0, 1.0, 20)
    return queue.ask(1, 8 + len(last_s), 0.0) is not None


def test_background_rounds_judge_a_pipeline_by_its_latest_batch_once_slowdowns_have_lasted() -> None:
    assert not takes_another([5.0, 5.0], in_background=True)
    assert takes_another([5.0, 5.0], in_background=False), "those times may be waits for another replica"
    assert takes_another([5.0], in_background=True), "it may be a pause"
    assert takes_another([5.0, 1.0, 5.0], in_background=True), "the last one was a pause"
    assert not takes_another([5.0] * 3 + [1.0] * 6 + [5.0], in_background=True), "the last one lasted"
    assert takes_another([5.0] * 8 + [1.0], in_background=True), "it has recovered"


# The reports of a GPU that needs 0.45 s per batch, while its host fills the queue, reads the loss, and refills it.
BURSTS_S = [0.03, 0.05, 0.05, 2.09, 0.0, 0.0, 0.0]


@pytest.mark.parametrize("reported", range(4, len(BURSTS_S) + 1))
@pytest.mark.parametrize("fast_s", [[0.15] * 8, [0.01, 0.02, 0.02, 0.15, 0.15, 0.15], [0.01, 0.02, 0.02, 0.7, 0.15]])
def test_a_burst_of_reports_leaves_the_segment_to_the_fast_pipeline(fast_s: list[float], reported: int) -> None:
    queue = WorkQueue(2, even=False)
    queue.begin(0, 0, 120, in_background=True)
    for pipeline, times_s in enumerate([fast_s, BURSTS_S[:reported]]):
        for k, now in enumerate(accumulate([0.0, *times_s])):
            queue.ask(pipeline, k, now)
            queue.done(pipeline, k, now)
    now = sum(fast_s)
    k = queue.next_k(0)
    while queue.ask(0, k, now) is not None:
        now += 0.15
        queue.done(0, k, now)
        k += 1
    assert len(queue.undone) <= 1
