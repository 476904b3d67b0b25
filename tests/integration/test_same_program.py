"""All stages run the same program: they draw the same NumPy numbers, and the loss's state is refused or carried."""

import json
import os
import random
from pathlib import Path
from random import uniform
from unittest import mock

import numpy as np
import pytest
import torch
import torch.nn.functional as F
import transformers
from safetensors.torch import load_file
from torch import nn
from torch.testing import assert_close

import heturun
from pipeline.checkpointing import dcp
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import is_first_rank, scenario
from tests.helpers.refusals import refused

X = torch.randn(8, 6, generator=torch.Generator().manual_seed(1))
Y = X[:, :3].argmax(1)
BATCH = {"x": X, "labels": Y}
ROWS = [{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)]
STEPS = 4


class Drawing(nn.Linear):
    """Draws from both generators, without using the numbers."""

    def forward(self, x):
        np.random.rand(3)
        random.random()
        return super().forward(x).tanh()


class Net(nn.Module):
    def __init__(self, layer=nn.Linear):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(layer(6, 6) for _ in range(3))
        self.head = nn.Linear(6, 3)

    def forward(self, x, labels=None, between=lambda: 1.0):
        x = self.layers[0](x)
        factor = between()
        for layer in self.layers[1:]:
            x = layer(x * factor)
        return self.head(x) * factor


def plain_loop(loss, steps=STEPS, layer=nn.Linear):
    model = Net(layer)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    for _ in range(steps):
        optimizer.zero_grad()
        loss(model, BATCH).backward()
        optimizer.step()
    return dict(model.state_dict())


def train(front_end, loss, *, steps=STEPS, layout="2x1", layer=nn.Linear, resumes=False):
    """Train on whole batches until this step; return the weights on the first rank."""
    model = Net(layer)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    rows = ROWS * int(layout[-1])
    partition = "--partition 2,2" if layout[0] == "2" else ""
    with mock.patch.dict(os.environ, HETURUN_ARGS=f"--placement {layout} --microbatches 1 {partition}"):
        if front_end == "fit":
            options = {"batch_size": 8, "sampler": range(len(rows)), "epochs": steps, "no_plots": True}
            options |= {"checkpoint": "saved", "resume": True} if resumes else {}
            return heturun.fit(model, rows, loss=loss, optimizer=optimizer, **options).weights
        if front_end == "Pipeline":
            with heturun.Pipeline(model, optimizer, loss=loss, example=BATCH, batch_size=8) as pipe:
                if resumes and Path("saved").exists():
                    pipe.load("saved")
                while pipe.steps < steps:
                    pipe.step(BATCH)
                pipe.save("saved")
                pipe.export("weights.safetensors")
            return load_file("weights.safetensors") if is_first_rank() else None

        class Own(heturun.Trainer):
            def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
                return loss(model, inputs)

        values = {"lr_scheduler_type": "constant", "max_grad_norm": 0, "per_device_train_batch_size": 8}
        values |= {"max_steps": steps, "save_steps": 2, "use_cpu": True, "disable_tqdm": True}
        values |= {"train_sampling_strategy": "sequential", "save_strategy": "steps" if resumes else "no"}
        arguments = transformers.TrainingArguments("saved", **values)
        trainer = Own(model, arguments, train_dataset=rows, optimizers=(optimizer, None))
        trainer.train(resume_from_checkpoint=resumes and steps > 2)
        trainer.end()
        return model.state_dict()


# --- NumPy and `random`


def mixed(model, batch, weight, between):
    x, labels = batch["x"], batch["labels"]
    output = model(weight * x + (1 - weight) * x.flip(0), between=between)
    return weight * F.cross_entropy(output, labels) + (1 - weight) * F.cross_entropy(output, labels.flip(0))


def note(kind, number):
    with open(f"{kind}-{os.environ['RANK']}", "a") as file:
        print(json.dumps(number), file=file)
    return number


def noted(kind, rank):
    return [json.loads(line) for line in Path(f"{kind}-{rank}").read_text().splitlines()]


def mixup(model, batch):
    weight = note("weights", np.random.beta(1, 1))
    return mixed(model, batch, weight, lambda: note("factors", random.uniform(0.5, 1.5) + np.random.rand()))


@scenario("2x1")
@pytest.mark.parametrize("front_end", ["fit", "Pipeline", "Trainer"])
def test_stages_draw_the_same_numbers_before_and_between_layers_that_draw(front_end):
    np.random.seed(int(os.environ["RANK"]))
    random.seed(os.environ["RANK"])
    weights = train(front_end, mixup, layer=Drawing)
    if is_first_rank():
        draws = list(zip(noted("weights", 0)[-STEPS:], noted("factors", 0)[-STEPS:], strict=True))
        assert len(set(draws)) == STEPS

        def replayed(model, batch):
            weight, factor = draws.pop(0)
            return mixed(model, batch, weight, lambda: factor)

        assert_close(dict(weights), plain_loop(replayed, layer=Drawing))


@scenario("2x1")
def test_stages_draw_the_same_numbers_from_unseeded_generators_of_the_program():
    generators = np.random.default_rng(), np.random.RandomState(), random.Random()

    def loss(model, batch):
        weight = note("weights", sum(generator.uniform(0, 0.3) for generator in generators))
        return mixed(model, batch, weight, lambda: 1.0)

    weights = train("fit", loss)
    if is_first_rank():
        draws = noted("weights", 0)[-STEPS:]
        assert_close(dict(weights), plain_loop(lambda model, batch: mixed(model, batch, draws.pop(0), lambda: 1.0)))


@scenario("2x1")
def test_stages_draw_the_same_numbers_in_a_trainers_method_that_begins_to_draw_late():
    class Late(heturun.Trainer):
        def weight(self):
            return note("weights", uniform(0, 1)) if self.state.global_step >= 2 else 1.0

        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            return mixed(model, inputs, self.weight(), lambda: 1.0)

    values = {"per_device_train_batch_size": 8, "max_steps": STEPS, "save_strategy": "no", "use_cpu": True}
    with mock.patch.dict(os.environ, HETURUN_ARGS="--placement 2x1 --microbatches 1"):
        trainer = Late(Net(), transformers.TrainingArguments("out", disable_tqdm=True, **values), train_dataset=ROWS)
        trainer.add_callback(SeedingByRank())
        trainer.train()
        trainer.end()
    if is_first_rank():
        assert noted("weights", 0)[-2:] == noted("weights", 1)[-2:] and len(set(noted("weights", 0)[-2:])) == 2


class SeedingByRank(transformers.TrainerCallback):
    def on_step_end(self, *_, **__):
        random.seed(os.environ["RANK"])


@scenario("2x2")
def test_pipelines_draw_differently_also_in_evaluation_and_the_programs_generators_stay():
    model = Net(Drawing)
    with heturun.Pipeline(model, torch.optim.SGD(model.parameters(), 0.5), loss=mixup, microbatches=1) as pipe:
        pipe.step(BATCH)
        states = random.getstate(), np.random.get_state()[1].tolist(), np.random.get_state()[2]
        pipe.step(BATCH)
        assert states == (random.getstate(), np.random.get_state()[1].tolist(), np.random.get_state()[2])
        pipe.evaluate(ROWS)
    if is_first_rank():
        last_draws = [noted("weights", rank)[-2:] for rank in range(4)]
        assert last_draws[0] == last_draws[1] and last_draws[2] == last_draws[3]
        assert set(last_draws[0]).isdisjoint(last_draws[2])


# --- state


class Curriculum:
    """Scales the inputs from some step on; `late` says whether it counts after the model's call."""

    def __init__(self, *, late, start=1000):
        self.late = late
        self.start = start
        self.step = 0

    def __call__(self, model, batch):
        scale = 2.0 if self.step >= self.start else 1.0
        self.step += not self.late
        loss = F.cross_entropy(model(batch["x"] * scale), batch["labels"])
        self.step += self.late
        return loss


@scenario("2x1")
@pytest.mark.parametrize("front_end", ["fit", "Trainer"])
def test_state_that_only_a_later_stage_writes_is_refused_with_its_name(front_end):
    with refused(r"depends on loss\.step, which an earlier stage reads .* before the loss calls the model"):
        train(front_end, Curriculum(late=True))


class Distillation(nn.Module):
    """Keeps a count before the model, and after it a centre, a queue and a log; its teacher is frozen."""

    def __init__(self):
        super().__init__()
        self.teacher = Net().requires_grad_(False)
        self.register_buffer("centre", torch.zeros(3))
        self.inputs = torch.zeros(6)
        self.queue = None
        self.step = 0
        self.log = []

    def forward(self, model, batch):
        self.step += 1
        self.inputs.lerp_(batch["x"].mean(0), 0.5)
        output = model((batch["x"] - self.inputs) * min(1.0, self.step / 4))
        loss = F.mse_loss(output - self.centre, self.teacher(torch.ones(8, 6)) + batch["labels"][:, None])
        if self.queue is not None:
            loss = loss + 0.1 * (output @ self.queue.T).tanh().mean()
        self.centre.lerp_(output.detach().mean(0), 0.5)
        self.queue = output.detach()
        self.log.append(loss.item())
        return loss


@scenario("2x1")
@thorough(except_cases=["2x1-fit"])
@pytest.mark.parametrize("front_end", ["fit", "Pipeline", "Trainer"])
@pytest.mark.parametrize("layout", ["2x1", "1x2"])
def test_a_resumed_run_continues_the_state_of_its_loss(layout, front_end):
    train(front_end, Distillation(), steps=2, layout=layout, resumes=True)
    weights = train(front_end, Distillation(), layout=layout, resumes=True)
    if is_first_rank():
        assert_close(dict(weights), plain_loop(Distillation()))
    if is_first_rank() and front_end == "fit":
        stored = " ".join(name for name in dcp.read_shapes(dcp.latest("saved")) if name.startswith("loss."))
        assert "centre" in stored and "teacher" not in stored and "log" not in stored


@scenario("2x1")
@thorough
def test_a_checkpoint_without_the_state_of_the_loss_resumes_with_one_line():
    train("fit", lambda model, batch: F.cross_entropy(model(batch["x"]), batch["labels"]), steps=2, resumes=True)
    with logged_lines() as lines:
        train("fit", Curriculum(late=False), resumes=True)
    if not is_first_rank():
        assert sum("reinitialised: the values that the loss keeps" in line for line in lines) == 1
