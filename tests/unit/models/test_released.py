"""A weight of another stage may be changed in place, which does nothing, but not read or saved."""

import copy
import io

import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from pipeline.errors import UserError
from pipeline.models.replay.released import give_value, release
from tests.helpers.model_families import FAMILIES

ERROR = "1.weight is on stage 1, so this rank cannot read or save its value; write all weights with export"


@pytest.fixture
def model():
    model = nn.Sequential(nn.Linear(3, 3, bias=False), nn.Linear(3, 3, bias=False))
    release(model[1].weight, "1.weight is on stage 1")
    return model


@pytest.mark.parametrize(
    "read",
    [
        lambda model: torch.zeros(3, 3).add_(model[1].weight.data),
        lambda model: torch.zeros(3, 3).copy_(model[1].weight),
        lambda model: torch.zeros(3, 3).__setitem__(0, model[1].weight[0]),
        lambda model: torch.zeros(()).add_(model[1].weight.norm()),
        lambda model: torch.add(model[1].weight.detach(), 1, out=torch.zeros(3, 3)),
        lambda model: torch.zeros(3, 3) + model[1].weight,
        lambda model: torch.zeros(3).to(model[1].weight),
        lambda model: float(sum(each.norm() for each in model.parameters())),
        lambda model: f"{model[1].weight.sum():.3f}",
        lambda model: bool(model[1].weight.isnan().any()),
        lambda model: model[1].weight.detach().cpu(),
        lambda model: model[1].weight.detach().numpy(),
        lambda model: model[1].weight.tolist(),
        lambda model: model(torch.zeros(3)),
        lambda model: torch._foreach_add_([torch.zeros(3, 3), torch.zeros(3, 3)], list(model.parameters())),
        lambda model: torch.save(model.state_dict(), io.BytesIO()),
        lambda model: torch.save(copy.deepcopy(model), io.BytesIO()),
        lambda model: save_file(model.state_dict(), "never.safetensors"),
        lambda model: nn.Sequential(*(nn.Linear(3, 3, bias=False) for _ in "ab")).load_state_dict(model.state_dict()),
    ],
)
def test_reading_or_saving_names_the_stage_and_export(model, read, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises((UserError, RuntimeError), match=ERROR) as caught:
        read(model)
    assert isinstance(caught.value, UserError) or "loading state_dict" in str(caught.value)  # which wraps every error


def test_save_pretrained_is_refused(tmp_path):
    model = FAMILIES["llama"].model()
    release(model.model.norm.weight, "model.norm.weight is on stage 1")
    with pytest.raises(UserError, match=r"model\.norm\.weight is on stage 1"):
        model.save_pretrained(tmp_path)


def test_changes_in_place_reach_only_the_weights_that_are_here(model):
    own, other = model.parameters()
    expected = (own.detach() * 0.5 + 1).clamp(max=1.1)
    with torch.no_grad():
        torch._foreach_mul_([own, other], 0.5)
        for each in (own, other):
            each += torch.ones(3)
            each.data = each.data.clamp(max=1.1)
        nn.init.normal_(other)
        other[0] = torch.ones(3)
    model.load_state_dict({"1.weight": torch.ones(3, 3)}, strict=False)
    torch.testing.assert_close(own, expected)
    assert other is model[1].weight and other.is_meta and other.shape == (3, 3) and other.requires_grad


def test_an_average_that_was_copied_from_the_stage_follows_the_stage(model):
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.5))
    average.update_parameters(model)
    before = model[0].weight.detach().clone()
    model[0].weight.data += 1
    average.update_parameters(model)
    torch.testing.assert_close(average.module[0].weight, before + 0.5)
    assert average.module[1].weight.is_meta


def test_a_weight_that_gets_a_value_again_is_an_ordinary_parameter_with_its_hooks():
    weight = nn.Parameter(torch.ones(2))
    weight.register_hook(lambda gradient: 3 * gradient)
    give_value(release(weight, "elsewhere"), torch.zeros(2))
    weight.sum().backward()
    assert type(weight) is nn.Parameter and not vars(weight) and weight.grad.tolist() == [3, 3]


def test_a_loaded_model_whose_first_weight_is_elsewhere_has_the_stages_device_and_changes_its_mode(tmp_path):
    hf = pytest.importorskip("transformers")
    hf.GPT2LMHeadModel(hf.GPT2Config(n_layer=1, n_embd=8, n_head=2, vocab_size=9)).save_pretrained(tmp_path)
    model = hf.AutoModelForCausalLM.from_pretrained(tmp_path)
    first = release(next(model.parameters()), "transformer.wte.weight is on stage 0", torch.device("cpu"))
    assert model.device == torch.device("cpu")
    assert first.is_meta and first.device == torch.device("meta")
    assert model.train().training and not model.eval().training
