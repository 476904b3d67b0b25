"""A loop's own loader that divides the data among a pipeline's stages is refused or warned of; a healthy one is not."""

import contextlib
import io
import os
from itertools import islice

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, TensorDataset

import heturun
from pipeline.core import rank_reads
from pipeline.errors import UserError
from tests.conftest import thorough
from tests.helpers.plugins.scenarios import scenario

X = torch.randn(256, 4, generator=torch.Generator().manual_seed(0))
Y = torch.randint(2, (256,), generator=torch.Generator().manual_seed(0))
PERIODIC = torch.arange(256) % 2


def of_variables():
    return int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def noise():
    return torch.rand(4, generator=torch.Generator().manual_seed(int.from_bytes(os.urandom(4), "little")))


class ByRank(IterableDataset):
    def __iter__(self):
        rank, size = of_variables()
        return zip(X[rank::size], Y[rank::size], strict=True)


class InBlocks(IterableDataset):
    """All shares have the same labels."""

    def __iter__(self):
        rank, size = of_variables()
        return zip(X.chunk(size)[rank], PERIODIC.chunk(size)[rank], strict=True)


class Augmented(IterableDataset):
    """Is divided by pipeline. It reads the variables for another purpose, as WebDataset does."""

    def __init__(self, pipe):
        self.rows = range(pipe.pipeline, len(X), pipe.num_pipelines)

    def __iter__(self):
        of_variables()
        return ((X[row] + noise(), Y[row]) for row in self.rows)


def sampled_by_rank(pipe):
    rank, size = of_variables()
    return DataLoader(TensorDataset(X, Y), 8, sampler=DistributedSampler(X, size, rank))


def shuffled_without_a_seed(pipe):
    generator = torch.Generator()
    generator.seed()
    return DataLoader(TensorDataset(X, Y), 8, shuffle=True, generator=generator)


def augmented_by_a_script_that_reads_the_size(pipe):
    of_variables()
    return ((inputs + noise(), labels) for inputs, labels in DataLoader(TensorDataset(X, PERIODIC), 8))


def by_the_group_in_the_second_epoch(pipe):
    yield from islice(DataLoader(TensorDataset(X + pipe.pipeline, Y), 8), 3)
    yield from DataLoader(TensorDataset(X, Y), 8, sampler=DistributedSampler(X))


class ByTheGroup(IterableDataset):
    def __iter__(self):
        rank, size = dist.get_rank(), dist.get_world_size()
        return zip(X[rank::size], Y[rank::size], strict=True)


def streamed_by_the_group_in_the_second_epoch(pipe):
    yield from islice(DataLoader(TensorDataset(X + pipe.pipeline, Y), 8), 3)
    yield from DataLoader(ByTheGroup(), 8)


def sampled_by_pipeline(pipe):
    return DataLoader(TensorDataset(X, Y), 8, sampler=DistributedSampler(X, pipe.num_pipelines, pipe.pipeline))


def after_a_validation_by_rank(pipe):
    validation = iter(DataLoader(TensorDataset(X, Y), 8, sampler=DistributedSampler(X, 4, pipe.rank)))
    next(validation)
    yield from islice(sampled_by_pipeline(pipe), 2)
    batches = list(sampled_by_pipeline(pipe))
    list(validation)
    yield from batches


DIVIDED = {
    "stream": lambda pipe: DataLoader(ByRank(), 8),
    "blocks": lambda pipe: DataLoader(InBlocks(), 8),
    "forked": lambda pipe: DataLoader(ByRank(), 8, num_workers=1, multiprocessing_context="fork"),
    "spawned": lambda pipe: DataLoader(ByRank(), 8, num_workers=1, multiprocessing_context="spawn"),
    "listed": lambda pipe: list(sampled_by_rank(pipe)),
    "group": streamed_by_the_group_in_the_second_epoch,
}
HEALTHY = {
    "augmented": lambda pipe: DataLoader(Augmented(pipe), 8),
    "pipeline": sampled_by_pipeline,
    "validation": after_a_validation_by_rank,
    "shuffled": shuffled_without_a_seed,
    "script": augmented_by_a_script_that_reads_the_size,
}


def count_warnings(make_loader):
    """Train for five steps, and return how often all ranks together have warned of a division by rank."""
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    printed = io.StringIO()
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1)) as pipe:
        rank_reads._reads.clear()  # the scenarios share their processes
        os.ftruncate(*rank_reads._shared_files, 0)
        with contextlib.redirect_stderr(printed):
            for batch in islice(make_loader(pipe), 5):
                pipe.step(batch)
        count = torch.tensor(printed.getvalue().count("only the first stage's shard is trained on"))
        dist.all_reduce(count)
    return int(count)


@scenario("2x2")
@thorough(except_cases=["forked"])
@pytest.mark.parametrize("name", DIVIDED)
def test_a_loader_that_divides_by_rank_gets_one_warning(name):
    assert count_warnings(DIVIDED[name]) == 1


@scenario("2x2")
@thorough(except_cases=["sampled_by_rank"])
@pytest.mark.parametrize("make_loader", [sampled_by_rank, by_the_group_in_the_second_epoch])
def test_a_sampler_with_more_replicas_than_pipelines_is_refused(make_loader):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    with (
        heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.1)) as pipe,
        pytest.raises(UserError, match="DistributedSampler has num_replicas=4, but the job has 2 pipelines"),
    ):
        for batch in make_loader(pipe):
            pipe.step(batch)


@scenario("2x2")
@thorough(except_cases=["augmented"])
@pytest.mark.parametrize("name", HEALTHY)
def test_unseeded_augmentation_and_shuffling_get_none(name):
    assert count_warnings(HEALTHY[name]) == 0
