"""What partial reduce, AD-PSGD and local SGD have in common, and the communication primitives."""

from collections.abc import Callable, Sequence

import pytest
import torch
from torch import Tensor

from pipeline.core.peers import Group
from pipeline.core.stateless_rng import draw
from pipeline.errors import GroupBroken
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.comm_ops import average, broadcast, unless_broken
from pipeline.sync.gradient.allreduce import AllReduce
from pipeline.sync.model_averaging.adpsgd import AdPsgd, MatchedAdPsgd
from pipeline.sync.model_averaging.local_sgd import LocalSgd, LocalSteps
from pipeline.sync.model_averaging.outer_optimizers import OuterOptimiser, OuterRule
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.sync.protocol import BaseSynchroniser
from tests.helpers.sync_harness import Grouping, Replicas, everyone, pairs, ragged

SIZE = 6
LEARNING_RATE = 0.1


def models(count: int, seed: int = 0) -> list[Tensor]:
    return [torch.randn(SIZE, generator=torch.Generator().manual_seed(draw(seed, p))) for p in range(count)]


def gradient(pipeline: int, x: Tensor, step: int) -> Tensor:
    """Return the linear-regression gradient on this replica's batch for this step."""
    rng = torch.Generator().manual_seed(draw(pipeline, step))
    a = torch.randn(8, SIZE, generator=rng)
    b = torch.randn(8, generator=rng)
    return a.T @ (a @ x - b) / 8


def train(
    syncs: Sequence[BaseSynchroniser],
    steps: int,
    *,
    begin: bool = False,
    rate: Callable[[int], float] = lambda step: LEARNING_RATE,
    groups: Grouping = everyone,
    hosts: Sequence[str] | None = None,
) -> Replicas:
    """Train replicas from the same weights with plain SGD and one synchroniser each."""
    replicas = Replicas(models(1) * len(syncs), groups=groups, hosts=hosts)
    for pipeline, sync in enumerate(syncs):
        if begin:
            sync.begin(replicas.models[pipeline])
    for step in range(1, steps + 1):
        train_step(replicas, syncs, step, rate(step))
    return replicas


def train_step(replicas: Replicas, syncs: Sequence[BaseSynchroniser], step: int, rate: float = LEARNING_RATE) -> None:
    for pipeline, x in replicas.models.items():
        replicas.models[pipeline] = x - rate * gradient(pipeline, x, step)
    replicas.mix(syncs, step, rate)


def local_sgd(count: int, rule: OuterRule | None = None, **step_schedule: int | bool | None) -> list[LocalSgd]:
    return [LocalSgd(LocalSteps(**step_schedule), OuterOptimiser(rule) if rule else None) for _ in range(count)]  # type: ignore[arg-type]


@pytest.mark.parametrize("groups", [everyone, pairs, ragged])
@pytest.mark.parametrize("count", [1, 2, 3, 5, 8])
@pytest.mark.parametrize(
    "sync",
    [
        PartialReduce(),
        MatchedAdPsgd(),
        AdPsgd(seed=7),
        LocalSgd(LocalSteps(local_steps=1)),
        LocalSgd(LocalSteps(local_steps=4, host_steps=2)),
        LocalSgd(LocalSteps(local_steps=3, initial_steps=2, single_process=False)),
    ],
    ids=["preduce", "matching", "adpsgd", "local", "hierarchical", "post-local"],
)
def test_mixing_preserves_the_mean_of_the_models(sync: BaseSynchroniser, count: int, groups: Grouping) -> None:
    replicas = Replicas(models(count), groups=groups, hosts=["a", "b"] * count)
    before = replicas.mean
    apart = replicas.disagreement
    for step in range(1, 13):
        replicas.mix(sync, step)
        torch.testing.assert_close(replicas.mean, before, rtol=0, atol=1e-6)
    assert replicas.disagreement < apart or count == 1


# lost peers


@pytest.mark.parametrize(
    "sync",
    [
        PartialReduce(),
        MatchedAdPsgd(),
        AdPsgd(),
        LocalSgd(LocalSteps(local_steps=1)),
        LocalSgd(LocalSteps(initial_steps=1)),
    ],
    ids=["preduce", "matching", "adpsgd", "local", "adopt"],
)
def test_lost_peer_leaves_local_weights_unchanged(sync: BaseSynchroniser) -> None:
    ours = models(3)
    replicas = Replicas(ours, lost=[0, 1, 2])
    replicas.mix(sync, 1)
    assert all(replicas.models[pipeline] is ours[pipeline] for pipeline in range(3))


# communication primitives


def test_group_of_one_does_not_communicate() -> None:
    x = torch.ones(1)
    for generator in (average(Group(1, (3,)), x), broadcast(Group(1, (3,)), 3, x)):
        with pytest.raises(StopIteration) as end:
            next(generator)
        assert end.value.value is x


def test_unless_broken_propagates_other_errors() -> None:
    generator = unless_broken(average(Group(1, (0, 1)), torch.ones(1)), torch.zeros(1))
    next(generator)
    with pytest.raises(KeyError):
        generator.throw(KeyError("bug"))
    with pytest.raises(GroupBroken):
        generator = average(Group(1, (0, 1)), torch.ones(1))
        next(generator)
        generator.throw(GroupBroken(1))


# construction from settings


@pytest.mark.parametrize(
    ("options", "kind", "partners", "even", "blocking", "every"),
    [
        ({}, AllReduce, "all", True, True, 1),
        ({"preduce": True}, PartialReduce, "partial", False, True, 1),
        ({"preduce": True, "overlap_sync": True}, PartialReduce, "partial", False, False, 1),
        ({"adpsgd": True}, AdPsgd, "none", False, False, 1),
        ({"adpsgd": True, "preduce": True}, AdPsgd, "none", False, False, 1),
        ({"adpsgd": True, "adpsgd_matching": "sync"}, MatchedAdPsgd, "matching", True, True, 1),
        ({"local_sgd": True}, LocalSgd, "all", True, True, 4),
        ({"local_sgd": True, "local_steps": 6, "host_steps": 3}, LocalSgd, "all", True, True, 3),
        ({"local_sgd": True, "initial_steps": 6}, LocalSgd, "all", True, True, 2),
    ],
)
def test_settings_choose_the_synchroniser(
    options: dict[str, bool], kind: type, partners: str, even: bool, blocking: bool, every: int
) -> None:
    sync = make_synchroniser(Settings(**options))  # type: ignore[arg-type]
    assert isinstance(sync, kind)
    assert (sync.partners, sync.equal_batches, sync.timing == "blocking", sync.every) == (
        partners,
        even,
        blocking,
        every,
    )
