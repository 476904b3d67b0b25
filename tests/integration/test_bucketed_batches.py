"""Loaders whose batches differ in shape, as with length buckets, train and validate as in a plain loop."""

import threading

import pytest
import torch
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, default_collate

import heturun
from pipeline.errors import UserError
from tests.helpers.plugins.scenarios import scenario

LENGTHS = (3, 5, 2)
GENERATOR = torch.Generator().manual_seed(1)
MIXED = [tuple(torch.randn(2, LENGTHS[index % 3], 4, generator=GENERATOR)) for index in range(24)]
SORTED = sorted(MIXED, key=lambda row: len(row[0]))


class Buckets:
    """Yields batches of 4 samples of one length, in another order each time."""

    def __init__(self):
        self.generator = torch.Generator().manual_seed(2)

    def __iter__(self):
        batches = [list(range(first + length, first + 12, 3)) for length in range(3) for first in (0, 12)]
        return iter([batches[number] for number in torch.randperm(6, generator=self.generator)])


class BucketIndices(Buckets):
    def __iter__(self):
        return (index for batch in super().__iter__() for index in batch)

    def __len__(self):
        return 24


class Uncopyable(BucketIndices):
    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()


LOADERS = {
    "uncopyable sampler": lambda: DataLoader(MIXED, 4, sampler=Uncopyable()),
    "sorted": lambda: DataLoader(SORTED, 4),
    "batch sampler": lambda: DataLoader(MIXED, batch_sampler=list(Buckets())),
    "sampler with state": lambda: DataLoader(MIXED, 4, sampler=BucketIndices()),
    "collate": lambda: DataLoader(MIXED, 4, sampler=BucketIndices(), collate_fn=lambda rows: default_collate(rows)),
}


def network():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
    return model, torch.optim.SGD(model.parameters(), 0.1)


def loss(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def plain_loop(loader, *, accumulate=1):
    model, optimizer = network()
    for _ in range(2):
        for number, batch in enumerate(loader, 1):
            (loss(model, batch) / accumulate).backward()
            if number % accumulate == 0:
                optimizer.step()
                optimizer.zero_grad()
    return model


def validation_loss(model):
    return sum(loss(model, batch).item() for batch in DataLoader(SORTED, 8)) / 3


def check_fit(name, *, pipelines=1):
    model, optimizer = network()
    result = heturun.fit(model, LOADERS[name](), val=DataLoader(SORTED, 8), loss=loss, optimizer=optimizer, epochs=2)
    if result.is_main:
        expected = plain_loop(LOADERS[name](), accumulate=pipelines)
        assert_close(dict(result.weights), dict(expected.state_dict()))
        assert result.val_losses[-1] == pytest.approx(validation_loss(expected), rel=1e-5)


@pytest.mark.parametrize("name", LOADERS)
def test_one_stage_equals_a_plain_loop(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    check_fit(name)


@scenario("2x2")
@pytest.mark.parametrize("name", ["sorted", "sampler with state"])
def test_stages_and_replicas_equal_a_plain_loop(name):
    check_fit(name, pipelines=2)


def test_batch_norm_sees_whole_batches(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [(inputs.T, targets.T) for inputs, targets in SORTED]
    model = nn.BatchNorm1d(4)
    heturun.fit(model, DataLoader(rows, 4), loss=loss)
    expected = nn.BatchNorm1d(4)
    for inputs, _ in DataLoader(rows, 4):
        expected(inputs)
    assert_close(model.running_var, expected.running_var)


def test_an_own_loop_equals_a_plain_loop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model, optimizer = network()
    with heturun.Pipeline(model, optimizer, loss=loss) as pipe:
        batches = pipe.batches(LOADERS["sampler with state"]())
        for _ in range(2):
            for batch in batches:
                pipe.step(batch)
        evaluated = pipe.evaluate(DataLoader(MIXED, batch_sampler=[[index, index + 3] for index in (0, 1, 2)]))
    expected = plain_loop(LOADERS["sampler with state"]())
    assert_close(model.state_dict(), expected.state_dict())
    assert evaluated == pytest.approx(sum(loss(expected, row).item() for row in MIXED[:6]) / 6, rel=1e-5)


def test_an_order_that_mixes_shapes_is_refused_with_two_samples_of_one_batch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UserError, match=r"sample 0\[0\] has shape \(3, 4\), but sample 1\[0\] has \(5, 4\)"):
        heturun.fit(network()[0], DataLoader(MIXED, 8), loss=loss)
