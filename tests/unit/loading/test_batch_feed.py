"""A feed that reads whole batches yields the micro-batches of its sampler, and reads each batch once if it can."""

import multiprocessing
from contextlib import closing
from itertools import islice

import pytest
import torch

from pipeline.loading.batch_feed import BatchFeed
from pipeline.loading.sampler import TrainSampler, ValidationSampler, sequential_order
from pipeline.loading.sent_targets import SentTargets, Updates

SIZE = 18


class Indices:
    """Gives each sample's index and the size of its whole batch, and counts how often a sample is read."""

    def __init__(self):
        self.reads = multiprocessing.RawArray("q", SIZE)

    def __len__(self):
        return SIZE

    def together(self, keys):
        for _, index in keys:
            self.reads[index] += 1
        return (torch.tensor([[index, len(keys.whole)] for _, index in keys]),)


def expected(parts):
    """Each part is a list of indices; a batch has 8 samples, and the last has 2."""
    return [[[index, 8 if index < 16 else 2] for index in part] for part in parts]


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.integration)])
@pytest.mark.parametrize("most_bytes", [1e6, 100])
def test_inputs_that_wait_for_their_update_are_read_again_only_if_they_were_dropped(workers, most_bytes):
    sampler = TrainSampler(size=SIZE, batch_size=8, microbatches=4, every_sample=True, order=sequential_order)
    inputs = Indices()
    updates = Updates(ends=lambda microbatch: microbatch in (7, 11, 19), length=8, most_bytes=most_bytes)
    sent = SentTargets(None, updates, last_worker=0)
    with closing(BatchFeed(inputs, sampler, parts=4, stop_microbatch=12, targets=Indices(), workers=workers)) as feed:
        found = [batch[0].tolist() if batch else [] for _, batch in sent.inputs(feed)]
    targets = [batch[0].tolist() if batch else [] for _, batch in islice(sent.targets(0, pin_memory=False), 12)]
    assert found == targets == expected([*([first, first + 1] for first in range(0, 16, 2)), [16], [17], [], []])
    assert max(inputs.reads) == (1 if most_bytes > 100 else 2)


def test_the_last_batch_of_an_evaluation_has_fewer_micro_batches():
    sampler = ValidationSampler(size=SIZE, batch_size=8, microbatches=2)
    found = [batch[0].tolist() for _, batch in BatchFeed(Indices(), sampler, parts=sampler.parts_per_batch)]
    assert found == expected([range(4), range(4, 8), range(8, 12), range(12, 16), range(16, 18)])
