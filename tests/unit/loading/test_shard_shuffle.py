"""The order that shuffles shards, and then the rows within a few of them."""

import pickle

import numpy as np
import pytest

from pipeline.loading.sampler import TrainSampler, interleaved_sampler
from pipeline.loading.shard_shuffle import ShardCache, ShardShuffle

SIZES = [30, 0, 41, 25, 50, 33, 1, 40, 20]
SIZE = sum(SIZES)


def order(*, epoch=0, seed=0):
    return ShardShuffle(SIZES, window=3).indices(0, SIZE, epoch=epoch, seed=seed)


def test_an_epoch_has_every_sample_once_in_an_order_of_its_seed_and_number():
    orders = [order(), order(epoch=1), order(seed=1)]
    assert all(sorted(samples) == list(range(SIZE)) for samples in orders)
    assert len(set(map(tuple, orders))) == 3
    assert order() == orders[0]


def test_any_part_of_the_order_can_be_asked_for_alone():
    shuffle = ShardShuffle(SIZES, window=3)
    whole = order(epoch=2)
    for start in reversed(range(0, SIZE - 100, 7)):
        assert shuffle.indices(start, 100, epoch=2, seed=0) == whole[start : start + 100]


def test_samples_are_located_past_empty_shards():
    shards, rows = ShardShuffle(SIZES, window=3).locate([0, 29, 30, SIZE - 1])
    assert shards.tolist() == [0, 0, 2, 8]
    assert rows.tolist() == [0, 29, 0, 19]


def test_batches_mix_shards_and_a_cache_of_one_window_reads_each_shard_once():
    shuffle = ShardShuffle([100] * 9, window=4)
    shards, _ = shuffle.locate(shuffle.indices(0, 900, epoch=0, seed=0))
    assert all(len(set(batch)) == 3 for batch in shards.reshape(-1, 50).tolist())
    cache = ShardCache(4)
    reads = []
    for shard in shards.tolist():
        cache.get(shard, reads.append)
    assert sorted(reads) == list(range(9))


def test_a_cache_forgets_the_least_recently_used_shard_and_is_pickled_empty():
    cache = ShardCache(2)
    reads = []
    for shard in (0, 1, 0, 2, 0, 1):
        cache.get(shard, reads.append)
    pickle.loads(pickle.dumps(cache)).get(1, reads.append)
    assert reads == [0, 1, 2, 1, 1]


def test_a_trillion_rows_need_no_permutation_of_all():
    shuffle = ShardShuffle(np.full(10**6, 10**6), window=1)
    assert len(set(shuffle.indices(10**11, 64, epoch=0, seed=0))) == 64


@pytest.mark.parametrize("pipelines", [1, 3])
def test_static_and_dispatched_pipelines_together_read_the_order(pipelines):
    shuffle = ShardShuffle(SIZES, window=3)
    samplers = [
        TrainSampler(size=SIZE, batch_size=7, pipelines=pipelines, pipeline=pipeline, order=shuffle, seed=5)
        for pipeline in range(pipelines)
    ]
    batches = samplers[0].batches_per_epoch
    static = [
        index for batch in range(batches, 2 * batches) for sampler in samplers for index in sampler.indices(batch)
    ]
    assert static == order(epoch=1, seed=5)
    dispatched = interleaved_sampler(samplers[0])
    assert [index for batch in range(batches * pipelines) for index in dispatched.indices(batch)] == order(seed=5)
