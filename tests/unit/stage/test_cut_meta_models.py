"""Models that are built on the meta device and take their weights from `init=`."""

from dataclasses import replace

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import heturun
from pipeline.errors import UserError
from pipeline.frontend import cut as api_cut
from pipeline.models.layered import build_blocks
from pipeline.models.profiler import SizeProbe, profile_blocks
from tests.conftest import thorough
from tests.helpers.model_families import FAMILIES
from tests.unit.stage.test_cut_models import make_job, train

PAIR = (torch.randn(3, 4), torch.tensor([0, 1, 0]))


def on_meta(name):
    with torch.device("meta"):
        return FAMILIES[name].model()


def same_dropout(source, target):
    for theirs, ours in zip(source.modules(), target.modules(), strict=True):
        vars(ours).update({name: vars(theirs)[name] for name in ("p", "dropout") if name in vars(theirs)})


@thorough(except_cases=["llama"])
@pytest.mark.parametrize("name", ["llama", "gpt2", "t5", "bert"])
def test_training_equals_that_of_the_model_with_weights(name, tmp_path):
    model, batches, job = make_job(name, "1f1b")
    model.save_pretrained(tmp_path, max_shard_size="50KB")
    empty = on_meta(name)
    same_dropout(model, empty)
    layered = heturun.cut(empty, batches[0], init=tmp_path)
    torch.testing.assert_close(train(replace(job, model=layered)), train(job), rtol=0, atol=0)
    assert all(parameter.is_meta for parameter in empty.parameters())


def test_a_stage_reads_only_its_own_parameters(tmp_path, monkeypatch):
    FAMILIES["llama"].model().model.save_pretrained(tmp_path)  # its names lack the base model's prefix
    source = api_cut.open_source(tmp_path)
    read = []
    spy = replace(source, read=lambda name: (read.append(name), source.read(name))[1])
    monkeypatch.setattr(api_cut, "open_source", lambda init: spy)
    empty = on_meta("llama")
    if empty.lm_head.weight is not empty.model.embed_tokens.weight:
        empty.lm_head.to_empty(device="cpu").reset_parameters()
    layered = heturun.cut(empty, FAMILIES["llama"].batch(2, False), init=tmp_path)
    assert len(layered.skeletons) > 3
    assert read == []
    (block,) = build_blocks(layered, 2, 3, seed=0)
    assert sorted(read) == sorted(name for name in source.shapes if name.startswith("layers.1."))
    for name, parameter in block.named_parameters():
        assert torch.equal(parameter, source.read(name.removeprefix("model.")))


class Table(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(4, 4)
        self.second = nn.Linear(4, 2)
        self.register_buffer("table", torch.arange(4.0), persistent=False)

    def forward(self, x):
        return self.second(self.first(x) * self.table)


class RebuiltTable(Table):
    def reset_parameters(self):
        self.table.copy_(torch.arange(4.0))


class ForgottenTable(Table):
    def reset_parameters(self):
        self.first.reset_parameters()


class NeedsItsWeights(RebuiltTable):
    def forward(self, x):
        assert self.first.weight.abs().max() > 0.2, "weights too small"
        return super().forward(x)


def cut_from_file(kind, tmp_path, state):
    save_file(state, tmp_path / "weights.safetensors")
    with torch.device("meta"):
        empty = kind()
    return heturun.cut(empty, PAIR, init=tmp_path / "weights.safetensors")


def test_reset_parameters_rebuilds_a_buffer(tmp_path):
    model = Table()
    layered = cut_from_file(RebuiltTable, tmp_path, model.state_dict())
    first, second = build_blocks(layered, 0, 2, seed=0)
    torch.testing.assert_close(second(*first(*PAIR))[0], nn.functional.cross_entropy(model(PAIR[0]), PAIR[1]))


@pytest.mark.parametrize(
    ("kind", "changes", "message"),
    [
        (Table, {}, "table is on the meta device.*device='cpu'"),
        (ForgottenTable, {}, "table is on the meta device"),
        (RebuiltTable, {"second.bias": None}, "second.bias is on the meta device, and init= does not provide it"),
        (
            RebuiltTable,
            {"second.bias": torch.zeros(3)},
            r"second.bias has shape \(3,\) in the file, but \(2,\) in the model",
        ),
        (NeedsItsWeights, {}, r"cannot be traced without its weights \(AssertionError: weights too small"),
    ],
)
def test_uninitialised_tensors_are_rejected_in_one_line(kind, changes, message, tmp_path):
    state = {name: each for name, each in (Table().state_dict() | changes).items() if each is not None}
    with pytest.raises(UserError, match=message) as caught:
        cut_from_file(kind, tmp_path, state)
    assert "\n" not in str(caught.value)


def test_extrapolated_sizes_are_close_to_measured_ones():
    layered = make_job("llama", "1f1b")[2].model
    measured = profile_blocks(layered, batch=16, device="cpu", clock=lambda: 0.0, repeats=1, warmup=0)
    for estimate, cost in zip(SizeProbe(layered).sizes(16), measured, strict=True):
        assert estimate.activation_bytes == pytest.approx(cost.activation_bytes, rel=0.02)
        assert estimate.output_bytes == pytest.approx(cost.output_bytes, rel=0.02)
