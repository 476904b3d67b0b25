"""Under every synchroniser, the batches of an epoch are the shards' order, with each sample once."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from pipeline.cli import parse_resnet
from pipeline.loading.shard_shuffle import ShardShuffle
from pipeline.replicas.collectives import StaticCollectives
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.sync.registry import SYNCHRONISERS
from pipeline.train.loop.build_replicas import plan_segments
from pipeline.train.plan import plan_run
from tests.helpers.scripts.tiny_task import BLOCKS, tiny_task

PIPELINES = 4
SIZE = 100  # the last batch of an epoch is short
SHUFFLE = ShardShuffle([30, 5, 21, 0, 24, 20], window=2)


@pytest.fixture(scope="module")
def task():
    plain = tiny_task(train_size=SIZE)
    return replace(plain, train=SimpleNamespace(**vars(plain.train), shard_shuffle=SHUFFLE))


@pytest.mark.parametrize("sync", SYNCHRONISERS)
def test_every_sample_is_trained_once_an_epoch(task, sync):
    settings = parse_resnet(f"--sync {sync} --batch-size 7 --microbatches 1 --epochs 2 --seed 3".split())
    is_elastic = settings.is_elastic_on(PIPELINES)
    plan = plan_run(settings, task, (BLOCKS,), pipelines=PIPELINES, elastic=is_elastic)
    kind = ElasticCollectives if is_elastic else StaticCollectives
    ranks = [Mock(kind, world=SimpleNamespace(pipeline=pipeline)) for pipeline in range(PIPELINES)]
    segments, samplers = zip(*(plan_segments(plan, task, rank) for rank in ranks), strict=True)

    trained = {0: [], 1: []}
    for segment in range(len(segments[0].sync_points)):
        for batch in range(*segments[0].batch_indices(segment)):
            # The coordinator gives each index to any one pipeline; in a static job all read their share of it.
            readers = [samplers[batch % 3]] if is_elastic else samplers
            for sampler in readers:
                trained[sampler.epoch(batch)] += sampler.indices(batch)
    for epoch, samples in trained.items():
        assert samples == SHUFFLE.indices(0, SIZE, epoch=epoch, seed=3)
        assert sorted(samples) == list(range(SIZE))
