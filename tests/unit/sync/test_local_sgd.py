"""Local SGD: its schedule of averages, and its outer optimisers."""

from math import isclose

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.model_averaging.local_sgd import LocalSgd, LocalSteps
from pipeline.sync.model_averaging.outer_optimizers import DiLoCo, OuterOptimiser, OuterRule, SlowMo
from pipeline.sync.protocol import BaseSynchroniser
from tests.unit.sync.test_sync import LEARNING_RATE, gradient, local_sgd, models, train, train_step


def test_local_sgd_with_one_local_step_is_all_reduce_of_gradients() -> None:
    replicas = train(local_sgd(3, local_steps=1), 12)
    x = models(1)[0]
    for step in range(1, 13):
        x = x - LEARNING_RATE * torch.stack([gradient(pipeline, x, step) for pipeline in range(3)]).mean(0)
    for model in replicas.models.values():
        torch.testing.assert_close(model, x, rtol=0, atol=1e-6)


@pytest.mark.parametrize(
    ("step_schedule", "picture"),
    [
        (LocalSteps(local_steps=4), "...A...A...A"),
        (LocalSteps(local_steps=4, initial_steps=3), "..LA...A...A"),
        (LocalSteps(local_steps=4, initial_steps=3, single_process=False), "AAAA...A...A"),
        (LocalSteps(local_steps=4, initial_steps=4), "...L...A...A"),
        (LocalSteps(local_steps=4, host_steps=2), ".h.A.h.A.h.A"),
        (LocalSteps(local_steps=4, host_steps=2, initial_steps=3), "..LA.h.A.h.A"),
        (LocalSteps(local_steps=1), "AAAAAAAAAAAA"),
    ],
)
def test_local_sgd_step_schedule(step_schedule: LocalSteps, picture: str) -> None:
    letters = {"": ".", "average": "A", "adopt": "L", "host": "h"}
    assert "".join(letters[step_schedule.after(step)] for step in range(1, 13)) == picture


@given(
    local=st.integers(1, 12), initial=st.integers(0, 12), single=st.booleans(), divisor=st.none() | st.integers(1, 12)
)
@settings(deadline=None, max_examples=100)
def test_every_mixing_step_is_a_multiple_of_the_period(
    local: int, initial: int, single: bool, divisor: int | None
) -> None:
    host = None if divisor is None or local % divisor else divisor
    step_schedule = LocalSteps(local_steps=local, initial_steps=initial, single_process=single, host_steps=host)
    assert all(step % step_schedule.every == 0 for step in range(1, 100) if step_schedule.after(step))


def test_single_process_warm_up_ends_with_all_adopting_the_first_pipelines_weights() -> None:
    syncs = local_sgd(3, local_steps=100, initial_steps=4)
    replicas = train(syncs, 3)
    assert not replicas.rounds and replicas.disagreement > 0
    alone = train(local_sgd(1, local_steps=100), 4)
    train_step(replicas, syncs, 4)
    assert all(torch.equal(model, alone.models[0]) for model in replicas.models.values())


def test_multiple_processes_average_at_each_initial_step() -> None:
    replicas = train(local_sgd(3, local_steps=100, initial_steps=4, single_process=False), 4)
    synchronous = train(local_sgd(3, local_steps=1), 4)
    assert all(torch.equal(replicas.models[p], synchronous.models[p]) for p in range(3))


def test_hierarchical_local_sgd_averages_inside_hosts_more_often_than_across() -> None:
    hosts = ["a", "a", "b", "b"]
    syncs = local_sgd(4, local_steps=4, host_steps=2)
    replicas = train(syncs, 2, hosts=hosts)
    x = replicas.models
    assert torch.equal(x[0], x[1]) and torch.equal(x[2], x[3]) and not torch.equal(x[0], x[2])
    for step in (3, 4):
        train_step(replicas, syncs, step)
    assert replicas.equal
    assert replicas.rounds == [("host", (0, 1)), ("host", (2, 3)), ("", (0, 1, 2, 3))]


@pytest.mark.parametrize("begin", [True, False])
@pytest.mark.parametrize("rule", [SlowMo(beta=0, alpha=1), DiLoCo(momentum=0, outer_learning_rate=1)])
def test_outer_optimiser_without_momentum_at_lr_one_equals_local_sgd(rule: OuterRule, begin: bool) -> None:
    ours = train(local_sgd(3, rule, local_steps=4), 17, begin=begin)
    plain = train(local_sgd(3, local_steps=4), 17)
    for pipeline in range(3):
        torch.testing.assert_close(ours.models[pipeline], plain.models[pipeline], rtol=0, atol=1e-6)


def test_diloco_is_torch_sgd_with_nesterov_on_the_averaged_step() -> None:
    x = torch.nn.Parameter(models(1)[0])
    sgd = torch.optim.SGD([x], lr=0.7, momentum=0.9, nesterov=True)
    outer = OuterOptimiser(DiLoCo(momentum=0.9, outer_learning_rate=0.7))
    outer.begin(x.detach())
    for mean in models(5, seed=1):
        x.grad = x.detach() - mean
        sgd.step()
        torch.testing.assert_close(outer.step(mean, LEARNING_RATE), x.detach())


def test_slow_momentum_follows_the_learning_rate_of_the_local_steps() -> None:
    outer = OuterOptimiser(SlowMo(beta=0.5, alpha=2.0))
    outer.begin(torch.tensor([8.0]))
    assert outer.step(torch.tensor([7.0]), 0.5) == 8 - 2 * 0.5 * (u := (8 - 7) / 0.5)
    assert outer.step(torch.tensor([5.0]), 0.25) == 6 - 2 * 0.25 * (0.5 * u + (6 - 5) / 0.25)


def test_slowmo_step_at_zero_lr_keeps_the_weights() -> None:
    outer = OuterOptimiser(SlowMo())
    outer.begin(torch.ones(2))
    assert torch.equal(outer.step(torch.ones(2), 0.0), torch.ones(2))


@pytest.mark.parametrize("rule", [SlowMo(), DiLoCo()])
def test_replicas_with_an_outer_optimiser_agree_and_learn(rule: OuterRule) -> None:
    replicas = train(local_sgd(3, rule, local_steps=4, initial_steps=4), 40, begin=True)
    assert replicas.equal

    def loss(x: Tensor) -> float:
        return sum(float(gradient(p, x, step).square().sum()) for p in range(3) for step in range(1, 41))

    assert loss(replicas.models[0]) < loss(models(1)[0])


@pytest.mark.parametrize("rule", [SlowMo(), DiLoCo()])
def test_joining_replica_stays_in_sync_after_loading_a_peers_state(rule: OuterRule) -> None:
    syncs = local_sgd(3, rule, local_steps=2)
    replicas = train(syncs, 6, begin=True)
    joiner = LocalSgd(LocalSteps(local_steps=2), OuterOptimiser(rule))
    joiner.load_state({name: tensor.clone() for name, tensor in syncs[0].state().items()})
    syncs[2] = joiner
    replicas.models[2] = replicas.models[0]
    for step in range(7, 11):
        train_step(replicas, syncs, step)
    assert replicas.equal


def test_outer_optimiser_skips_running_statistics() -> None:
    outer = OuterOptimiser(DiLoCo(momentum=0.9, outer_learning_rate=0.5))
    outer.begin(torch.tensor([4.0, 9.0]), weights=1)
    x = outer.step(torch.tensor([2.0, 7.0]), LEARNING_RATE)
    assert x[1] == 7 and x[0] != 2
    assert outer.state()["anchor"].numel() == 1


def test_loading_an_empty_outer_optimiser_state_resets_the_anchor() -> None:
    ours = OuterOptimiser(SlowMo())
    theirs = OuterOptimiser(SlowMo())
    theirs.begin(torch.ones(2))
    theirs.load_state(ours.state())
    assert not theirs.state()
    assert torch.equal(theirs.step(torch.zeros(2), LEARNING_RATE), torch.zeros(2)), "the first mean is the anchor"


def test_a_broken_group_takes_no_outer_step() -> None:
    syncs = local_sgd(2, DiLoCo(), local_steps=1)
    replicas = train(syncs, 1, begin=True)
    anchor = syncs[0].state()["anchor"].clone()
    replicas.lost = [1]
    train_step(replicas, syncs, 2)
    assert torch.equal(syncs[0].state()["anchor"], anchor)


def test_settings_choose_the_outer_optimiser() -> None:
    for name, momentum, rate in (("slowmo", 0.5, 1.0), ("diloco", 0.9, 0.7)):
        sync = make_synchroniser(Settings(local_sgd=True, local_steps=1, outer=name))
        sync.begin(torch.zeros(1))
        given = make_synchroniser(
            Settings(local_sgd=True, local_steps=1, outer=name, outer_momentum=momentum, outer_learning_rate=rate)
        )
        given.begin(torch.zeros(1))
        for step in (1, 2):
            ours, theirs = (mix_alone(s, torch.ones(1), step) for s in (sync, given))
            assert isclose(float(ours), float(theirs))
    assert not make_synchroniser(Settings(local_sgd=True)).state()


def mix_alone(sync: BaseSynchroniser, x: Tensor, step: int) -> Tensor:
    """Return the result of mixing x in a group of one."""
    with pytest.raises(StopIteration) as end:
        next(sync.mix(x, step, Group(step, (0,))))
    result: Tensor = end.value.value
    return result
