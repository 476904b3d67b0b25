"""A DDP script whose step has become heturun's, and which keeps its process group, wrapper and sampler. Two ranks."""

import copy
import gc
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from accelerate import Accelerator
from torch import nn
from torch.distributed import destroy_process_group
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils.data import DataLoader, DistributedSampler, SequentialSampler, TensorDataset

import heturun
from pipeline.errors import UserError

GENERATOR = torch.Generator().manual_seed(0)
DATA = TensorDataset(torch.randn(16, 4, generator=GENERATOR), torch.arange(16) % 3)


def wrapped_model():
    """Return an unseeded model under DDP, its optimiser, and its weights after a plain epoch on batches of 8."""
    model = DistributedDataParallel(nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3)))
    plain = copy.deepcopy(model.module)
    optimizer = torch.optim.SGD(plain.parameters(), 0.5)
    for inputs, labels in DataLoader(DATA, batch_size=8):
        optimizer.zero_grad()
        F.cross_entropy(plain(inputs), labels).backward()
        optimizer.step()
    return model, torch.optim.SGD(model.parameters(), 0.5), plain.state_dict()


def assert_group_works():
    ranks = torch.tensor(dist.get_rank() + 1)
    dist.all_reduce(ranks)
    assert ranks == 3


def train_with_fit():
    model, optimizer, expected = wrapped_model()
    collectives = dist.group.WORLD._get_sequence_number_for_group()
    heturun.fit(model, DATA, optimizer=optimizer, sampler=SequentialSampler(DATA), batch_size=4, epochs=1)
    assert dist.group.WORLD._get_sequence_number_for_group() == collectives, "the script's group may lack Gloo"
    assert_close(model.module.state_dict(), expected)
    assert_group_works()


def train_in_a_loop():
    model, optimizer, expected = wrapped_model()
    pipe = heturun.Pipeline(model, optimizer, batch_size=4)
    for batch in DataLoader(DATA, batch_size=4, sampler=DistributedSampler(DATA, shuffle=False)):
        assert_group_works()
        pipe.step(batch)
    assert_close(model.module.state_dict(), expected)
    with torch.no_grad():
        assert_close(model(DATA.tensors[0]), model.module(DATA.tensors[0]))
    return pipe


def refuse_two_stages():
    model, optimizer, _ = wrapped_model()
    with pytest.raises(UserError, match=r"2 stages, so .* data would be lost; use --placement 1x2"):
        heturun.Pipeline(model, optimizer, placement="2x1")
    with pytest.raises(UserError, match="data would be lost"):
        heturun.fit(model.module, DATA, placement="2x1")


def train_on_gathered_outputs():
    """Every forward of this loss, also a trial, is a collective on the script's group."""

    def loss(model, batch):
        inputs, labels = batch
        outputs = model(inputs)
        gathered = [torch.empty_like(outputs) for _ in range(dist.get_world_size())]
        dist.all_gather(gathered, outputs.detach())
        return F.cross_entropy(outputs, labels)

    model, optimizer, expected = wrapped_model()
    with heturun.Pipeline(model, optimizer, loss=loss) as pipe:
        for batch in DataLoader(DATA, batch_size=4, sampler=DistributedSampler(DATA, shuffle=False)):
            pipe.step(batch)
    assert_close(model.module.state_dict(), expected)


def train_on_a_prepared_loader():
    """The ranks draw one order only as long as Accelerate has its group."""
    torch.seed()
    accelerator = Accelerator(cpu=True)
    loader = accelerator.prepare(DataLoader(DATA, batch_size=4, shuffle=True))
    model = nn.Linear(4, 3)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    with pytest.raises(UserError, match="data would be lost"):
        heturun.Pipeline(model, optimizer, placement="2x1")
    trained = []
    with heturun.Pipeline(model, optimizer) as pipe:
        for batch in loader:
            pipe.step(batch)
            trained += accelerator.gather(batch[0][:, 0]).tolist()
    assert sorted(trained) == sorted(DATA.tensors[0][:, 0].tolist())


def prepared_loader():
    return Accelerator(cpu=True).prepare(DataLoader(DATA, batch_size=4))


def refuse_a_loader_that_outlives_its_accelerator():
    loader = prepared_loader()
    gc.collect()
    model = nn.Linear(4, 3)
    assert len(loader) == 2
    with pytest.raises(UserError, match="data would be lost"):
        heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.5), placement="2x1")


if __name__ == "__main__":
    dist.init_process_group("gloo")
    refuse_two_stages()
    train_with_fit()
    train_on_gathered_outputs()
    pipe = train_in_a_loop()
    if dist.get_rank() == 0:
        pipe.export("loop.safetensors")  # the other rank takes part when it closes the job
    dist.destroy_process_group()

    dist.init_process_group("gloo", init_method=Path("store").absolute().as_uri(), rank=pipe.rank, world_size=2)
    refuse_a_loader_that_outlives_its_accelerator()
    train_on_a_prepared_loader()
    train_in_a_loop()
    destroy_process_group()  # this name does not close the job first
