"""Frozen weights that `init=` names are left out of checkpoints, for as long as they are what was read."""

import json
import os
import shutil
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import heturun
from pipeline.checkpointing import dcp
from pipeline.checkpointing.directory import checkpoints, run_of
from pipeline.core.attempt import VARIABLE, Attempt
from pipeline.errors import UserError
from pipeline.export.final_weights import ORIGIN, LeftOutWeights
from pipeline.models.origins import Origin
from pipeline.models.replay.released import release

DATA = (torch.randn(8, 4, generator=torch.Generator().manual_seed(0)), torch.arange(8) % 3)
SGD = {"optimizer": "sgd", "learning_rate": 0.5, "momentum": 0, "lr_schedule": "constant", "microbatches": 1}
BASE = "base.safetensors"


class Net(nn.Module):
    """A frozen body, a trained head, and a frozen teacher that follows the head if `decay` is below 1."""

    def __init__(self, decay=1.0):
        super().__init__()
        self.body = nn.Linear(4, 4).requires_grad_(False)
        self.teacher = nn.Linear(4, 3).requires_grad_(False)
        self.head = nn.Linear(4, 3)
        self.decay = decay

    def forward(self, x):
        self.teacher.weight.data.lerp_(self.head.weight.data, 1 - self.decay)
        return self.head(self.body(x)) + self.teacher(x)


def net(device="meta", decay=1.0):
    with torch.device(device):
        return Net(decay)


@pytest.fixture(autouse=True)
def base(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_file(Net().state_dict(), BASE)


def plain(steps, decay=1.0, path=BASE):
    model = Net(decay)
    model.load_state_dict(load_file(path))
    optimizer = torch.optim.SGD(model.head.parameters(), lr=0.5)
    for _ in range(steps):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(DATA[0]), DATA[1]).backward()
        optimizer.step()
    return dict(model.state_dict())


def fit(model, epochs=1, init=BASE, **options):
    return heturun.fit(model, DATA, init=init, epochs=epochs, **SGD, **options)


def stored(directory="saved"):
    return {name.removeprefix("model.") for name in dcp.read_shapes(dcp.latest(directory)) if name.startswith("model.")}


def format_of(directory):
    return json.loads((dcp.latest(directory) / "checkpoint.json").read_text())["format"]


@pytest.mark.parametrize("device", ["meta", "cpu"])
@pytest.mark.parametrize("decay", [1.0, 0.5])
def test_only_weights_that_have_changed_are_stored(device, decay):
    changed = {"head.weight", "head.bias"} | ({"teacher.weight"} if decay < 1 else set())
    for epochs in (2, 4):
        result = fit(net(device, decay), epochs, checkpoint="saved", resume="")
        assert stored() == changed
        torch.testing.assert_close(result.weights, plain(epochs, decay))
        torch.testing.assert_close(dcp.read_weights(dcp.latest("saved")), result.weights, rtol=0, atol=0)
    assert len(checkpoints(dcp.latest("saved").parent)) == 3 and run_of(dcp.latest("saved"))


@pytest.mark.parametrize("device", ["meta", "cpu"])
def test_a_frozen_parameter_that_is_replaced_is_stored_with_its_new_value(device, monkeypatch):
    def forward(self, x):
        mean = (self.teacher.weight + self.head.weight).detach() / 2
        self.teacher.weight = nn.Parameter(mean, requires_grad=False)
        return self.head(self.body(x)) + self.teacher(x)

    monkeypatch.setattr(Net, "forward", forward)
    for epochs in (2, 4):
        result = fit(net(device), epochs, checkpoint="saved", resume="")
        for weights in (result.weights, dcp.read_weights(dcp.latest("saved"))):
            torch.testing.assert_close(weights, plain(epochs))


def test_a_self_contained_checkpoint_needs_no_base_weights():
    fit(net(), checkpoint="saved")
    fit(net(), 2, resume="saved", checkpoint="whole", self_contained=True)
    expected = plain(3)
    os.remove(BASE)
    assert (format_of("saved"), format_of("whole")) == (3, 3)
    torch.testing.assert_close(fit(net("cpu"), 3, init=None, resume="whole").weights, expected)


@pytest.mark.parametrize("device", ["meta", "cpu"])
def test_a_resume_takes_a_copy_of_the_weights_and_refuses_others(device):
    fit(net(device), checkpoint="saved")
    shutil.move(BASE, "moved.safetensors")
    other = load_file("moved.safetensors")
    other["body.weight"][0, 0] += 1e-6
    save_file(other, BASE)
    with pytest.raises(
        UserError, match=r"has different weights .* body\.weight differs .* set init= to the original weights"
    ):
        fit(net(device), 2, resume="saved")
    with pytest.raises(UserError, match="has different weights"):
        dcp.read_weights(dcp.latest("saved"))
    result = fit(net(device), 2, init="moved.safetensors", resume="saved", checkpoint="saved")
    torch.testing.assert_close(result.weights, plain(2, path="moved.safetensors"))
    torch.testing.assert_close(dcp.read_weights(dcp.latest("saved")), result.weights)


def test_under_replan_a_host_reads_its_own_init_where_another_has_recorded_its_path(monkeypatch):
    to_tensor = Origin.to_tensor
    expected = plain(1)
    monkeypatch.setattr(Origin, "to_tensor", lambda origin: to_tensor(replace(origin, source="/borrowed/base")))
    monkeypatch.setenv(VARIABLE, Attempt(number=1, job=1).to_json())
    fit(net(), export="all.safetensors", checkpoint="saved")
    torch.testing.assert_close(load_file("all.safetensors"), expected)

    origin = dcp._WeightReader(dcp.latest("saved"), "model.", None)._origins["body.weight"]
    assert origin.source == "/borrowed/base"
    left_out = LeftOutWeights({"body.weight" + ORIGIN: origin.to_tensor()}, BASE)
    torch.testing.assert_close(left_out.read(["body.weight"])["body.weight"], expected["body.weight"])


def test_a_resume_without_init_finds_the_weights_from_any_directory(monkeypatch, tmp_path):
    fit(net(), checkpoint="saved")
    expected = plain(2)
    monkeypatch.chdir("saved")
    torch.testing.assert_close(fit(net("cpu"), 2, init=None, resume=str(tmp_path / "saved")).weights, expected)
    os.remove(tmp_path / BASE)
    with pytest.raises(
        UserError, match=r"not in the checkpoint, and reading them from .*base\.safetensors.* set init= to a copy"
    ):
        fit(net("cpu"), 2, init=None, resume=str(tmp_path / "saved"))


@pytest.mark.parametrize("device", ["meta", "cpu"])
def test_a_checkpoint_serves_as_init_but_is_not_referred_to(device):
    fit(net(), checkpoint="saved")
    result = fit(net(device), init="saved", checkpoint="next")
    torch.testing.assert_close(result.weights, plain(2))
    assert stored("next") == set(result.weights)


def test_a_resume_may_unfreeze_a_weight_that_was_left_out():
    fit(net(), checkpoint="saved")
    model = net("cpu")
    model.body.requires_grad_()
    result = fit(model, 2, resume="saved", checkpoint="saved")
    assert "body.weight" in stored() and not torch.equal(result.weights["body.weight"], plain(0)["body.weight"])
    torch.testing.assert_close(result.weights["head.weight"], plain(2)["head.weight"])


def test_a_model_that_holds_one_stage_of_an_earlier_run_starts_again_from_init():
    model = net("cpu")
    release(model.body.weight, "body.weight is on stage 0")
    torch.testing.assert_close(fit(model).weights, plain(1))
    release(model.body.weight, "body.weight is on stage 0")
    save_file({"head.bias": torch.zeros(3)}, "part.safetensors")
    with pytest.raises(UserError, match=r"body\.weight was trained on another stage, .* build the model again"):
        fit(model, init="part.safetensors")


def test_a_loop_that_loads_gets_back_a_frozen_weight_that_it_has_changed():
    model = net()
    with heturun.Pipeline(model, torch.optim.SGD(model.head.parameters(), lr=0.5), init=BASE) as pipe:
        pipe.step(DATA)
        pipe.save("saved")
        model.body.weight.data.zero_()
        pipe.save("changed")
        pipe.load("saved")
        pipe.step(DATA)
        pipe.save("saved")
    torch.testing.assert_close(dict(model.state_dict()), plain(2))
    assert stored("changed") - stored() == {"body.weight"}
