"""Frozen parameters are never updated, and parameters of mixed dtypes keep their dtype."""

import dataclasses
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from pipeline.models.layered import Block, LayeredModel, build_whole, full_state
from pipeline.replicas.flat_params import StageVector
from pipeline.stage.build import make_stage
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.stage import Stage, StageOptions
from pipeline.train.run import train
from pipeline.train.saving.stateful import OptimizerState, States, UpdatesState, WeightsState
from pipeline.zoo.mlp import mlp
from tests.helpers.scripts.tiny_task import join_world, tiny_settings, tiny_task
from tests.integration.test_jobs import final

ROOT = Path(__file__).resolve().parents[3]
FROZEN = (1, 5)  # blocks
DOUBLE = 3  # a block
MODEL = mlp(inputs=12, width=16, depth=8, num_classes=5, activation="tanh")


class Double(nn.Module):
    """A block that computes in float64, between neighbours that do not."""

    def __init__(self, inner: nn.Module) -> None:
        super().__init__()
        self.linear = inner.linear.double()

    def forward(self, x: Tensor) -> Tensor:
        return torch.tanh(self.linear(x.double())).float()


def with_frozen_and_float64(model: LayeredModel) -> LayeredModel:
    """Return the model with two frozen blocks and one in float64."""

    def build(index: int, block: Block) -> nn.Module:
        module = Double(block.build()) if index == DOUBLE else block.build()
        return module.requires_grad_(index not in FROZEN)

    blocks = tuple(
        dataclasses.replace(block, build=lambda i=index, b=block: build(i, b))  # type: ignore[misc]
        for index, block in enumerate(model.blocks)
    )
    return dataclasses.replace(model, blocks=blocks)


def is_frozen(name: str) -> bool:
    return any(name.removeprefix("model.").startswith(MODEL.blocks[index].prefix) for index in FROZEN)


def is_double(name: str) -> bool:
    return name.removeprefix("model.").startswith(MODEL.blocks[DOUBLE].prefix)


def unsplit_stage(*, name: str = "sgd", seed: int = 0, options: StageOptions | None = None) -> Stage:
    rule = make_optimizer(name, learning_rate=0.1, weight_decay=0.1)
    return make_stage(with_frozen_and_float64(MODEL), (8,), 0, rule, seed=seed, criterion=None, options=options)


def values(stage: Stage) -> dict[str, Tensor]:
    return {name: tensor.clone() for name, tensor in WeightsState(stage).tensors().items()}


def step(stage: Stage, microbatch: int) -> None:
    generator = torch.Generator().manual_seed(microbatch)
    stage.forward(microbatch, (torch.randn(4, 12, generator=generator),))
    stage.forward(microbatch + 1, (torch.randn(4, 12, generator=generator),))
    for each in (microbatch, microbatch + 1):
        stage.backward(each, (torch.randn(4, 5, generator=generator),))
        stage.update(0.1)


@pytest.mark.parametrize("decay", [True, False])
@pytest.mark.parametrize("name", ["sgd", "adamw", "lars", "lamb"])
def test_updates_skip_frozen_parameters_and_keep_float64(name: str, decay: bool) -> None:
    stage = unsplit_stage(name=name, options=StageOptions(decay_norm_and_bias=decay))
    before = values(stage)
    for microbatch in range(0, 6, 2):
        step(stage, microbatch)
    after = values(stage)
    assert before.keys() == after.keys()
    for key in before:
        assert torch.equal(before[key], after[key]) == is_frozen(key), key
        assert after[key].dtype == (torch.float64 if is_double(key) else torch.float32)
    state = OptimizerState(stage).tensors()
    assert state and not any(is_frozen(key.removeprefix("optim.")) for key in state)
    moments = {key: t for key, t in state.items() if not key.endswith("step")}
    assert all((t.dtype == torch.float64) == is_double(key.removeprefix("optim.")) for key, t in moments.items())


@pytest.mark.parametrize("name", ["sgd", "adamw", "lars", "lamb"])
def test_update_equals_plain_pytorch(name: str) -> None:
    stage = unsplit_stage(name=name)
    chain = build_whole(with_frozen_and_float64(MODEL), 0)
    rule = make_optimizer(name, learning_rate=0.1, weight_decay=0.1)
    plain = rule([p for p in chain.parameters() if p.requires_grad])
    for microbatch in range(3):
        x, g = (torch.randn(4, n, generator=torch.Generator().manual_seed(microbatch)) for n in (12, 5))
        stage.forward(microbatch, (x,))
        stage.backward(microbatch, (g,))
        stage.update(0.1)
        plain.zero_grad()
        y: Any = chain(x)
        y.backward(g)
        plain.step()
    for mine, theirs in zip(values(stage).values(), chain.state_dict().values(), strict=True):
        assert torch.equal(mine, theirs)


def test_flat_vector_excludes_frozen_parameters_and_keeps_float64() -> None:
    one = unsplit_stage()
    two = unsplit_stage()
    step(one, 0)
    vector = StageVector(one)
    x = vector.read()
    assert x.dtype == torch.float64 and not any(is_frozen(name) for name in vector.parameters(x))
    StageVector(two).write(x)
    a = values(one)
    b = values(two)
    assert all(torch.equal(a[name], b[name]) and a[name].dtype == b[name].dtype for name in a)
    StageVector(two).add(torch.ones_like(x))
    assert all(torch.allclose(values(two)[name], b[name] + (0 if is_frozen(name) else 1)) for name in b)
    again = vector.joined(vector.parameters(x))
    assert torch.equal(again, x[: vector.weights])


def test_state_copy_includes_frozen_parameters() -> None:
    source = unsplit_stage(name="adamw")
    joiner = unsplit_stage(name="adamw", seed=1)
    step(source, 0)
    states = [States([WeightsState(s), OptimizerState(s), UpdatesState(s)]) for s in (source, joiner)]
    states[1].copy_from(states[0].tensors(), states[0].values())
    for stage in source, joiner:
        step(stage, 2)
    one, two = (each.tensors() for each in states)
    assert one.keys() == two.keys() and all(torch.equal(one[name], two[name]) for name in one)


def test_fully_frozen_stage_propagates_gradients() -> None:
    model = with_frozen_and_float64(MODEL)
    for position in (0, 1):
        counts = (1, 1, 6) if position else (2, 6)
        frozen = dataclasses.replace(model, blocks=(model.blocks[1], *model.blocks[1:])) if not position else model
        rule = make_optimizer("adamw", learning_rate=0.1)
        options = StageOptions(decay_norm_and_bias=False, max_norm=0.1)
        if not position:
            counts = (1, 7)
        stage = make_stage(frozen, counts, position, rule, seed=0, criterion=None, options=options)
        (y,) = stage.forward(0, (torch.randn(4, 16),))
        gradients = stage.backward(0, (torch.ones_like(y),))
        assert position == 0 or not stage.updater.gradient_squares().any()
        assert stage.updater.apply_norm(4.0)  # the other stages' contribution
        stage.update(0.1)
        assert len(gradients) == position and all(bool(g.any()) for g in gradients)


def test_checkpoint_resume_and_export_include_frozen_parameters(tmp_path: Path) -> None:
    task = dataclasses.replace(tiny_task(), model=with_frozen_and_float64(tiny_task().model))

    def run(folder: Path, **options: Any) -> None:
        settings = tiny_settings(folder, **options)
        train(settings, task, join_world(None, timeout_s=60, directory=ROOT))

    options: dict[str, Any] = {"keep": 99, "checkpoint_every": 3, "clip_grad_norm": 1.0}
    run(tmp_path / "whole", checkpoint=str(tmp_path / "one"), **options)
    begun = str(tmp_path / "one" / "step-00000003")
    target = str(tmp_path / "m.safetensors")
    run(tmp_path / "resumed", checkpoint=str(tmp_path / "two"), resume=begun, export=target, **options)
    one = final(tmp_path / "one")
    two = final(tmp_path / "two")
    exported = load_file(target)
    assert one.keys() == two.keys() and all(torch.equal(one[name], two[name]) for name in one)
    model = with_frozen_and_float64(tiny_task().model)
    initial = full_state(model, list(build_whole(model, 0).links))
    assert exported.keys() == initial.keys()
    for name, value in exported.items():
        assert torch.equal(initial[name], value) == is_frozen(name)
        assert value.dtype == (torch.float64 if is_double(name) else torch.float32)
