"""How a run reads a script's own split, with and without loader processes."""

import pickle
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import TensorDataset, get_worker_info

from pipeline.datasets.base import TensorInputs
from pipeline.datasets.images import Images
from pipeline.loading.loader import MicrobatchFeed, is_device_normalisable, read_batch
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.own_split import read_by_loaders, seeded_if_random
from pipeline.loading.pairs import open_pairs
from pipeline.loading.shard_shuffle import ShardShuffle
from pipeline.loading.split import Split
from pipeline.loading.startup_process import end_startup_processes
from pipeline.replan.whole_data import whole_fingerprint, whole_fingerprints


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


class HalvedRows(TensorInputs):
    def __getitem__(self, key):
        return (super().__getitem__(key)[0] / 2,)


class Halved:
    def __init__(self, samples):
        self.samples = samples

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, key):
        return (self.samples[key][0] / 2,)

    def __getattr__(self, name):
        return getattr(self.samples, name)


@pytest.mark.integration
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("inputs", [HalvedRows(torch.ones(4)), Halved(TensorInputs(torch.ones(4)))])
def test_a_batch_never_skips_the_getitem_of_a_subclass_or_a_wrapper(inputs, workers):
    sampler = SimpleNamespace(count=1, keys=lambda number: [(0, 1), (0, 2)])
    ((_, (batch,)),) = MicrobatchFeed(as_trained(inputs, workers=workers).inputs, sampler, workers=workers)
    assert batch.tolist() == [0.5, 0.5]


def test_nor_does_the_normalisation_on_a_gpu():
    images = Images(lambda index: torch.ones(3, 2, 2), 4, lambda image, generator: image, 0)
    assert is_device_normalisable(images)
    assert not is_device_normalisable(Halved(images))


@pytest.mark.integration
def test_the_data_set_behind_heturuns_own_targets_need_not_be_picklable():
    pairs = TensorDataset(torch.ones(4, 2), torch.arange(4))
    pairs.transform = lambda sample: sample
    given = open_pairs(pairs, seed=0, split=0, options=LoaderOptions(workers=1))
    data = read_by_loaders(
        replace(given, inputs=Plain()), LoaderOptions(workers=1), seed=0, split=0, hosts_may_differ=False
    )
    with whole_fingerprints({"": (data.inputs, data.targets)}, {"": data.startup}) as fingerprints:
        assert fingerprints[""] == whole_fingerprint(Plain(), pairs)
