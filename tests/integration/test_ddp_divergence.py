"""The hook's warnings of diverging replicas, against the weights that the ranks really end with."""

import gc
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer, ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel as Wrapper
from torch.nn.utils import parameters_to_vector
from torch.utils.checkpoint import checkpoint

from heturun.ddp import HookState, comm_hook
from pipeline.api import ddp_report
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import scenario
from tests.integration.test_ddp_hook_jobs import RANKS, from_all_ranks, hooked, process_group
from tests.integration.test_ddp_int8_jobs import automatic_hooks

UPDATES = 10
UNFROZEN = "frozen or missing when it was wrapped (0.weight and 1 more)"
BYPASSED = "no gradients were exchanged in 8 optimiser steps of Sequential"
DIVERGED = "the replicas have diverged"


def make_model(*, frozen=False):
    model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
    model[0].requires_grad_(not frozen)
    return model


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def backward(forward):
    """Run a pass on this rank's own random data."""
    loss = (forward(torch.randn(4, 8)) - 1).square().mean()
    loss.backward()
    return loss


def train(forward, *optimizers, updates=UPDATES):
    for _ in range(updates):
        backward(forward)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


def train_by_hand(wrapper, rate=0.1):
    for _ in range(UPDATES):
        wrapper.zero_grad()
        backward(wrapper)
        for parameter in wrapper.parameters():
            if parameter.grad is not None:
                parameter.data.sub_(rate * parameter.grad)


def perturbed_backward(wrapper, changes):
    saved = [parameter.detach().clone() for parameter in wrapper.parameters()]
    for parameter, change in zip(wrapper.parameters(), changes, strict=True):
        parameter.data.add_(change)
    backward(wrapper)
    for parameter, value in zip(wrapper.parameters(), saved, strict=True):
        parameter.data.copy_(value)


# --- healthy habits; each returns its model


def weight_noise(wrap, *, passes=1, make_optimizer=sgd):
    wrapper = wrap(make_model())
    optimizer = make_optimizer(wrapper)
    for _ in range(UPDATES // passes):
        for _ in range(passes):
            perturbed_backward(wrapper, [0.1 * torch.randn_like(each) for each in wrapper.parameters()])
        optimizer.step()
        optimizer.zero_grad()
    return wrapper


def zero(model):
    return ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)


def sam_with_a_first_pass_on_the_inner_model(wrap):
    wrapper = wrap(make_model())
    optimizer = sgd(wrapper)
    for _ in range(UPDATES):
        backward(wrapper.module)
        ascent = [each.grad.clone() for each in wrapper.parameters()]
        optimizer.zero_grad()
        perturbed_backward(wrapper, ascent)
        optimizer.step()
        optimizer.zero_grad()
    return wrapper


def shards_that_are_broadcast_after_the_step(wrap):
    wrapper = wrap(make_model())
    parameters = list(wrapper.parameters())
    optimizer = torch.optim.SGD(parameters[dist.get_rank() :: RANKS], 0.1)
    for _ in range(8):  # the last step is sampled too
        wrapper.zero_grad()
        train(wrapper, optimizer, updates=1)
        for owner, parameter in enumerate(parameters):
            dist.broadcast(parameter.data, owner)
    return wrapper


def post_local_sgd(wrap):
    wrapper = wrap(make_model())
    optimizer = PostLocalSGDOptimizer(sgd(wrapper), PeriodicModelAverager(period=UPDATES, warmup_steps=4))
    train(wrapper, optimizer, updates=4)
    with wrapper.no_sync():
        train(wrapper, optimizer, updates=UPDATES + 1)
    return wrapper


def gan(wrap):
    """The critic has ten steps for each of the generator's, and fixed features that `requires_grad_` also switches."""
    generator = wrap(make_model())
    critic = wrap(make_model(frozen=True))
    optimizers = [sgd(generator), sgd(critic.module[2])]
    for _ in range(2):
        critic.requires_grad_(True)
        train(lambda noise: critic(generator(noise).detach()), optimizers[1])
        critic.requires_grad_(False)
        train(lambda noise: critic.module(generator(noise)), optimizers[0], updates=1)
    return nn.ModuleList([generator, critic])


def wrapping_again(wrap):
    model = make_model(frozen=True)
    optimizer = sgd(model)
    first = wrap(model)
    train(first, optimizer, updates=2)
    train(wrap(model.requires_grad_(True)), optimizer)
    return first


def freezing_after_wrapping(wrap):
    wrapper = wrap(make_model(), find_unused_parameters=True)
    optimizer = sgd(wrapper)
    wrapper.module[0].requires_grad_(False)
    train(wrapper, optimizer, updates=2)
    train(wrapper.requires_grad_(True), optimizer)
    return wrapper


def an_optimiser_for_each_parameter(wrap):
    wrapper = wrap(nn.Sequential(*(nn.Linear(8, 8) for _ in range(5))))
    train(wrapper, *(torch.optim.SGD([each], 0.1) for each in wrapper.parameters()), updates=3)
    return wrapper


def two_tasks_in_turn(wrap):
    trunk = make_model()
    tasks = nn.ModuleList(wrap(nn.Sequential(trunk, nn.Linear(8, 8))) for _ in range(2))
    optimizer = sgd(tasks)
    for task in [*tasks, tasks[0]]:
        train(task, optimizer)
    return tasks


def ignored_parameters_that_the_program_averages(wrap):
    model = make_model()
    Wrapper._set_params_and_buffers_to_ignore_for_model(model, ["0.bias"])
    dist.broadcast(model[0].bias.data, 0)
    wrapper = wrap(model)
    optimizer = sgd(wrapper)
    optimizer.register_step_pre_hook(lambda *_: dist.all_reduce(model[0].bias.grad))
    train(wrapper, optimizer)
    return wrapper


def skipped_overflows_and_a_closure(wrap):
    wrapper = wrap(make_model())
    optimizer = sgd(wrapper)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127)
    for _ in range(UPDATES):
        scaler.scale(100 * wrapper(torch.randn(4, 8)).mean()).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    for _ in range(UPDATES):
        optimizer.step(lambda: backward(wrapper))
        optimizer.zero_grad()
    return wrapper


def uneven_inputs(wrap):
    wrapper = wrap(make_model())
    with wrapper.join():
        train(wrapper, sgd(wrapper), updates=2 + 4 * dist.get_rank())
    return wrapper


class TwoParts(nn.Module):
    """Calls its second part through `call`."""

    def __init__(self, call, dtype):
        super().__init__()
        self.first = make_model()
        self.second = make_model().to(dtype)
        self.call = call
        self.dtype = dtype

    def forward(self, inputs):
        return self.call(self.second, self.first(inputs).to(self.dtype))


def two_parts(wrap, *, call=nn.Module.__call__, dtype=torch.float32):
    wrapper = wrap(TwoParts(call, dtype))
    train(wrapper, sgd(wrapper))
    return wrapper


def calling_forward(wrap):
    wrapper = wrap(make_model())
    train(wrapper.forward, sgd(wrapper))
    return wrapper


def no_optimiser(wrap):
    wrapper = wrap(make_model())
    train_by_hand(wrapper)
    return wrapper


HEALTHY = [
    weight_noise,
    partial(weight_noise, passes=3),
    partial(weight_noise, make_optimizer=zero),
    sam_with_a_first_pass_on_the_inner_model,
    shards_that_are_broadcast_after_the_step,
    post_local_sgd,
    gan,
    wrapping_again,
    freezing_after_wrapping,
    an_optimiser_for_each_parameter,
    two_tasks_in_turn,
    ignored_parameters_that_the_program_averages,
    skipped_overflows_and_a_closure,
    uneven_inputs,
    partial(two_parts, call=partial(checkpoint, use_reentrant=True)),
    partial(two_parts, call=partial(checkpoint, use_reentrant=False)),
    partial(two_parts, dtype=torch.bfloat16),
    calling_forward,
    no_optimiser,
]


# --- habits that let the replicas diverge


def unfreezing(wrap, *, how="same optimiser"):
    wrapper = wrap(make_model(frozen=True))
    model = wrapper.module
    optimizers = [sgd(model if how == "same optimiser" else model[2])]
    with wrapper.join(enable=how == "new group"):  # it ends the comparison, but not the scan
        train(wrapper, *optimizers, updates=2)
    model.requires_grad_(True)
    if how == "new layer":
        model[0] = nn.Linear(8, 8)
    if how in ("new group", "new layer"):
        optimizers[0].add_param_group({"params": model[0].parameters()})
    if how == "second optimiser":
        optimizers.append(sgd(model[0]))
    train(wrapper, *optimizers, updates=2)
    return wrapper


def unfreezing_without_an_optimiser(wrap):
    wrapper = wrap(make_model(frozen=True))
    train_by_hand(wrapper.requires_grad_(True))
    return wrapper


def calling_the_inner_model(wrap, *, first_updates=0, make_optimizer=sgd):
    wrapper = wrap(make_model())
    optimizer = make_optimizer(wrapper)
    train(wrapper, optimizer, updates=first_updates)
    for _ in range(2):
        train(wrapper.train().module, optimizer, updates=4)
        with torch.no_grad():
            wrapper.eval()(torch.randn(4, 8))
    return wrapper


def another_rate(wrap, *, has_optimiser):
    wrapper = wrap(make_model())
    rate = 0.1 * (1 + dist.get_rank())
    if has_optimiser:
        train(wrapper, torch.optim.SGD(wrapper.parameters(), rate))
    else:
        train_by_hand(wrapper, rate)
    return wrapper


DIVERGING = [
    *((partial(unfreezing, how=how), UNFROZEN) for how in ("same optimiser", "new group", "second optimiser")),
    (partial(unfreezing, how="new layer"), UNFROZEN),
    (unfreezing_without_an_optimiser, UNFROZEN),
    (calling_the_inner_model, BYPASSED),
    (partial(calling_the_inner_model, first_updates=3), BYPASSED),
    (partial(another_rate, has_optimiser=True), DIVERGED),
    (partial(another_rate, has_optimiser=False), DIVERGED),
]


def hooks(how):
    """Return a context that makes the default group, and the function that wraps a model."""
    if how == "by hand":
        return process_group("aabb"), hooked
    return automatic_hooks(), Wrapper


def outcome_of(habit, wrap):
    """Return whether the ranks end with equal weights, and this rank's warnings."""
    torch.manual_seed(dist.get_rank())
    with mock.patch.object(ddp_report, "_said", set()), logged_lines() as lines:
        weights = from_all_ranks(parameters_to_vector(habit(wrap).parameters()).detach())
        ddp_report.Report.current().poll()  # all ranks have published their samples by now
    are_equal = all(torch.equal(each, weights[0]) for each in weights)
    return are_equal, [line for line in lines if line.startswith("warning") and "as long to compute" not in line]


@scenario("2x2")
@thorough
@pytest.mark.parametrize("how", ["automatic", "by hand"])
def test_no_healthy_habit_gets_a_warning(how):
    group, wrap = hooks(how)
    gc.collect()  # the reports of earlier scenarios
    with mock.patch.object(ddp_report, "_said", set()), logged_lines() as lines:
        with group:
            outcomes = [(habit, *outcome_of(habit, wrap)) for habit in HEALTHY]
        gc.collect()  # ends the report
    assert outcomes == [(habit, True, []) for habit in HEALTHY]
    assert not [line for line in lines if DIVERGED in line]


@scenario("2x2")
@thorough(except_cases=["automatic"])
@pytest.mark.parametrize("how", ["automatic", "by hand"])
def test_rank_0_names_the_cause_of_diverging_replicas_once(how):
    group, wrap = hooks(how)
    with group:
        is_first = dist.get_rank() == 0
        for habit, cause in DIVERGING:
            are_equal, warnings = outcome_of(habit, wrap)
            assert not are_equal, habit
            assert [cause in line for line in warnings] == [True] * is_first, (habit, warnings)


@scenario("2x2")
@thorough
def test_steps_count_once_under_zero_and_an_own_hook_may_stop_calling_ours():
    def own_hook(state, bucket):
        if model.training:
            return comm_hook(state[0], bucket)
        local = torch.futures.Future()
        local.set_result(bucket.buffer())
        return local

    with process_group("aabb") as rank, logged_lines() as lines:
        model = Wrapper(make_model())
        model.register_comm_hook([HookState(model)], own_hook)
        optimizer = zero(model)
        train(model, optimizer, updates=4)
        train(model.eval(), optimizer)
        train(model.module, optimizer, updates=7)
        assert not [line for line in lines if line.startswith("warning")]
        train(model.module, optimizer, updates=1)
    assert sum(BYPASSED in line for line in lines) == (rank == 0)


class WithAnUnusedLayer(nn.Module):
    def __init__(self):
        super().__init__()
        self.unused = nn.Linear(600, 600)  # fills the last bucket
        self.used = make_model()

    def forward(self, inputs):
        return self.used(inputs)


@scenario("2x2")
@thorough
def test_the_summary_needs_no_last_bucket():
    gc.collect()  # the reports of earlier scenarios
    options = {"find_unused_parameters": True, "skip_all_reduce_unused_params": True, "bucket_cap_mb": 0.001}
    with mock.patch.object(ddp_report, "_said", set()), automatic_hooks() as (rank, _), logged_lines() as lines:
        wrapper = Wrapper(WithAnUnusedLayer(), **options)
        train(wrapper, sgd(wrapper), updates=7)
    summary = "were equal after 4 exchanges, in a sample of those that DDP averages in WithAnUnusedLayer"
    assert sum(line.endswith(summary) for line in lines) == (rank == 0), lines


@scenario("2x2")
@thorough
def test_a_compiled_training_step_equals_one_process():
    def update_of(wrap, compile_step, rows):
        torch.manual_seed(0)
        model = nn.Linear(192, 192)
        start = model.weight.detach().clone()
        wrapper = wrap(model)
        optimizer = sgd(model)

        @compile_step
        def step(inputs):
            optimizer.zero_grad()
            wrapper(inputs).square().mean().backward()
            optimizer.step()

        for inputs in torch.randn(UPDATES, 16, 192):
            step(inputs[rows])
        return model.weight.detach() - start

    with automatic_hooks() as (rank, warnings):
        found = update_of(Wrapper, torch.compile(backend="eager"), slice(rank, None, RANKS))
    expected = update_of(lambda model: model, lambda step: step, slice(None))
    assert 0.0001 < (found - expected).norm() / expected.norm() < 0.02
    assert not warnings
