"""Programs for torchrun that know nothing of heturun. `main` saves a record of each in PROGRAM-RANK.pt."""

import os
from pathlib import Path

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

BATCH_SIZE = 8
UPDATES = 6
WIDTH = 384
RATE = 0.1
SENT_BYTES = Path("/sys/class/net/e0/statistics/tx_bytes")
LOGS = {"batches": [], "sent_bytes": []}


@torch.compiler.disable
def note(numbers):
    if torch.is_grad_enabled():
        LOGS["batches"].append(numbers.tolist())
        LOGS["sent_bytes"].append(int(SENT_BYTES.read_text()) if SENT_BYTES.exists() else 0)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 3))

    def forward(self, numbers, inputs, labels):
        note(numbers)
        return {"loss": nn.functional.cross_entropy(self.layers(inputs), labels)}


def make_data():
    inputs = torch.randn(2 * BATCH_SIZE * UPDATES, WIDTH, generator=torch.Generator().manual_seed(1))
    return [{"numbers": number, "inputs": row, "labels": row[:3].argmax()} for number, row in enumerate(inputs)]


def sgd(model):
    return torch.optim.SGD(model.parameters(), RATE)


def train(model, optimizer, batches, backward=torch.Tensor.backward):
    for batch in batches:
        optimizer.zero_grad()
        backward(model(**batch)["loss"])
        optimizer.step()


def with_ddp(model, data, wrap=DistributedDataParallel):
    train(wrap(model), sgd(model), DataLoader(data, BATCH_SIZE, sampler=DistributedSampler(data)))


def compiled_outside(model, data):
    with_ddp(model, data, lambda model: torch.compile(DistributedDataParallel(model), backend="aot_eager"))


def compiled_inside(model, data):
    with_ddp(model, data, lambda model: DistributedDataParallel(torch.compile(model, backend="aot_eager")))


def with_accelerate(model, data):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    train(*accelerator.prepare(model, sgd(model), DataLoader(data, BATCH_SIZE)), accelerator.backward)


def with_fabric(model, data):
    from lightning import Fabric

    fabric = Fabric(accelerator="cpu", devices=1, num_nodes=2, strategy="ddp")
    fabric.launch()
    train(*fabric.setup(model, sgd(model)), fabric.setup_dataloaders(DataLoader(data, BATCH_SIZE)), fabric.backward)


def with_lightning(model, data):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        validation_step = training_step

        def configure_optimizers(self):
            return sgd(self)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", max_epochs=1, **quiet)
    trainer.fit(Module(), DataLoader(data, BATCH_SIZE), DataLoader(data, BATCH_SIZE))


def with_trainer(model, data):
    from transformers import Trainer, TrainingArguments

    plain_sgd = {"optim": "sgd", "learning_rate": RATE, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    length = {"per_device_train_batch_size": BATCH_SIZE, "num_train_epochs": 1}
    arguments = TrainingArguments("out", use_cpu=True, save_strategy="no", disable_tqdm=True, **plain_sgd, **length)
    Trainer(model, arguments, train_dataset=data).train()


# The first makes the process group.
PROGRAMS = (with_lightning, with_fabric, with_accelerate, with_trainer, with_ddp, compiled_outside, compiled_inside)


def main():
    for program in PROGRAMS:
        LOGS.update(batches=[], sent_bytes=[])
        model = Model()
        program(model, make_data())
        torch.save({"weights": model.state_dict(), **LOGS}, f"{program.__name__}-{os.environ['RANK']}.pt")
