"""A Lightning module, an Accelerate loop and a plain DDP loop with heturun's hook and sampler, and one process's loop.

As a script under torchrun, it runs each with and without int8, and saves a record in PROGRAM-COMPRESSOR-RANK.pt.
"""

import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from heturun.ddp import HookState, ShareSampler, comm_hook

SHARES = [48, 16]
SAMPLES = 5 * 64 + 7  # the last batch cannot be divided as the others are
EPOCHS = 2
WIDTH = 384
SENT_BYTES = Path("/sys/class/net/e0/statistics/tx_bytes")


class Model(nn.Module):
    """Notes the samples of each batch, and the bytes that the host has sent before it."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        hidden = [nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh()]
        self.layers = nn.Sequential(*hidden, nn.Linear(WIDTH, 3))
        self.batches = []
        self.sent_bytes = []

    def forward(self, numbers, inputs, labels):
        self.batches.append(numbers.tolist())
        if SENT_BYTES.exists():
            self.sent_bytes.append(int(SENT_BYTES.read_text()))
        return nn.functional.cross_entropy(self.layers(inputs), labels)


def make_data():
    inputs = torch.randn(SAMPLES, WIDTH, generator=torch.Generator().manual_seed(1))
    return TensorDataset(torch.arange(SAMPLES), inputs, inputs[:, :3].argmax(dim=1))


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def one_process(batches):
    """Return the weights after these batches of sample numbers."""
    model = Model()
    data = make_data()
    optimizer = sgd(model)
    for numbers in batches:
        optimizer.zero_grad()
        model(*data[numbers]).backward()
        optimizer.step()
    return model.state_dict()


def relative_error(weights, expected):
    """Return the largest error of a parameter, as a share of how far it has moved."""
    initial = Model().state_dict()
    return max((weights[name] - value).norm() / (value - initial[name]).norm() for name, value in expected.items())


def with_ddp(model, data, compressor):
    model = nn.parallel.DistributedDataParallel(model)
    sampler = ShareSampler(data, SHARES)
    model.register_comm_hook(HookState(model, compressor=compressor, sampler=sampler), comm_hook)
    loader = DataLoader(data, sampler.batch_size, sampler=sampler, num_workers=1)
    optimizer = sgd(model)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for batch in loader:
            optimizer.zero_grad()
            model(*batch).backward()
            optimizer.step()


def with_accelerate(model, data, compressor):
    import pytest
    from accelerate import Accelerator, skip_first_batches

    accelerator = Accelerator(cpu=True)
    sampler = ShareSampler(data, SHARES)
    loader = DataLoader(data, sampler.batch_size, sampler=sampler)
    model, optimizer = accelerator.prepare(model, sgd(model))
    model.register_comm_hook(HookState(model, compressor=compressor, sampler=sampler), comm_hook)
    for _ in range(EPOCHS):
        for batch in loader:
            optimizer.zero_grad()
            accelerator.backward(model(*batch))
            optimizer.step()

    assert len(list(skip_first_batches(loader, 1))) == len(loader) - 1
    with pytest.raises(ValueError, match="would shard it again; do not pass that loader to prepare"):
        next(iter(accelerator.prepare(loader)))


def with_lightning(model, data, compressor):
    import lightning
    from lightning.pytorch.strategies import DDPStrategy

    sampler = ShareSampler(data, SHARES)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def train_dataloader(self):
            return DataLoader(data, sampler.batch_size, sampler=sampler)

        def on_train_start(self):
            if self.device.type != "cuda":
                self.trainer.strategy.model.register_comm_hook(state, comm_hook)

        def training_step(self, batch):
            return self.model(*batch)

        def configure_optimizers(self):
            return sgd(self)

    module = Module()
    state = HookState(module, compressor=compressor, sampler=sampler)
    strategy = DDPStrategy(ddp_comm_state=state, ddp_comm_hook=comm_hook)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    options = {"accelerator": "cpu", "devices": 1, "num_nodes": len(SHARES), "max_epochs": EPOCHS}
    lightning.Trainer(strategy=strategy, **options, **quiet).fit(module)


PROGRAMS = {"lightning": with_lightning, "accelerate": with_accelerate, "ddp": with_ddp}  # the first makes the group

if __name__ == "__main__":
    for name, program in PROGRAMS.items():
        for compressor in ("int8", "none"):
            model = Model()
            program(model, make_data(), compressor)
            record = {"weights": model.state_dict(), "batches": model.batches, "sent_bytes": model.sent_bytes}
            torch.save(record, f"{name}-{compressor}-{os.environ['RANK']}.pt")
    dist.barrier()
    dist.destroy_process_group()
