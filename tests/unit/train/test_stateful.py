"""`States`: copying training state between stages, and the report of what is loaded, skipped or reinitialised."""

from collections.abc import Sequence

import pytest
import torch
from torch import Tensor

from pipeline.replicas.flat_params import StageVector
from pipeline.stage.build import make_stage
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.optim.loss_scaler import LossScaler
from pipeline.stage.optim.state import allocate_state, reset
from pipeline.stage.stage import Stage, StageOptions
from pipeline.sync.model_averaging.local_sgd import LocalSgd, LocalSteps
from pipeline.sync.model_averaging.outer_optimizers import DiLoCo, OuterOptimiser, OuterRule, SlowMo
from pipeline.sync.protocol import BaseSynchroniser
from pipeline.train.saving.stateful import (
    LossScaleState,
    OptimizerState,
    Stateful,
    States,
    SynchroniserState,
    UpdatesState,
    WeightsState,
)
from pipeline.zoo.mlp import mlp

MODEL = mlp(inputs=6, width=5, depth=4, num_classes=3, activation="tanh", batchnorm=True)


def stage_of(counts: Sequence[int] = (4,), position: int = 0, *, name: str = "adamw", seed: int = 0) -> Stage:
    optimizer = make_optimizer(name, learning_rate=0.1)
    return make_stage(MODEL, counts, position, optimizer, seed=seed, criterion=None, options=StageOptions())


def states_of(stage: Stage, *more: Stateful) -> States:
    return States([WeightsState(stage), OptimizerState(stage), UpdatesState(stage), *more])


def copies(states: States) -> dict[str, Tensor]:
    return {name: tensor.detach().clone() for name, tensor in states.tensors().items()}


def batch(microbatch: int, numbers: int = 6) -> tuple[Tensor, ...]:
    return (torch.randn(4, numbers, generator=torch.Generator().manual_seed(microbatch)),)


def start(stage: Stage, microbatch: int) -> None:
    (y,) = stage.forward(microbatch, batch(microbatch))
    assert y.shape == (4, 3)


def finish(stage: Stage, microbatch: int) -> None:
    stage.backward(microbatch, batch(microbatch + 1000, 3))
    stage.update(0.1)


def train(stage: Stage, first: int, last: int) -> None:
    """Train as PipeDream does: the next forward runs before the update, so two weight versions exist."""
    for microbatch in range(first, last):
        start(stage, microbatch + 1)
        finish(stage, microbatch)


@pytest.mark.parametrize("name", ["sgd", "adamw", "lars", "lamb"])
def test_copied_state_trains_identically_with_two_weight_versions(name: str) -> None:
    source = stage_of(name=name)
    target = stage_of(name=name, seed=1)
    for stage, batches in (source, 5), (target, 2):
        start(stage, 0)
        train(stage, 0, batches)
    finish(source, 5)
    target_in_flight = 2  # this micro-batch pins the target's old weights during the copy
    states_of(target).copy_from(copies(states_of(source)), states_of(source).values())
    target.backward(target_in_flight, batch(0, 3))
    target.weights.forget_gradients()
    for stage in source, target:
        start(stage, 6)
        train(stage, 6, 10)
        assert stage.weights.versions >= 2 and stage.updater.updates == 10
    one = copies(states_of(source))
    two = copies(states_of(target))
    assert one.keys() == two.keys() and all(torch.equal(one[key], two[key]) for key in one if "running" not in key)
    assert {kind.dtype for key, kind in two.items() if key.endswith(".step")} <= {torch.float32}


@pytest.mark.parametrize(("fused", "device"), [(True, "meta"), (False, "cpu")])
def test_step_count_is_allocated_on_the_same_device_as_in_torch(fused: bool, device: str) -> None:
    parameter = torch.nn.Parameter(torch.zeros(3, device="meta", dtype=torch.float64))
    step = allocate_state("step", torch.Size([]), parameter, {"fused": fused})
    assert (step.dtype, step.device.type) == (torch.float32, device)
    moment = allocate_state("exp_avg", torch.Size([3]), parameter, {"fused": fused})
    assert (moment.dtype, moment.device.type) == (torch.float64, "meta")


def test_the_versions_of_a_parameter_share_the_one_state_that_was_loaded() -> None:
    source = stage_of()
    target = stage_of()
    start(source, 0)
    train(source, 0, 3)
    finish(source, 3)
    states_of(target).copy_from(copies(states_of(source)), states_of(source).values())
    start(target, 4)
    train(target, 4, 6)
    for leaves in (target.weights.newest.leaves,):
        for leaf, state in zip(leaves, target.updater.optimizer_states, strict=True):
            assert target.updater.optimizer.state[leaf] is state and float(state["step"]) == 6


def test_step_after_reset_momentum_equals_a_first_step() -> None:
    fresh = stage_of()
    used = stage_of()
    start(used, 0)
    train(used, 0, 3)
    finish(used, 3)
    used.updater.reset_momentum()
    start(fresh, 4)
    states_of(used).members[0].load_targets({})  # the same weights:
    for mine, theirs in zip(used.weights.newest.leaves, fresh.weights.newest.leaves, strict=True):
        mine.data.copy_(theirs.data)
    start(used, 4)
    for stage in used, fresh:
        finish(stage, 4)
    for mine, theirs in zip(used.weights.newest.leaves, fresh.weights.newest.leaves, strict=True):
        assert torch.equal(mine, theirs), "the first step after a reset is a first step"


def test_reset_zeroes_all_state_of_a_scalar_parameter() -> None:
    state = {"step": torch.tensor(5.0), "exp_avg": torch.tensor(2.0), "exp_avg_sq": torch.tensor(3.0)}
    reset([(torch.tensor(1.0), state)])
    assert [float(value) for value in state.values()] == [0.0, 0.0, 0.0]


def mixing(stage: Stage, rule: OuterRule) -> tuple[BaseSynchroniser, list[Stateful]]:
    vector = StageVector(stage)
    sync = LocalSgd(LocalSteps(local_steps=2), OuterOptimiser(rule))
    return sync, [SynchroniserState(sync, vector)]


def test_outer_optimizer_state_is_stored_per_parameter_and_reshards() -> None:
    given: dict[str, Tensor] = {}
    for position in range(2):
        stage = stage_of((1, 3), position)
        sync, members = mixing(stage, SlowMo())
        flat = StageVector(stage).read()
        sync.begin(flat)
        sync.load_state({"anchor": flat + 1, "slowmo_momentum": flat * 2})
        given |= copies(states_of(stage, *members))
    whole = stage_of()
    sync, members = mixing(whole, SlowMo())
    states_of(whole, *members).copy_from(given, {})
    named = StageVector(whole).parameters
    for name, value in named(StageVector(whole).read()).items():
        assert torch.equal(given[f"sync.{name}.anchor"], value + 1)
        assert torch.equal(named(sync.state()["anchor"])[name], value + 1)
        assert torch.equal(named(sync.state()["slowmo_momentum"])[name], value * 2)


def test_outer_momentum_is_reinitialised_for_a_different_outer_optimizer() -> None:
    stage = stage_of()
    sync, members = mixing(stage, SlowMo())
    sync.begin(StageVector(stage).read())
    states = states_of(stage, *members)
    other = stage_of()
    diloco, others = mixing(other, DiLoCo())
    theirs = states_of(other, *others)
    load_report = theirs.load_report(list(states.tensors()), [])
    assert (
        "the synchroniser's anchor" in load_report.taken
        and "the synchroniser's slowmo_momentum" in load_report.left_out
    )
    assert "the synchroniser's diloco_momentum" in load_report.reinitialised
    theirs.copy_from(copies(states), {})
    assert not diloco.state()["diloco_momentum"].any() and diloco.state()["anchor"].any()


def test_loss_scale_is_loaded_only_under_fp16_and_the_report_says_so() -> None:
    stage = stage_of(name="sgd")
    scaler = LossScaler(scale=4.0)
    values = {"loss scale": {"scale": 512.0, "good_steps": 7}, "updates": {"made": 3, "skipped": 1}}
    plain = states_of(stage)
    half = states_of(stage, LossScaleState(scaler))
    plain.load({}, values)
    assert scaler.scale == 4.0 and (stage.updater.updates, stage.updater.skipped_updates) == (3, 1)
    assert str(plain.load_report(["model.a"], values)) == (
        "with weights; left out: loss scale; reinitialised: the optimizer's momentum_buffer"
    )
    half.load({}, values)
    assert (scaler.scale, scaler.good_steps) == (512.0, 7)
    assert half.load_report(["model.a"], values).taken == ("weights", "loss scale")
    assert half.load_report(["model.a"], {}).reinitialised == ("loss scale", "the optimizer's momentum_buffer")


def test_the_state_of_another_stage_is_refused() -> None:
    first, second = (states_of(stage_of((2, 2), position)) for position in range(2))
    with pytest.raises(ValueError, match="the state belongs to another stage: it has no model"):
        first.copy_from(copies(second), {})
