"""The first stage reads each sample once, a whole update ahead and within a bound, and sends the targets."""

import os
import weakref
from collections import Counter
from concurrent.futures import Future
from math import inf

import pytest
import torch

from pipeline.coordination.rpc.messages import BatchList
from pipeline.errors import UserError
from pipeline.loading.batch_dispatch import DispatchedSampler
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.pairs import open_pairs
from pipeline.loading.processes import LoaderProcesses
from pipeline.loading.sampler import TrainSampler, sequential_order
from pipeline.loading.sent_targets import SentTargets, Updates
from pipeline.transport.local import local_transports
from tests.unit.loading.test_batch_dispatch import Coordinator, make_dispatchers

INPUT_BYTES = 2 * 100 * 4  # of a micro-batch of two samples


class Rows:
    def __init__(self, size=24, dtype=torch.int64):
        self.size = size
        self.dtype = dtype
        self.reads = Counter()

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        self.reads[index] += 1
        return torch.full((10, 10), float(index)), torch.tensor(index).to(self.dtype)


def in_order(size, **options):
    return TrainSampler(size=size, order=sequential_order, **{"batch_size": 2} | options)


def stages(rows, sampler, *, length, stop=None, most_bytes=inf, workers=0, last_worker=1, **options):
    """Return the feeds of the first and of the last stage."""
    split = open_pairs(rows, seed=0, split=0)
    rows.reads.clear()
    updates = Updates(
        ends=lambda microbatch: (microbatch + 1) % length == 0, length=length, most_bytes=most_bytes, **options
    )
    ends = [SentTargets(transport, updates, last_worker=last_worker) for transport in local_transports(2, timeout_s=1)]
    feed = MicrobatchFeed(
        split.inputs, sampler, stop_microbatch=stop, workers=workers, targets=split.targets, is_held=True
    )
    return ends[0].inputs(feed), ends[last_worker].targets(0, pin_memory=False)


def indices_of(inputs):
    return inputs[0][:, 0, 0].long().tolist() if inputs else []


@pytest.fixture
def requested(monkeypatch):
    """The first index of each micro-batch that loader processes are asked for."""
    firsts = []
    submit = LoaderProcesses.submit

    def noted(self, keys, *arguments, **options):
        firsts.append(keys[0][1])
        return submit(self, keys, *arguments, **options)

    monkeypatch.setattr(LoaderProcesses, "submit", noted)
    return firsts


@pytest.mark.parametrize("last_worker", [0, 1])
def test_the_last_stage_gets_the_labels_of_samples_that_were_read_once(last_worker):
    rows = Rows(22)
    first, last = stages(rows, in_order(22), length=4, stop=11, last_worker=last_worker)
    found = [(number, indices_of(inputs), next(last)) for number, inputs in first]
    assert [(number, indices) for number, indices, _ in found] == [(m, [2 * m, 2 * m + 1]) for m in range(11)]
    assert all((number, indices) == (sent, labels.tolist()) for number, indices, (sent, (labels,)) in found)
    assert rows.reads == Counter(range(22))
    assert next(last, None) is None, "the last update is short, and nothing more is waited for"


def test_all_targets_of_an_update_are_sent_before_its_first_forward():
    first, last = stages(Rows(), in_order(24), length=4)
    next(first)
    assert [next(last)[0] for _ in range(4)] == [0, 1, 2, 3]


def test_an_empty_microbatch_stays_empty_on_both_stages():
    first, last = stages(Rows(6), in_order(6, batch_size=4, microbatches=4, every_sample=True), length=4, stop=8)
    found = [(indices_of(inputs), [labels.tolist() for labels in next(last)[1]]) for _, inputs in first]
    assert found[4:] == [([4], [[4]]), ([5], [[5]]), ([], []), ([], [])]


@pytest.mark.parametrize("dtype", [torch.uint16, torch.complex64, torch.bfloat16, torch.bool])
def test_labels_keep_their_dtype(dtype):
    first, last = stages(Rows(dtype=dtype), in_order(24), length=2)
    next(first)
    (labels,) = next(last)[1]
    assert labels.dtype == dtype and labels.tolist() == torch.tensor([0, 1]).to(dtype).tolist()


def test_only_the_inputs_beyond_the_bound_are_read_again():
    rows = Rows()
    first, last = stages(rows, in_order(24), length=6, stop=12, most_bytes=4 * INPUT_BYTES)
    assert all(indices_of(inputs) == next(last)[1][0].tolist() == [2 * m, 2 * m + 1] for m, inputs in first)
    assert rows.reads == {index: 1 if index % 12 < 8 else 2 for index in range(24)}


def test_a_streams_inputs_beyond_the_bound_leave_the_memory_and_are_not_read_again():
    made = []

    class Inputs:
        def together(self, keys):
            batch = torch.stack([torch.full((10, 10), float(index)) for _, index in keys])
            made.append(weakref.ref(batch))
            return (batch,)

    labels = open_pairs(Rows(), seed=0, split=0).targets
    updates = Updates(ends=lambda number: number % 6 == 5, length=6, most_bytes=2 * INPUT_BYTES, can_read_again=False)
    feed = MicrobatchFeed(Inputs(), in_order(24), stop_microbatch=11, targets=labels)
    found = []
    for _, inputs in SentTargets(local_transports(1)[0], updates, last_worker=0).inputs(feed):
        found += indices_of(inputs)
        assert sum(batch() is not None for batch in made) <= 2
    assert found == list(range(22))
    assert len(made) == 11


def test_a_full_temporary_directory_is_named(monkeypatch):
    monkeypatch.setattr("tempfile.TemporaryFile", lambda: open("/dev/full", "r+b"))  # noqa: SIM115
    first, _ = stages(Rows(), in_order(24), length=4, most_bytes=INPUT_BYTES, can_read_again=False)
    with pytest.raises(UserError, match=r"No space left on device\); set TMPDIR"):
        next(first)


def test_inputs_that_are_held_survive_a_collate_that_fills_the_same_buffer():
    class Refilled:
        buffer = torch.zeros(2)

        def together(self, keys):
            return (self.buffer.fill_(keys[0][1]),)

    updates = Updates(ends=lambda microbatch: microbatch == 2, length=3, most_bytes=inf)
    feed = MicrobatchFeed(Refilled(), in_order(6), stop_microbatch=3, targets=Refilled(), is_held=True)
    inputs = SentTargets(local_transports(1)[0], updates, last_worker=0).inputs(feed)
    assert [next(inputs)[1][0][0] for _ in range(3)] == [0, 2, 4]


@pytest.mark.integration
@pytest.mark.parametrize(("fitting", "reads"), [(inf, 1), (10, 1.5)])
def test_loader_processes_stay_an_update_ahead_within_the_bound(requested, fitting, reads):
    rows = Rows(160)
    descriptors = len(os.listdir("/proc/self/fd"))
    first, _ = stages(rows, in_order(160), length=20, stop=80, most_bytes=fitting * INPUT_BYTES, workers=2)
    for microbatch, inputs in first:
        assert indices_of(inputs) == [2 * microbatch, 2 * microbatch + 1]
        assert len(os.listdir("/proc/self/fd")) < descriptors + 16, "what is held needs no file descriptors"
        if microbatch == 39:  # the second update ends
            assert max(requested) // 2 == microbatch + min(20, fitting) + 2 * 2 - 1
    assert len(requested) == 80 * reads
    assert not rows.reads, "this process has read nothing"


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.integration)])
def test_reading_an_update_takes_no_batch_of_the_next_from_the_coordinator(workers):
    class Wrong(Coordinator):
        def forecast(self, segment, k, batches):
            reply = Future()
            reply.set_result(BatchList(tuple(range(k, k + batches))))
            return reply

    granted = [0, 7, 2, 9, 4, 11, 6]
    coordinator = Wrong(granted)
    dispatcher, _ = make_dispatchers(coordinator, 2, accumulate=3)
    first, _ = stages(Rows(), DispatchedSampler(in_order(24), dispatcher), length=3, workers=workers)
    assert indices_of(next(first)[1]) == [0, 1]
    assert coordinator.asked == [0, 1, 2, 3], "the last is only asked for in advance"
    assert [indices_of(inputs)[0] for _, inputs in first] == [2 * index for index in granted[1:]]
