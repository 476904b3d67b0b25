"""A user's optimiser and hooks get what a plain loop gives them, and an optimiser may not talk across stages."""

import os
import sys
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
import transformers
from torch import nn
from torch.testing import assert_close

import heturun
from tests.conftest import thorough
from tests.helpers.plugins.scenarios import is_first_rank, scenario
from tests.helpers.refusals import refused

X = torch.randn(16, 6, generator=torch.Generator().manual_seed(1))
Y = X[:, :3].argmax(1)
STEPS = 4


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(*(nn.Sequential(nn.Linear(6, 6), nn.Tanh()) for _ in range(3)))
        self.head = nn.Linear(6, 6)
        self.head.weight = self.layers[0][0].weight

    def forward(self, x, labels):
        return {"loss": F.cross_entropy(self.head(self.layers(x)), labels)}


class Optimistic(torch.optim.Optimizer):
    """Keeps the last gradient without a copy."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.2})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for weight in (weight for weight in group["params"] if weight.grad is not None):
                weight.sub_(2 * weight.grad - self.state[weight].get("last", weight.grad), alpha=group["lr"])
                self.state[weight]["last"] = weight.grad


def plain_loop(model, optimizer):
    for _ in range(STEPS):
        optimizer.zero_grad()
        model(X, Y)["loss"].backward()
        optimizer.step()
    return model.state_dict()


def train(front_end, model, optimizer, layout="2x2", **more):
    """Make the steps of `plain_loop`, and return the weights on the first rank."""
    rows = [{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)]
    size = len(X) // int(layout[-1])
    with mock.patch.dict(os.environ, HETURUN_ARGS=f"--placement {layout} --microbatches 2"):
        if front_end == "fit":
            result = heturun.fit(model, rows, optimizer=optimizer, batch_size=size, epochs=STEPS, no_plots=True)
            return result.weights
        values = {"lr_scheduler_type": "constant", "max_grad_norm": 0, "per_device_train_batch_size": size}
        values |= {"max_steps": STEPS, "save_strategy": "no", "use_cpu": True, "disable_tqdm": True}
        arguments = transformers.TrainingArguments("out", **values)
        trainer = heturun.Trainer(model, arguments, train_dataset=rows, optimizers=(optimizer, None), **more)
        trainer.train()
        trainer.end()
        return model.state_dict()


@scenario("2x2")
@pytest.mark.parametrize("front_end", ["fit", "Trainer"])
def test_an_optimiser_that_keeps_gradients_equals_a_plain_loop(front_end):
    model, plain = Net(), Net()
    weights = train(front_end, model, Optimistic(model.parameters()))
    if is_first_rank():
        assert_close(dict(weights), dict(plain_loop(plain, Optimistic(plain.parameters()))))


def with_history(model, kind):
    """Return an optimiser, and the list in which a hook keeps the gradients of one bias."""
    optimizer = torch.optim.SGD(model.parameters(), 0.2)
    bias = model.layers[0][0].bias
    history = []

    def keep(*_):
        if bias.grad is not None and not (history and history[-1] is bias.grad):
            history.append(bias.grad)

    if kind == "gradient hook":
        bias.register_post_accumulate_grad_hook(keep)
    elif kind == "step hook":
        optimizer.register_step_pre_hook(keep)
    return optimizer, history, keep


@scenario("2x2")
@pytest.mark.parametrize("kind", ["gradient hook", "step hook", "callback"])
def test_the_gradients_that_a_hook_keeps_are_those_of_a_plain_loop(kind):
    model, plain = Net(), Net()
    optimizer, history, keep = with_history(model, kind)

    class Keeping(transformers.TrainerCallback):
        def on_optimizer_step(self, *_, **__):
            keep()

    if kind == "callback":
        train("Trainer", model, optimizer, "1x4", callbacks=[Keeping()])
    else:
        train("fit", model, optimizer)
    optimizer, expected, _ = with_history(plain, "step hook")
    plain_loop(plain, optimizer)
    if is_first_rank():
        assert_close(history[-STEPS:], expected)


@scenario("2x2")
@pytest.mark.parametrize("front_end", ["fit", "Trainer"])
def test_torchs_optimisers_step_on_the_buckets_themselves(front_end):
    model = Net()
    are_views = []
    sgd = sys.modules["torch.optim.sgd"].sgd

    def noting(parameters, gradients, *more, **named):
        are_views[:] = [gradient._base is not None for gradient in gradients]
        return sgd(parameters, gradients, *more, **named)

    with mock.patch.dict(sgd.__globals__, sgd=noting):
        train(front_end, model, torch.optim.SGD(model.parameters(), 0.2))
    assert are_views and all(are_views)


class Gathering(torch.optim.SGD):
    """Calls a collective from its step number `first` on, and ignores a failure."""

    def __init__(self, parameters, first, collective):
        super().__init__(parameters, 0.1)
        self.steps_left = first
        self.collective = collective

    def step(self, closure=None):
        self.steps_left -= 1
        if self.steps_left < 0:
            try:
                self.collective()
            except Exception:
                return
        super().step()


def gather_a_list():
    dist.all_gather([torch.zeros(1) for _ in range(4)], torch.zeros(1))


def gather_a_tensor():
    dist.all_gather_into_tensor(torch.zeros(4), torch.zeros(1))


@scenario("2x2")
@pytest.mark.parametrize(("front_end", "collective"), [("fit", gather_a_list), ("Trainer", gather_a_tensor)])
def test_an_optimiser_that_calls_a_collective_is_refused_on_several_stages(front_end, collective):
    model = Net()
    with refused(r'Gathering calls the collective all_gather.*optimizer="muon"'):
        train(front_end, model, Gathering(model.parameters(), 0, collective))


@scenario("2x2")
@thorough
def test_a_collective_is_refused_at_a_later_step_too():
    model = Net()
    optimizer = Gathering(model.parameters(), 8, gather_a_list)
    with refused("Gathering calls the collective"), heturun.Pipeline(model, optimizer, batch_size=16) as pipe:
        for _ in range(10):
            pipe.step({"x": X, "labels": Y})
    assert optimizer.steps_left == -1


@scenario("2x2")
@pytest.mark.parametrize("caller", ["a hook", "the step on one stage"])
def test_other_collectives_around_a_step_are_allowed(caller):
    model, plain = Net(), Net()
    optimizer = Gathering(model.parameters(), 0, gather_a_list)
    if caller == "a hook":
        optimizer = Optimistic(model.parameters())
        optimizer.register_step_pre_hook(lambda *_: gather_a_list())
    weights = train("fit", model, optimizer, "2x2" if caller == "a hook" else "1x4")
    reference = Optimistic(plain.parameters()) if caller == "a hook" else torch.optim.SGD(plain.parameters(), 0.1)
    if is_first_rank():
        assert_close(dict(weights), dict(plain_loop(plain, reference)))
