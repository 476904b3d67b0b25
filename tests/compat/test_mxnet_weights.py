"""Files written by MXNet: symbol files are kept, GoogLeNet's outputs match, and unloadable weights are rejected."""

import json
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.nn import functional as F

from pipeline.checkpointing.directory import VALUES_FILE, find_latest
from pipeline.checkpointing.googlenet_pooling import needs_ceil_pooling
from pipeline.checkpointing.manifest import from_text, to_text
from pipeline.checkpointing.pretrained import check_initial_weights, open_source
from pipeline.cluster.world import join_world
from pipeline.compat.mxnet.flags import parse
from pipeline.compat.mxnet.params_files import ParamsFiles, check_description
from pipeline.errors import UserError
from pipeline.models import build_whole
from pipeline.models.criterion import Classification
from pipeline.models.layered import full_state
from pipeline.train.plan import Task
from pipeline.train.run import train
from pipeline.zoo import make_model
from pipeline.zoo.mxnet.params import to_bytes, to_mxnet_names
from tests.conftest import thorough
from tests.helpers.scripts.tiny_task import ROOT, Column, Points, tiny_settings
from tests.unit.checkpointing.test_pretrained import logits, start
from tests.unit.checkpointing.test_weight_sources import one_pass, validations  # noqa: F401

GRAPH = json.dumps({"nodes": [{"op": "null", "name": "data", "inputs": []}], "arg_nodes": [0], "heads": [[0, 0, 0]]})
STATE = {"model.fc.weight": torch.ones(2, 2)}
IMAGES = torch.randn(2, 3, 64, 64, generator=torch.Generator().manual_seed(0))
LABELS = torch.tensor([0, 2])


def save_epoch(folder, *flags, first_epoch=0):
    options = parse(["--model-prefix", str(folder / "net"), *flags])
    ParamsFiles(options, first_epoch=first_epoch, say=print).keep(1, STATE)
    return options


@pytest.mark.parametrize("content", [GRAPH, "no JSON"])
@pytest.mark.parametrize("first_epoch", [0, 1])
def test_foreign_symbol_file_is_not_overwritten(tmp_path, first_epoch, content):
    (tmp_path / "net-symbol.json").write_text(content)
    save_epoch(tmp_path, first_epoch=first_epoch)
    assert (tmp_path / "net-symbol.json").read_text() == content
    assert (tmp_path / f"net-{first_epoch + 1:04d}.params").is_file()


def test_a_fresh_run_replaces_our_description_of_another_network(tmp_path):
    earlier = save_epoch(tmp_path, "--num-layers", "18")
    check_description(save_epoch(tmp_path, "--num-layers", "34"))
    with pytest.raises(UserError, match="was saved with 34"):
        check_description(earlier)


@pytest.mark.parametrize("partial", [False, True])
@pytest.mark.parametrize("name", ["mxnet-inception-v3", "mxnet-mobilenetv2"])
def test_mxnet_weights_are_rejected_for_networks_with_torchvision_layers(tmp_path, name, partial):
    (tmp_path / "w.params").write_bytes(to_bytes({"arg:conv_conv2d_weight": torch.ones(32, 3, 3, 3)}))
    with pytest.raises(UserError, match=rf"^--init \S+ weights trained by MXNet cannot be loaded into {name}, .*$"):
        check_initial_weights(make_model(name), open_source(tmp_path / "w.params"), partial=partial)


def googlenet(side=64):
    return make_model("mxnet-googlenet", num_classes=3, image_size=side)


@pytest.fixture(scope="module")
def state():
    model = googlenet()
    return full_state(model, list(build_whole(model, 7).links))


def reference(state, x, *, ceil):
    """GoogLeNet in plain PyTorch; MXNet's pooling rounds down unless told otherwise."""

    def conv(x, name, stride=1):
        weight = state[f"conv_{name}.weight"]
        return F.conv2d(x, weight, state[f"conv_{name}.bias"], stride, weight.shape[-1] // 2).relu()

    x = conv(conv(F.max_pool2d(conv(x, "conv1", 2), 3, 2, ceil_mode=ceil), "conv2"), "conv3")
    for group, letters in (("in3", "ab"), ("in4", "abcde"), ("in5", "ab")):
        x = F.max_pool2d(x, 3, 2, ceil_mode=ceil)
        for unit in (group + letter for letter in letters):
            wide = [conv(conv(x, f"{unit}_{size}_reduce"), f"{unit}_{size}") for size in ("3x3", "5x5")]
            x = torch.cat([conv(x, f"{unit}_1x1"), *wide, conv(F.max_pool2d(x, 3, 1, 1), f"{unit}_proj")], 1)
    return F.linear(x.mean((2, 3)), state["fullyconnected0.weight"], state["fullyconnected0.bias"])


@pytest.mark.parametrize(("side", "ceil"), [(61, False), (60, True), (32, True)])
def test_googlenet_pools_as_mxnet_does_wherever_mxnet_can_run_it(tmp_path, state, side, ceil):
    (tmp_path / "w.params").write_bytes(to_bytes(to_mxnet_names(state)))
    images = IMAGES[..., :side, :side]
    stages, _ = start(googlenet(side), (4, 7), tmp_path / "w.params")
    torch.testing.assert_close(logits(stages, images)[0], reference(state, images, ceil=ceil), rtol=1e-4, atol=1e-5)


def task():
    data = Points(Column(IMAGES), Column(LABELS), 2)
    return Task(model=googlenet(), criterion=Classification(), train=data, val=data)


def settings(folder, **values):
    usual = {"model": "mxnet-googlenet", "batch_size": 2, "microbatches": 1, "learning_rate": 0.0, "momentum": 0.0}
    return tiny_settings(folder, **usual | values)


def pooling_of(path, **values):
    options = settings(path.parent, init=str(path), **values)
    return "ceil" if needs_ceil_pooling(options, None) else options.pooling


def test_params_use_the_pooling_recorded_in_their_symbol_file(tmp_path):
    symbol = tmp_path / "net-symbol.json"
    first = tmp_path / "net-0001.params"
    save_epoch(tmp_path, "--network", "googlenet")
    assert pooling_of(first) is None
    symbol.write_text(json.dumps({"heturun": {"network": "googlenet"}}))  # as release 1cac1df wrote it
    save_epoch(tmp_path, "--network", "googlenet", first_epoch=1)
    assert pooling_of(first) == pooling_of(tmp_path / "net-0002.params") == "ceil"
    assert pooling_of(first, pooling="floor") == "floor"
    symbol.write_text(GRAPH)
    assert pooling_of(first) is None


@pytest.mark.parametrize(("metadata", "pooling"), [({"format": "pt"}, "ceil"), (None, None)])
def test_legacy_export_without_pooling_metadata_uses_ceil_pooling(tmp_path, metadata, pooling):
    save_file(STATE, tmp_path / "w", metadata=metadata)
    assert pooling_of(tmp_path / "w") == pooling


@thorough
@pytest.mark.parametrize("old", [True, False])
def test_a_checkpoint_keeps_its_pooling_when_it_is_resumed_saved_and_exported(tmp_path, old):
    def loss(name, **values):
        train(settings(tmp_path / name, **values), task(), join_world(None, timeout_s=60, directory=ROOT))
        return validations(tmp_path / name)[-1]["loss"]

    folder = str(tmp_path / "ck")
    export = str(tmp_path / "w.st")
    loss("first", epochs=1, checkpoint=folder)
    if old:  # release 1cac1df had no such setting
        path = find_latest(folder) / VALUES_FILE
        described = from_text(path.read_text())
        stored = {name: value for name, value in described.values["settings"].items() if name != "pooling"}
        path.write_text(to_text(replace(described, values=described.values | {"settings": stored})))
    found = [
        loss("resumed", epochs=2, checkpoint=folder, resume="", export=export),
        loss("saved again", evaluate=True, resume=folder),
        loss("checkpoint", evaluate=True, init=folder),
        loss("export", evaluate=True, init=export),
    ]
    right, wrong = (
        F.cross_entropy(reference(load_file(export), IMAGES, ceil=c), LABELS).item() for c in (old, not old)
    )
    assert found == pytest.approx([right] * 4, abs=1e-4) and abs(right - wrong) > 1e-2
