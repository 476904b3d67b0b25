"""Averages of large vectors: slices give the same bits, need small buffers, and are adopted all or not at all."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn

from pipeline.models.layered import Block, LayeredModel
from pipeline.replicas import elastic_group
from pipeline.replicas.background import InlineRunner
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.group_mean_mixer import GroupMeanMixer
from pipeline.replicas.mixers import DirectMixer, Mixer
from pipeline.replicas.sync_driver import CommContext, MixStats
from pipeline.sync.comm_ops import ReplicaContext
from pipeline.sync.model_averaging import outer_optimizers
from pipeline.sync.model_averaging.local_sgd import LocalSgd, LocalSteps
from pipeline.sync.model_averaging.outer_optimizers import DiLoCo, OuterOptimiser
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.sync.protocol import begin_anew
from tests.helpers.pipeline_harness import Job
from tests.unit.replicas.test_group_mean_mixer import MATCHED, trained
from tests.unit.replicas.test_mixer import Room, VirtualNetwork, plain_stage
from tests.unit.replicas.test_p2p import run_concurrently
from tests.unit.replicas.test_shared_memory_rounds import Members, exact_mean, members_on

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")

WIDTH, SLICE_BYTES = 256, 70_000  # four slices, each large enough for two phases among three members
KINDS = ["preduce", "diloco", "diloco with statistics"]


def layers() -> nn.Module:
    frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
    return nn.Sequential(frozen, nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH))


class Replica:
    """A stage with weights of its own, and its mixer. `before_slice` is called with the number of each slice."""

    def __init__(self, kind: str, members: Members, pipeline: int) -> None:
        blocks = (Block("all", "all.", layers),)

        def sample(size):
            return (torch.zeros(size, WIDTH),)

        model = LayeredModel(name="wide", blocks=blocks, stem=0, head=0, sample=sample)
        stage = plain_stage(Job(model=model, counts=(1,), schedule="dp", batches=1))
        self.vector = StageVector(stage, buffers="statistics" in kind)
        self.sync = (
            LocalSgd(LocalSteps(local_steps=1), OuterOptimiser(DiLoCo())) if "diloco" in kind else PartialReduce()
        )
        self.start = self.vector.read()
        begin_anew(self.sync, self.vector.flat_weights(), self.vector.parts, ReplicaContext(0, pipeline, ()))
        self.vector.write(torch.randn(self.vector.size, generator=torch.Generator().manual_seed(pipeline)))
        self.before = self.vector.read()
        self.sizes = list[int]()
        self.before_slice: Callable[[int], object] = lambda number: None
        self._carrier = members.carriers[pipeline]
        groups: Any = VirtualNetwork(Room(len(members.p2ps)), pipeline)
        carrier: Any = self
        self.context = CommContext(
            groups, members.p2ps[pipeline], MixStats(), 0, pipeline, carrier=carrier, min_slice_bytes=SLICE_BYTES
        )
        make: Callable[..., Mixer] = DirectMixer if "diloco" in kind else partial(GroupMeanMixer, asks_early=False)
        self._mixer = make(self.vector, self.sync, self.context, guard=nullcontext(), background=InlineRunner())

    def average(self, x: Tensor, *more: Any, **rest: Any) -> Any:
        self.before_slice(len(self.sizes))
        self.sizes.append(x.nbytes)
        return self._carrier.average(x, *more, **rest)

    def mix(self) -> None:
        self._mixer.request(0.1)
        self._mixer.updated()
        self._mixer.wait()
        self._mixer.mix()


@pytest.mark.parametrize("hosts", ["aa", "aab"])
@pytest.mark.parametrize("kind", KINDS)
def test_slices_give_the_mean_of_the_whole_and_leave_out_frozen_weights(
    kind: str, hosts: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outer_optimizers, "CPU_SLICE", 10_000)
    with members_on(hosts) as members:
        replicas = [Replica(kind, members, pipeline) for pipeline in range(len(hosts))]
        run_concurrently({number: each.mix for number, each in enumerate(replicas)})
    expected = exact_mean({number: each.before for number, each in enumerate(replicas)})
    if "diloco" in kind:
        count = replicas[0].vector.weights
        anchor = replicas[0].start[:count]
        delta = anchor - expected[:count]
        expected[:count] = anchor - 0.7 * (delta + 0.9 * delta)
    for each in replicas:
        assert torch.equal(each.vector.read(), expected)
        assert max(each.sizes) <= SLICE_BYTES and 4 * WIDTH**2 < sum(each.sizes) < 5 * WIDTH**2
        assert all(state.numel() < 2 * WIDTH**2 for state in each.sync.state().values())


@pytest.mark.parametrize("hosts", ["aaa", "abc"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_member_that_is_lost_between_two_slices_leaves_weights_and_state_whole(kind: str, hosts: str) -> None:
    with members_on(hosts) as members:
        replicas = [Replica(kind, members, pipeline) for pipeline in range(3)]
        arrived = threading.Barrier(3, action=lambda: members.lose(2, told=(0, 1, 2)), timeout=60)
        for each in replicas:
            each.before_slice = lambda number: number == 2 and arrived.wait()
        run_concurrently({number: each.mix for number, each in enumerate(replicas)})
    for each in replicas[:2]:
        assert len(each.sizes) == 3 and each.context.stats.now().broken == 1
        assert torch.equal(each.vector.read(), each.before)
        if "diloco" in kind:
            state = each.sync.state()
            assert (
                torch.equal(state["anchor"], each.start[: each.vector.weights]) and not state["diloco_momentum"].any()
            )


@pytest.mark.parametrize(
    "options", [MATCHED, {"sync": "local_sgd", "local_steps": 2, "outer": "diloco"}], ids=["mean", "diloco"]
)
def test_a_job_trains_the_same_weights_in_slices(tmp_path: Path, options: dict[str, Any]) -> None:
    whole = trained(tmp_path / "whole", epochs=2, **options)
    with patch.object(elastic_group, "MIN_SLICE_BYTES", whole[0, 0, 0].nbytes // 3):
        torch.testing.assert_close(trained(tmp_path / "sliced", epochs=2, **options), whole, rtol=0, atol=0)
