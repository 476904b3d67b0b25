"""BatchDispatcher: all stages of a pipeline get the same global batch indices and stop at the same batch."""

from concurrent.futures import Future

import pytest

from pipeline.errors import CoordinatorLost, Fenced
from pipeline.loading.batch_dispatch import BatchDispatcher, DispatchedSampler
from pipeline.loading.sampler import TrainSampler
from pipeline.transport.local import local_transports


class Coordinator:
    """Fake coordinator that replies immediately with `batch_indices` in order, then with None or the error `last`."""

    def __init__(self, batch_indices: list[int], last: Exception | None = None) -> None:
        self.batch_indices = batch_indices
        self.last = last
        self.asked: list[int] = []

    def batch_index(self, segment: int, k: int) -> Future[int | None]:
        self.asked.append(k)
        answer: Future[int | None] = Future()
        if k < len(self.batch_indices):
            answer.set_result(self.batch_indices[k])
        elif self.last is None:
            answer.set_result(None)
        else:
            answer.set_exception(self.last)
        return answer


def make_dispatchers(coordinator: Coordinator, stages: int, accumulate: int = 1) -> list[BatchDispatcher]:
    transports = local_transports(stages, timeout_s=5)
    dispatchers = [
        BatchDispatcher(coordinator, transports[stage], stage=stage, stages=stages, accumulate=accumulate)  # type: ignore[arg-type]
        for stage in range(stages)
    ]
    for dispatcher in dispatchers:
        dispatcher.begin(0, 0)
    return dispatchers


def test_all_stages_get_the_same_indices_and_only_the_first_asks_the_coordinator() -> None:
    coordinator = Coordinator([7, 9, 12])
    for dispatcher in make_dispatchers(coordinator, 3):
        assert [dispatcher.batch_index(k) for k in range(4)] == [7, 9, 12, None]
        assert dispatcher.end == 3 and not dispatcher.abandoned
    assert coordinator.asked == [0, 1, 2, 3]


def test_first_stage_forwards_indices_one_batch_ahead() -> None:
    first, second = make_dispatchers(Coordinator([3, 4, 5]), 2)
    assert first.batch_index(0) == 3
    assert [second.batch_index(0), second.batch_index(1)] == [3, 4]


def test_last_stage_can_look_ahead_over_a_whole_accumulation_window() -> None:
    first, last = make_dispatchers(Coordinator(list(range(8))), 2, accumulate=4)
    first.batch_index(0)
    assert last.batch_index(3) == 3


def test_stale_indices_from_before_a_rejoin_are_ignored() -> None:
    first, second = dispatchers = make_dispatchers(Coordinator(list(range(20))), 2)
    assert first.batch_index(2) == 2 == second.batch_index(2)
    first.batch_index(3)
    first.part(4)
    for dispatcher in dispatchers:
        dispatcher.generation = 1
        dispatcher.begin(0, 9)  # more batches were granted than were started
    assert first.batch_index(9) == 9 == second.batch_index(9)


@pytest.mark.parametrize(("error", "abandoned"), [(Fenced("away"), False), (CoordinatorLost("gone"), True)])
def test_fencing_or_coordinator_loss_stops_all_stages_at_the_same_batch(error: Exception, abandoned: bool) -> None:
    for dispatcher in make_dispatchers(Coordinator([1, 2], error), 2):
        assert [dispatcher.batch_index(k) for k in range(3)] == [1, 2, None]
        assert dispatcher.end == 2 and dispatcher.abandoned is abandoned


def test_dispatched_sampler_reads_the_samples_of_the_granted_batch_index() -> None:
    (dispatcher,) = make_dispatchers(Coordinator([2, 0]), 1)
    sampler = TrainSampler(size=12, batch_size=4, microbatches=2)
    keys = DispatchedSampler(sampler, dispatcher).keys
    assert keys(0) + keys(1) == sampler.keys(4) + sampler.keys(5)
    assert keys(2) == sampler.keys(0) and keys(4) == []


def test_an_update_of_hundreds_of_batches_is_known_whole_and_claims_no_second_one() -> None:
    coordinator = Coordinator(list(range(2000)))
    (dispatcher,) = make_dispatchers(coordinator, 1, accumulate=512)
    assert [dispatcher.batch_index(k) for k in range(512)] == list(range(512))
    assert max(coordinator.asked) == 512
