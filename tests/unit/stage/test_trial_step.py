"""A stage's trial step: it gives what the real step would, and leaves no trace."""

import copy
from functools import partial, wraps
from math import inf, nan
from types import MethodType

import pytest
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from pipeline.api.ddp_steps import StepWatch
from pipeline.models.criterion import Classification
from pipeline.models.layered import Block, LayeredModel
from pipeline.models.memory_tracker import LiveBytes
from pipeline.stage.build import make_stage
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.optim.trial_step import ELEMENTWISE
from pipeline.stage.optim.user import UserOptimizer
from pipeline.stage.stage import StageOptions

RATE = 0.01
BUILT_IN = ["sgd", "adamw", "lamb", "lars", "rmsprop", "adagrad", "signum", "muon", "adamw8bit"]


def layers(dtype=torch.float32):
    """Return a model whose first matrix is most of it, and is cut into slices."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Sequential(nn.Linear(300, 130), nn.Tanh(), nn.Linear(130, 5)), nn.Linear(5, 5)).to(dtype)


def first_stage(model, optimizer, **options):
    blocks = tuple(Block(str(n), f"{n}.", lambda n=n: model[n]) for n in range(2))
    layered = LayeredModel("two", blocks, 0, 0, lambda batch: (torch.zeros(batch, 300),))
    if isinstance(optimizer, str):
        optimizer = make_optimizer(optimizer, learning_rate=1.0, weight_decay=0.1)
    options = StageOptions(predicts_weights=True, decay_norm_and_bias=False, **options)
    return make_stage(layered, (1, 1), 0, optimizer, seed=0, criterion=Classification(), options=options)


def forward(stage, number):
    """Start a batch; all are the same, so that any part of an update has the mean gradient of the whole."""
    inputs = torch.randn(2, 300, generator=torch.Generator().manual_seed(stage.updater.updates))
    stage.forward(number, (inputs.to(stage.weights.slots[0].dtype),))


def backward(stage, number, value=1 / 4):
    stage.backward(
        number, (torch.full((2, 5), value * stage.updater.scaler.scale, dtype=stage.weights.slots[0].dtype),)
    )


def update(stage, *, back=0):
    """Complete an update of four batches."""
    for number in range(back, 4):
        if number not in stage.passes.in_flight:
            forward(stage, number)
        backward(stage, number)
    stage.updater.drop_weights()
    stage.updater.unscale_and_clip(float(stage.updater.gradient_squares().sum()))
    stage.update(RATE)


def begin_update(stage, value=1 / 4):
    """Start four batches, and get the gradient of one."""
    for number in range(4):
        forward(stage, number)
    backward(stage, 0, value)


def seen_by_forwards(stage):
    version = stage.weights.hold()
    stage.weights.release(version)
    return torch.cat([leaf.detach().flatten() for leaf in version.leaves])


def prediction_and_result(stage):
    """Return the change of the weights that the stage predicts for its second update, and the real one."""
    update(stage)
    before = seen_by_forwards(stage)
    begin_update(stage)
    untouched = (stage.weights.newest.flats, stage.weights.gradients, stage.updater.optimizer_states)
    copies = copy.deepcopy(untouched)
    stage.updater.predict_weights(lambda: RATE)
    predicted = seen_by_forwards(stage)
    torch.testing.assert_close(untouched, copies, rtol=0, atol=0)
    update(stage, back=1)
    return predicted - before, seen_by_forwards(stage) - before


def assert_predicts(stage, tolerance=1e-3):
    predicted, result = prediction_and_result(stage)
    assert (predicted - result).norm() < tolerance * result.norm()


@pytest.mark.parametrize("name", BUILT_IN)
def test_a_built_in_optimiser_predicts_its_step(name):
    if name == "adamw8bit":
        pytest.importorskip("bitsandbytes")
    assert_predicts(first_stage(layers(), name))


def test_16_bit_weights_are_predicted_within_their_rounding():
    assert_predicts(first_stage(layers(torch.bfloat16), "adamw"), tolerance=0.05)


@pytest.mark.parametrize("name", ELEMENTWISE)
def test_a_users_optimiser_predicts_with_its_groups_rates(name):
    model = layers()
    groups = [{"params": model[0][0].parameters(), "lr": 0.02}, {"params": [model[0][2].weight]}]
    optimizer = getattr(torch.optim, name)(groups, lr=0.005)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    assert_predicts(first_stage(model, UserOptimizer(model, optimizer, scheduler)))


def assert_repeats_last_step(stage):
    """Make an update, and predict the next one."""
    initial = seen_by_forwards(stage)
    update(stage)
    updated = seen_by_forwards(stage)
    begin_update(stage)
    stage.updater.predict_weights(partial(pytest.fail, "no rate is needed"))
    torch.testing.assert_close(seen_by_forwards(stage), updated + (updated - initial).nan_to_num())


def wrap_step(optimizer, hook):
    step = optimizer.step
    optimizer.step = wraps(step)(lambda: (hook(), step()))


def bind_step(optimizer, hook):
    """Replace the step before a scheduler wraps it."""
    optimizer.step = MethodType(lambda own: (hook(), type(own).step(own)), optimizer)
    torch.optim.lr_scheduler.StepLR(optimizer, 1)


@pytest.mark.parametrize(
    "register",
    [
        torch.optim.Optimizer.register_step_pre_hook,
        lambda _, hook: register_optimizer_step_pre_hook(hook),
        lambda _, hook: register_optimizer_step_post_hook(hook),
        wrap_step,
        bind_step,
    ],
    ids=["pre", "global_pre", "global_post", "wrapped", "bound"],
)
def test_an_optimiser_with_a_hook_repeats_its_last_step(request, register):
    model = layers()
    optimizer = torch.optim.AdamW(model.parameters())
    calls = []
    if handle := register(optimizer, lambda *_: calls.append(1)):
        request.addfinalizer(handle.remove)
    assert_repeats_last_step(first_stage(model, UserOptimizer(model, optimizer)))
    assert calls == [1]


def test_a_stage_predicts_nothing_while_its_optimiser_has_a_hook_after_the_step():
    stage = first_stage(layers(), "adamw")
    with stage.updater.optimizer.register_step_post_hook(lambda *_: None):
        predicted, result = prediction_and_result(stage)
    assert not predicted.any() and result.any()
    assert_predicts(stage)


def test_the_rule_follows_a_hook_that_comes_and_goes():
    stage = first_stage(layers(), "adamw")
    update(stage)
    before = seen_by_forwards(stage)
    begin_update(stage)
    with register_optimizer_step_post_hook(lambda *_: None):
        stage.updater.predict_weights(lambda: RATE)
        assert torch.equal(seen_by_forwards(stage), before)  # no step has been recorded
        update(stage, back=1)
        stage.updater.forget_steps()  # two steps would add the second-order term
        assert_repeats_last_step(stage)
        update(stage, back=1)
    assert_predicts(stage)

    before = seen_by_forwards(stage)
    begin_update(stage)
    with register_optimizer_step_post_hook(lambda *_: None):
        stage.updater.predict_weights(lambda: RATE)
    assert torch.equal(seen_by_forwards(stage), before)  # the step that the first hook saw is forgotten


def test_the_hooks_of_heturun_and_of_the_profiler_leave_the_trial_step_and_do_not_see_it():
    steps = StepWatch()
    with (
        register_optimizer_step_pre_hook(steps._before_step),
        register_optimizer_step_post_hook(steps._after_step),
        register_optimizer_step_post_hook(torch.profiler._optimizer_post_hook),
    ):
        assert_predicts(first_stage(layers(), "adamw"))
    assert steps.count == 2


def test_an_unknown_optimiser_is_never_tried_and_its_last_step_is_repeated():
    class Counting(torch.optim.SGD):
        steps = 0

        def step(self):
            Counting.steps += 1
            super().step()

    model = layers()
    assert_repeats_last_step(first_stage(model, UserOptimizer(model, Counting(model.parameters(), lr=0.1))))
    assert Counting.steps == 1


def test_the_loss_scale_is_taken_out():
    assert_predicts(first_stage(layers(), "sgd", amp=torch.float16, loss_scale=64.0))


@pytest.mark.parametrize("name", ["sgd", "adamw", "lamb", "muon", "adamw8bit", "signum"])
def test_an_overflow_gives_no_prediction(name):
    if name == "adamw8bit":
        pytest.importorskip("bitsandbytes")
    stage = first_stage(layers(), name, amp=torch.float16, loss_scale=64.0)
    update(stage)
    before = seen_by_forwards(stage)
    begin_update(stage, 1e9)
    stage.updater.predict_weights(lambda: RATE)
    assert torch.equal(seen_by_forwards(stage), before)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
@pytest.mark.parametrize(("gradient", "max_norm"), [(nan, None), (inf, None), (-inf, None), (inf, 1.0), ("max", None)])
def test_a_trial_that_is_not_finite_gives_no_prediction(dtype, gradient, max_norm):
    stage = first_stage(layers(dtype), make_optimizer("sgd", learning_rate=1.0), max_norm=max_norm)
    before = seen_by_forwards(stage)
    begin_update(stage)
    stage.weights.gradients[-1][0] = torch.finfo(dtype).max if gradient == "max" else gradient
    stage.updater.predict_weights(lambda: 1.0)
    assert torch.equal(seen_by_forwards(stage), before)


def test_both_rules_predict_beside_an_infinite_weight():
    def masked_stage(**options):
        model = layers()
        model[0][0].bias.data[0] = -inf
        return first_stage(model, make_optimizer("sgd", learning_rate=1.0, weight_decay=0.0), **options)

    assert_repeats_last_step(masked_stage(trial_obstacle="no gradient is back"))
    stage = masked_stage(trial_obstacle="no gradient is back")
    versions = []
    for _ in range(3):
        update(stage)
        versions.append(seen_by_forwards(stage))
    earlier, last = torch.stack(versions).diff(dim=0).nan_to_num()
    stage.updater.predict_weights(lambda: RATE, delay=3)
    torch.testing.assert_close(seen_by_forwards(stage), versions[-1] + 9 * last - 6 * earlier)
    predicted, result = prediction_and_result(masked_stage())
    torch.testing.assert_close(predicted, result, equal_nan=True)


def test_an_update_without_a_gradient_back_is_not_predicted():
    stage = first_stage(layers(), "sgd")
    update(stage)
    before = seen_by_forwards(stage)
    forward(stage, 0)
    stage.updater.predict_weights(partial(pytest.fail, "the batches in flight may be of a later update"))
    assert torch.equal(seen_by_forwards(stage), before)


@pytest.mark.parametrize("last_factor", [0.001, 1.0])
def test_a_trial_is_clipped_by_the_last_factor_and_to_the_norm(last_factor):
    max_norm = 5.0
    stage = first_stage(layers(), make_optimizer("sgd", learning_rate=1.0, momentum=0.0), max_norm=max_norm)
    stage.updater.unscale_and_clip((max_norm / last_factor) ** 2)
    before = seen_by_forwards(stage)
    begin_update(stage)
    norm = 4 * float(stage.updater.gradient_squares().sum().sqrt())
    assert 0.001 * norm < max_norm < norm
    stage.updater.predict_weights(lambda: 1.0)
    assert float((seen_by_forwards(stage) - before).norm()) == pytest.approx(min(last_factor * norm, max_norm), 1e-3)


@pytest.mark.parametrize("name", ["sgd", "adamw"])
def test_the_copies_take_less_memory_than_a_last_step_even_if_one_matrix_is_most_of_the_stage(name):
    model = layers()
    model[0][0] = nn.Sequential(nn.Linear(300, 1000), nn.AdaptiveAvgPool1d(130))
    stage = first_stage(model, name)
    update(stage)
    begin_update(stage)
    stage.updater.predict_weights(lambda: RATE)
    kept = stage.weights.hold()
    stage.weights.release(kept)
    states = [tensor for state in stage.updater.optimizer_states for tensor in state.values()]
    with LiveBytes(*stage.weights.newest.leaves, *kept.leaves, *stage.weights.gradients, *states) as live:
        stage.updater.predict_weights(lambda: RATE)
    assert 0 < live.most < seen_by_forwards(stage).nbytes
