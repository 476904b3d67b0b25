"""--init with weights saved by other frameworks, and with custom models."""

import re
import runpy
from collections import OrderedDict
from functools import partial

import pytest
import torch
from safetensors.torch import save_file, save_model
from torch import nn

from pipeline.checkpointing.weight_names import pair_names
from pipeline.errors import UserError
from pipeline.models.layered import Block, LayeredModel
from pipeline.zoo import make_model
from pipeline.zoo.mxnet.params import to_bytes, to_mxnet_names
from tests.unit.checkpointing.test_pretrained import (
    IMAGES,
    bert,
    logits,
    ours,
    stages_of,
    start,
    tokens,
    transformers_model,
)

POINTS = torch.randn(5, 6, generator=torch.Generator().manual_seed(1))


def layered(builds, ties=None):
    """A model that declares no head, as a user's list of functions or nn.Sequential becomes."""
    blocks = tuple(Block(str(index), f"{index}.", build) for index, build in enumerate(builds))
    return LayeredModel("net", blocks, 0, 0, lambda batch: (torch.zeros(batch, 6),), ties=ties or {})


def perceptron(*widths):
    builds = []
    for inputs, outputs in zip((6, *widths), widths, strict=False):
        builds += [partial(nn.Linear, inputs, outputs), nn.Tanh]
    return builds


def plain(builds):
    return nn.Sequential(*(build() for build in builds))


def assert_computes(stages, reference):
    torch.testing.assert_close(logits(stages, POINTS)[0], reference(POINTS).detach(), rtol=1e-5, atol=1e-6)


FORMATS = {
    "safetensors": save_file,
    "torch": torch.save,
    "early torch": partial(torch.save, _use_new_zipfile_serialization=False),
    "mxnet": lambda state, path: path.write_bytes(to_bytes(to_mxnet_names(state))),
}


@pytest.mark.parametrize("name", ["w.st", "w", "w.safetensors", "w.pth", "w.params"])
@pytest.mark.parametrize("kind", FORMATS)
def test_file_format_is_detected_from_content_not_suffix(tmp_path, kind, name):
    source = plain(perceptron(8, 3))
    FORMATS[kind](source.state_dict(), tmp_path / name)
    assert_computes(start(layered(perceptron(8, 3)), (2, 2), tmp_path / name)[0], source)


def compiled(module):
    return torch.compile(module, backend="eager")


WRAPPED = {
    "parallel": nn.DataParallel,
    "compiled": compiled,
    "compiled inside parallel": lambda model: nn.DataParallel(compiled(model)),
    "parallel inside compiled": lambda model: compiled(nn.DataParallel(model)),
    "one block": lambda model: nn.Sequential(compiled(model[0]), *model[1:]),
    "each block and the whole": lambda model: nn.DataParallel(nn.Sequential(*map(compiled, model))),
    "attribute of a training module": lambda model: nn.ModuleDict({"model": compiled(model)}),
}


@pytest.mark.parametrize("save", [torch.save, save_file])
@pytest.mark.parametrize("wrap", WRAPPED)
def test_weights_of_a_wrapped_model_load(tmp_path, wrap, save):
    source = plain(perceptron(8, 3))
    state = WRAPPED[wrap](source).state_dict()
    assert state.keys() != source.state_dict().keys()
    save(state, tmp_path / "w")
    assert_computes(start(layered(perceptron(8, 3)), (2, 2), tmp_path / "w")[0], source)


@pytest.mark.parametrize("prefix", ["", "module.", "module._orig_mod."])
def test_submodules_named_module_are_not_mistaken_for_wrapper_prefixes(prefix):
    names = ["module.module.weight", "weight", "module.weight", "a.module.weight", "module.a.weight"]
    assert pair_names(names, [prefix + name for name in reversed(names)]) == {name: prefix + name for name in names}


def test_an_ambiguous_name_is_not_guessed():
    assert pair_names(["0.weight"], ["module.0.weight", "_orig_mod.0.weight"]) == {}


def to_nvidia_checkpoint(state):
    renamed = {re.sub(r"(intermediate|pooler|transform)\.dense\.", r"\1.dense_act.", n): t for n, t in state.items()}
    del renamed["cls.predictions.decoder.bias"]
    return {"model": renamed, "epoch": 0}


def test_nvidia_bert_checkpoint_reproduces_its_logits(tmp_path):
    source = transformers_model()
    nn.init.normal_(source.cls.predictions.bias)
    torch.save(to_nvidia_checkpoint(source.state_dict()), tmp_path / "ckpt_1.pt")
    ids, segments, mask = tokens()
    words, sentences = logits(start(bert(), (2, 2), tmp_path / "ckpt_1.pt")[0], ids, segments, mask)
    with torch.no_grad():
        theirs = source(input_ids=ids, token_type_ids=segments, attention_mask=mask)
    torch.testing.assert_close(words, theirs.prediction_logits, rtol=1e-5, atol=1e-5)
    torch.testing.assert_close(sentences, theirs.seq_relationship_logits, rtol=1e-5, atol=1e-5)


def test_a_padded_vocabulary_is_refused_with_both_sizes(tmp_path):
    torch.save(to_nvidia_checkpoint(transformers_model(vocab_size=56).state_dict()), tmp_path / "ckpt_1.pt")
    with pytest.raises(UserError, match=r'has 56 tokens, but .* has 50; pass a --bert-config with "vocab_size": 56$'):
        start(bert(), (4,), tmp_path / "ckpt_1.pt")


def transformers_resnet(**changes):
    from transformers import ResNetConfig, ResNetForImageClassification

    shape = {"layer_type": "basic", "depths": [2, 2, 2, 2], "hidden_sizes": [64, 128, 256, 512], "num_labels": 10}
    model = ResNetForImageClassification(ResNetConfig(**shape | changes))
    model(torch.randn(4, 3, 64, 64))  # moves the running statistics
    return model.eval()


def test_transformers_resnet_reproduces_its_logits(tmp_path):
    source = transformers_resnet()
    source.save_pretrained(tmp_path)
    stages, line = start(ours(), (3, 7), tmp_path)
    assert "; " not in line
    with torch.no_grad():
        torch.testing.assert_close(logits(stages, IMAGES)[0], source(IMAGES).logits, rtol=1e-4, atol=1e-5)


def test_transformers_resnet_with_another_activation_is_rejected(tmp_path):
    transformers_resnet(hidden_act="gelu").save_pretrained(tmp_path)
    with pytest.raises(UserError, match="has hidden_act gelu, but this model has relu"):
        start(ours(), (10,), tmp_path)


@pytest.mark.parametrize(
    ("theirs", "fresh"),
    [
        ((8, 7, 10), ["4.weight", "4.bias"]),
        ((8, 7), ["4.weight", "4.bias"]),
        ((8, 9, 3), ["2.weight", "2.bias", "4.weight", "4.bias"]),
    ],
    ids=["other classes", "no head", "head of two layers"],
)
def test_init_partial_replaces_the_head_of_a_custom_model(tmp_path, theirs, fresh):
    state = plain(perceptron(*theirs)).state_dict()
    model = layered(perceptron(8, 7, 3))
    torch.save(state, tmp_path / "w")
    with pytest.raises(UserError, match=r"pass --init-partial to skip the head$"):
        start(model, (6,), tmp_path / "w")
    (stage,), line = start(model, (6,), tmp_path / "w", partial=True)
    assert line.endswith(f"newly initialised head: {', '.join(fresh)}")
    built = stages_of(model, (6,))[0].state.model_state()
    for full, tensor in stage.state.model_state().items():
        name = full.removeprefix("model.")
        assert torch.equal(tensor, built[full] if name in fresh else state[name]), name


@pytest.mark.parametrize(
    ("theirs", "absent", "complaint"),
    [
        ((8, 7, 3), ("2.weight", "2.bias"), "missing: 2.weight, 2.bias$"),
        ((8, 7, 10), ("2.bias",), "missing: 2.bias"),
        ((8, 7, 10), ("0.weight", "0.bias"), "missing: 0.weight, 0.bias"),
        ((4, 5, 3), (), "of a different size: 0.weight"),
    ],
)
def test_init_partial_rejects_a_custom_model_whose_body_does_not_match(tmp_path, theirs, absent, complaint):
    state = plain(perceptron(*theirs)).state_dict()
    torch.save({name: tensor for name, tensor in state.items() if name not in absent}, tmp_path / "w")
    with pytest.raises(UserError, match=complaint):
        start(layered(perceptron(8, 7, 3)), (6,), tmp_path / "w", partial=True)


def test_init_partial_refuses_a_file_of_which_nothing_fits(tmp_path):
    torch.save(nn.Sequential(OrderedDict(a=nn.Linear(6, 3), b=nn.Linear(3, 3))).state_dict(), tmp_path / "w")
    with pytest.raises(UserError, match=r"missing: 0.weight, 0.bias; superfluous: a.weight"):
        start(layered(perceptron(3)), (2,), tmp_path / "w", partial=True)


TIED = ("0.weight", "2.weight", "4.weight")


def thrice_tied():
    builds = perceptron(6, 6, 6)
    source = plain(builds)
    source[2].weight = source[4].weight = source[0].weight
    return layered(builds, {"2.weight": "0.weight", "4.weight": "0.weight"}), source


@pytest.mark.parametrize("counts", [(6,), (2, 4), (2, 2, 2)])
@pytest.mark.parametrize("held", [TIED[:1], TIED[1:2], TIED[2:], TIED[1:], TIED])
def test_parameter_tied_three_ways_loads_from_any_of_its_names(tmp_path, held, counts):
    model, source = thrice_tied()
    torch.save({n: t for n, t in source.state_dict().items() if n in held or n not in TIED}, tmp_path / "w")
    assert_computes(start(model, counts, tmp_path / "w")[0], source)


def test_two_aliases_that_differ_are_refused_also_without_their_owner(tmp_path):
    model, _ = thrice_tied()
    state = plain(perceptron(6, 6, 6)).state_dict()
    del state["0.weight"]
    torch.save(state, tmp_path / "w")
    with pytest.raises(UserError, match=r"2.weight and 4.weight differ"):
        start(model, (6,), tmp_path / "w")


SHARING = """
from torch import nn

def net():
    norm, layers = nn.BatchNorm1d(6), [nn.Linear(6, 6) for _ in range(3)]
    layers[1].weight = layers[2].weight = layers[0].weight
    return nn.Sequential(layers[0], nn.Tanh(), layers[1], norm, layers[2], norm)
"""


@pytest.mark.parametrize("counts", [(6,), (2, 1, 3)])
def test_custom_model_with_shared_tensors_loads_from_a_deduplicated_file(tmp_path, counts):
    (tmp_path / "mine.py").write_text(SHARING)
    source = runpy.run_path(str(tmp_path / "mine.py"))["net"]()
    source(POINTS)  # moves the running statistics
    save_model(source, str(tmp_path / "w"))
    model = make_model(f"{tmp_path / 'mine.py'}:net", example=(POINTS[0],))
    assert_computes(start(model, counts, tmp_path / "w")[0], source.eval())
