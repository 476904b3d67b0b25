"""A data set's `__getitems__` is used, and seeds are left out, only where the samples stay the same."""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from pipeline.loading.batch_source import BatchSource
from pipeline.loading.collate import Collator
from pipeline.loading.loader import MicrobatchFeed
from pipeline.loading.pairs import open_pairs
from pipeline.loading.sampler import ValidationSampler
from pipeline.loading.seeding import TRAIN, seeded_for_sample
from pipeline.loading.user_data import is_only_stored
from tests.conftest import thorough

KEYS = [(2, index) for index in (41, 3, 17, 42)]


class Table:
    def __init__(self):
        self.calls = []

    def __len__(self):
        return 64

    def row(self, index):
        return torch.tensor([float(index)]), index % 3

    def __getitem__(self, index):
        self.calls.append(index)
        return self.row(index)

    def __getitems__(self, indices):
        self.calls.append(indices)
        return [self.row(index) for index in indices]


class RarelyRandom(Table):
    """Only samples that the first comparison does not see draw."""

    def __init__(self, draw):
        super().__init__()
        self.draw = draw

    def row(self, index):
        return torch.tensor([float(self.draw()) if index % 4 else 0.0]), 0


class Centred(Table):
    def __getitems__(self, indices):
        return [(torch.tensor([index - np.mean(indices)]).float(), index % 3) for index in indices]


class Collated(Table):
    def __getitems__(self, indices):
        return torch.tensor(indices).float(), torch.tensor(indices) % 3


class Relabelled(Table):
    def __getitem__(self, index):
        return self.row(index)[0], 9 if index == 17 else index % 3


class Failing(Table):
    def __getitems__(self, indices):
        raise NotImplementedError


def batch_of(data):
    return BatchSource(data, Collator(None), seed=5).batch(KEYS)


@pytest.mark.parametrize("wrap", [lambda table: table, lambda table: Subset(table, range(64))])
def test_a_microbatch_is_one_call_of_getitems(wrap):
    table = Table()
    source = BatchSource(wrap(table), Collator(None))
    source.batch(KEYS)
    table.calls.clear()
    assert source.batch(KEYS)[0].flatten().tolist() == [41, 3, 17, 42]
    assert table.calls == [[41, 3, 17, 42]]


def test_pairs_for_blocks_are_one_call_of_getitems_for_inputs_and_labels():
    table = Table()
    split = open_pairs(table, seed=0, split=TRAIN)
    feed = iter(MicrobatchFeed(split.inputs, ValidationSampler(size=64, batch_size=3), targets=split.targets))
    next(feed)
    table.calls.clear()
    inputs, labels, _ = next(feed)[1]
    assert (inputs.flatten().tolist(), labels.tolist(), table.calls) == ([3, 4, 5], [0, 1, 2], [[3, 4, 5]])


@pytest.mark.parametrize(
    "data",
    [
        *map(RarelyRandom, (random.random, np.random.rand, lambda: torch.rand(()))),
        *(kind() for kind in (Centred, Collated, Relabelled, Failing)),
    ],
    ids=lambda data: type(data).__name__,
)
def test_samples_equal_those_that_are_read_alone_under_their_own_seeds(data):
    expected = []
    for key in KEYS:
        with seeded_for_sample(5, TRAIN, key):
            expected.append(data[key[1]])
    inputs, labels = batch_of(data)
    assert list(zip(inputs.tolist(), labels.tolist(), strict=True)) == [(x.tolist(), y) for x, y in expected]


def test_only_data_without_code_of_the_user_are_read_without_a_seed():
    class Jittered(TensorDataset):
        pass

    plain = TensorDataset(torch.zeros(4))
    assert all(map(is_only_stored, ([1], plain, Subset(plain, [0]), ConcatDataset([plain, [1]]))))
    assert not any(map(is_only_stored, (Jittered(torch.zeros(4)), Subset(Table(), [0]), plain + Table())))


@thorough
def test_a_hugging_face_transform_still_gets_single_samples_and_their_seeds():
    from datasets import Dataset

    rows = Dataset.from_dict({"x": range(64)})
    assert batch_of(rows)["x"].tolist() == [41, 3, 17, 42]
    sizes = rows.with_transform(lambda batch: {"x": [len(batch["x"]) if x == 17 else 0 for x in batch["x"]]})
    assert batch_of(sizes)["x"].tolist() == [0, 0, 1, 0]
    noise = rows.with_transform(lambda batch: {"x": [random.random() for _ in batch["x"]]})
    assert torch.equal(batch_of(noise)["x"], batch_of(noise)["x"])
