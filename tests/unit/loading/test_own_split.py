"""How a run reads a script's own split, with and without loader processes."""

import pickle

import pytest
import torch
from torch.utils.data import get_worker_info

from pipeline.loading.loader import read_batch
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.own_split import read_by_loaders, seeded_if_random
from pipeline.loading.shard_shuffle import ShardShuffle
from pipeline.loading.split import Split
from pipeline.loading.startup_process import end_startup_processes


class Plain:
    def __len__(self):
        return 4

    def __getitem__(self, key):
        return (torch.tensor([key[1], get_worker_info() is not None]),)


class Batched(Plain):
    def together(self, keys):
        return (torch.tensor([[len(keys), get_worker_info() is not None]] * len(keys)),)

    def compared(self, index):
        return self[0, index]


class Augmented(Plain):
    def __getitem__(self, key):
        return (torch.rand(2),)


@pytest.fixture(autouse=True)
def no_process_is_left():
    yield
    end_startup_processes()


def as_trained(inputs, *, workers, **fields):
    given = Split(inputs=inputs, targets=Plain(), size=4, **fields)
    wrapped = read_by_loaders(given, LoaderOptions(workers=workers), seed=0, split=0, hosts_may_differ=False)
    return seeded_if_random(wrapped, seed=0, split=0)


@pytest.mark.integration
def test_a_pickled_copy_draws_the_same_numbers():
    inputs = as_trained(Augmented(), workers=1).inputs
    assert torch.equal(pickle.loads(pickle.dumps(inputs))[1, 2][0], inputs[1, 2][0])


@pytest.mark.integration
def test_other_ways_of_reading_use_the_loader_process_too():
    inputs = as_trained(Batched(), workers=1).inputs
    assert read_batch(inputs, [(0, 1), (0, 2)])[0].tolist() == [[2, True], [2, True]]
    assert inputs.compared(3)[0].tolist() == [3, True]


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.integration
def test_the_order_of_shards_does_not_depend_on_loader_processes(workers):
    shuffle = ShardShuffle([2, 2], window=1)
    assert as_trained(Plain(), workers=workers, shard_shuffle=shuffle).shard_shuffle is shuffle
    assert as_trained(Augmented(), workers=workers, shard_shuffle=shuffle).shard_shuffle is None


class BuiltByItself(Split):
    def __init__(self):
        super().__init__(inputs=Augmented(), targets=Augmented(), size=4)


@pytest.mark.integration
@pytest.mark.parametrize("workers", [0, 1])
def test_inputs_and_targets_of_a_subclass_with_its_own_constructor_draw_alike(workers):
    data = read_by_loaders(BuiltByItself(), LoaderOptions(workers=workers), seed=0, split=0, hosts_may_differ=False)
    data = seeded_if_random(data, seed=0, split=0)
    assert torch.equal(data.inputs[0, 1][0], data.targets[0, 1][0])
