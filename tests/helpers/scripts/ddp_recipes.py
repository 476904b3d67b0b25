"""Runs the Python of docs/migration/ddp.md on two ranks, with accumulation and a resume, against one process."""

import re
from itertools import chain
from pathlib import Path

import lightning
import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset
from transformers import get_linear_schedule_with_warmup

from heturun.ddp import ShareSampler

PAGE = Path(__file__).resolve().parents[3] / "docs/migration/ddp.md"
HOOK, LOOP, VALIDATION, ACCELERATE, LIGHTNING = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
SAMPLES = 3 * 64 + 7
EPOCHS = 3
ACCUMULATION = 2
UPDATES = EPOCHS * 4 // ACCUMULATION
WARM_UP = 2
INPUTS = torch.randn(SAMPLES, 6, generator=torch.Generator().manual_seed(1))
DATA = TensorDataset(INPUTS, INPUTS[:, :3].argmax(dim=1))


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.3, momentum=0.5)


def one_process(*, has_schedule=False):
    model = make_model()
    optimizer = sgd(model)
    orders = [torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(epoch)) for epoch in range(EPOCHS)]
    batches = list(chain(*(order.split(64) for order in orders)))
    for update in range(UPDATES):
        if has_schedule:
            optimizer.param_groups[0]["lr"] = 0.3 * min(update / WARM_UP, (UPDATES - update) / (UPDATES - WARM_UP))
        for numbers in batches[update * ACCUMULATION :][:ACCUMULATION]:
            inputs, labels = DATA[numbers]
            (cross_entropy(model(inputs), labels) / ACCUMULATION).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


def run(recipe, **names):
    names = {"dataset": DATA, "criterion": cross_entropy, "DataLoader": DataLoader, "dist": dist, **names}
    names["ShareSampler"] = ShareSampler
    exec(recipe, names)
    return names


def check_plain_loop(*, has_hook):
    saved = None
    for first_epoch, epochs in [(0, 1), (1, EPOCHS)]:
        model = DistributedDataParallel(make_model())
        optimizer = sgd(model)
        if saved:
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
        if has_hook:
            run(HOOK, model=model)
        run(LOOP, model=model, optimizer=optimizer, first_epoch=first_epoch, epochs=epochs, accumulation=ACCUMULATION)
        saved = model.state_dict(), optimizer.state_dict()
    torch.testing.assert_close(model.module.state_dict(), one_process())


@torch.no_grad()
def check_validation():
    inputs, labels = DATA[:65]
    names = run(VALIDATION, model=lambda inputs: inputs[:, :3], validation_set=TensorDataset(inputs, labels))
    assert names["correct"] == 65


def check_accelerate():
    def train(model, **position):
        names = {"accelerator": accelerator, "get_linear_schedule_with_warmup": get_linear_schedule_with_warmup}
        run(ACCELERATE, model=model, optimizer=sgd(model), epochs=EPOCHS, warmup_updates=WARM_UP, **names, **position)

    def save_and_stop(*_):
        if accelerator.step == 7:  # at the third batch of the second epoch
            accelerator.step -= 1
            accelerator.save_state("accelerate")
            accelerator.wait_for_everyone()
            raise InterruptedError

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
    model = make_model()
    model.register_forward_pre_hook(save_and_stop)
    with pytest.raises(InterruptedError):
        train(model, checkpoint=None, first_epoch=0, batches_done=0)
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
    model = make_model()
    train(model, checkpoint="accelerate", first_epoch=1, batches_done=2)
    torch.testing.assert_close(model.state_dict(), one_process(has_schedule=True))


class MyModule(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = make_model()

    def forward(self, inputs):
        return self.model(inputs)

    def configure_optimizers(self):
        return sgd(self)


def check_lightning():
    options = {"accelerator": "cpu", "devices": 1, "num_nodes": 2, "accumulate_grad_batches": ACCUMULATION}
    options |= {"strategy": "ddp", "logger": False, "enable_progress_bar": False, "default_root_dir": "lightning"}
    checkpoint = None
    for epochs in (1, EPOCHS):
        module = run(LIGHTNING, MyModule=MyModule)["SharedModule"]()
        trainer = lightning.Trainer(max_epochs=epochs, **options)
        trainer.fit(module, ckpt_path=checkpoint)
        checkpoint = trainer.checkpoint_callback.best_model_path
    torch.testing.assert_close(module.model.state_dict(), one_process())


def check_fabric():
    fabric = lightning.Fabric(accelerator="cpu", devices=1, num_nodes=2, strategy="ddp")
    fabric.launch()
    recipe = LOOP.replace("model(inputs)", "model(fabric.to_device(inputs))")
    recipe = recipe.replace("(loss / accumulation).backward()", "fabric.backward(loss / accumulation)")
    saved = False
    for first_epoch, epochs in [(0, 1), (1, EPOCHS)]:
        inner = make_model()
        model, optimizer = fabric.setup(inner, sgd(inner))
        state = {"model": model, "optimizer": optimizer}
        if saved:
            fabric.load("fabric.ckpt", state)
        run(recipe, fabric=fabric, first_epoch=first_epoch, epochs=epochs, accumulation=ACCUMULATION, **state)
        fabric.save("fabric.ckpt", state)
        saved = True
    torch.testing.assert_close(inner.state_dict(), one_process())


def main():
    check_lightning()  # it makes the process group
    check_accelerate()
    check_plain_loop(has_hook=False)
    check_plain_loop(has_hook=True)
    check_validation()
    check_fabric()
    print("all recipes equal one process")
