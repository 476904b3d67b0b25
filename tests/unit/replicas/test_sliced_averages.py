"""Averages of large vectors: slices give the same bits, need small buffers, and are adopted all or not at all."""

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

from pipeline.core.actions import Action, Op
from pipeline.core.peers import Group
from pipeline.errors import GroupBroken
from pipeline.models.layered import Block, LayeredModel
from pipeline.replicas import elastic_group
from pipeline.replicas.background import InlineRunner, ThreadRunner
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.mixers import DirectMixer
from pipeline.replicas.p2p import routes
from pipeline.replicas.p2p.slices import SlicedVector
from pipeline.replicas.sync_driver import CommContext, MixStats
from pipeline.schedules.passes import with_late_rounds
from pipeline.settings import Settings
from pipeline.stage import executor
from pipeline.sync.comm_ops import Average, ReplicaContext
from pipeline.sync.model_averaging import outer_optimizers
from pipeline.sync.model_averaging.local_sgd import LocalSgd, LocalSteps
from pipeline.sync.model_averaging.outer_optimizers import DiLoCo, OuterOptimiser
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from pipeline.sync.protocol import begin_anew
from pipeline.train.loop import build_replicas
from pipeline.train.profiling.sync_memory import sync_footprint
from tests.helpers.pipeline_harness import Job
from tests.helpers.scripts.tiny_task import even_cut
from tests.unit.replicas.test_mixer import Room, VirtualNetwork, plain_stage
from tests.unit.replicas.test_p2p import random_models, run_concurrently
from tests.unit.replicas.test_shared_memory_jobs import MATCHED, trained
from tests.unit.replicas.test_shared_memory_rounds import Members, exact_mean, members_on

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")

WIDTH, SLICE_BYTES = 256, 70_000  # four slices, each large enough for two phases among three members
KINDS = ["preduce", "diloco", "diloco with statistics"]


def layers() -> nn.Module:
    frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
    return nn.Sequential(frozen, nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH))


class Replica:
    """A stage with weights of its own, and its mixer. `before_slice` is called with the number of each slice."""

    def __init__(self, kind: str, members: Members, pipeline: int, *, overlaps: bool = False) -> None:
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
        background = ThreadRunner("mixing", longest_s=60) if overlaps else InlineRunner()
        self._mixer = DirectMixer(
            self.vector, self.sync, self.context, guard=nullcontext(), background=background, overlaps=overlaps
        )

    def average_slices(self, vector: Any, *more: Any, **rest: Any) -> None:
        read = vector.read

        def watched_read(number: int) -> Tensor:
            self.before_slice(number)
            self.sizes.append(vector.inputs[number].nbytes)
            return read(number)

        vector.read = watched_read
        self._carrier.average_slices(vector, *more, **rest)

    def mix(self) -> None:
        self._mixer.request(0.1)
        self._mixer.updated()
        self._mixer.wait()
        self._mixer.mix()
        self._mixer.wait_for_staleness(0)
        self._mixer.close()


@pytest.mark.parametrize("hosts", ["aa", "aaab", "abac"])
@pytest.mark.parametrize("kind", KINDS)
def test_slices_give_the_mean_of_the_whole_and_leave_out_frozen_weights(
    kind: str, hosts: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outer_optimizers, "CPU_SLICE", 10_000)
    with members_on(hosts) as members:
        replicas = [Replica(kind, members, pipeline, overlaps=pipeline == 1) for pipeline in range(len(hosts))]
        run_concurrently({number: each.mix for number, each in enumerate(replicas)})
    expected = exact_mean({number: each.before for number, each in enumerate(replicas)}, hosts)
    if "diloco" in kind:
        count = replicas[0].vector.weights
        anchor = replicas[0].start[:count]
        delta = anchor - expected[:count]
        expected[:count] = anchor - 0.7 * (delta + 0.9 * delta)
    for each in replicas:
        assert torch.equal(each.vector.read(), expected)
        assert max(each.sizes) <= SLICE_BYTES and 4 * WIDTH**2 < sum(each.sizes) < 5 * WIDTH**2
        assert all(state.numel() < 2 * WIDTH**2 for state in each.sync.state().values())


@pytest.mark.parametrize("hosts", ["aaa", "abc", "aba", "aab"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_member_that_is_lost_between_two_slices_leaves_weights_and_state_whole(kind: str, hosts: str) -> None:
    """On hosts "aba" it is a sender of host a, and on "aab" the only one of host b."""
    with members_on(hosts) as members:
        replicas = [Replica(kind, members, pipeline, overlaps=pipeline == 1) for pipeline in range(3)]
        arrived = threading.Barrier(3, action=lambda: members.lose(2, told=(0, 1, 2)), timeout=60)
        for each in replicas:
            each.before_slice = lambda number: number == 3 and arrived.wait()

        def stop_sending(number: int) -> None:
            if number == 3:
                arrived.wait()
                raise GroupBroken(2)

        replicas[2].before_slice = stop_sending
        run_concurrently({number: each.mix for number, each in enumerate(replicas)})
    for each in replicas[:2]:
        assert len(each.sizes) == 4 and each.context.stats.now().broken == 1
        assert torch.equal(each.vector.read(), each.before)
        if "diloco" in kind:
            state = each.sync.state()
            assert (
                torch.equal(state["anchor"], each.start[: each.vector.weights]) and not state["diloco_momentum"].any()
            )


def average_in_slices(members: Members, xs: dict[int, Tensor], *, shared: bool, round: int = 0) -> dict[int, Any]:
    group = Group(round, tuple(xs))

    def take_part(pipeline: int) -> Tensor:
        groups: Any = VirtualNetwork(Room(len(xs)), pipeline)
        carrier = members.carriers[pipeline] if shared else None
        p2p = members.p2ps[pipeline]
        context = CommContext(groups, p2p, MixStats(), 0, pipeline, carrier=carrier, min_slice_bytes=SLICE_BYTES)
        return context.answer(Average(group, xs[pipeline]))

    return run_concurrently({pipeline: partial(take_part, pipeline) for pipeline in xs})


@pytest.mark.parametrize("shared", [True, False], ids=["shared memory", "tcp"])
@pytest.mark.parametrize("hosts", ["aabb", "aaab", "ababa", "aabbc", "abcaba"])
def test_hosts_count_by_their_members_and_send_the_weights_once(hosts: str, shared: bool) -> None:
    size = 55_001
    xs = {pipeline: torch.arange(size) % 7 + 60.0 * pipeline**2 for pipeline in range(len(hosts))}
    leaving: list[tuple[str, int]] = []

    def send(original: Callable[..., None], sender: int, peer: int, header: Any, *payload: Any) -> None:
        if hosts[sender] != hosts[peer]:
            leaving.append((hosts[sender], sum(map(len, payload))))
        original(peer, header, *payload)

    with members_on(hosts) as members:
        for p2p in members.p2ps:
            p2p.send = partial(send, p2p.send, p2p.pipeline)
        with patch.object(routes, "SMALL_BYTES", 0):
            means = average_in_slices(members, xs, shared=shared)
    assert all(torch.equal(mean, sum(xs.values()) / len(xs)) for mean in means.values())
    num_hosts = len(set(hosts))
    for host in set(hosts):
        sent = sum(nbytes for source, nbytes in leaving if source == host)
        assert sent == pytest.approx(4 * size * 2 * (num_hosts - 1) / num_hosts, rel=0.002)


@pytest.mark.parametrize("sync", ["preduce", "local_sgd"])
def test_the_memory_estimate_counts_a_mean_that_arrives_during_a_batch(sync: str) -> None:
    flushed = sync_footprint(Settings(sync=sync, pipeline="1f1b"), 4, moments=1, on_gpu=True)
    delayed = sync_footprint(Settings(sync=sync, pipeline="2bw"), 4, moments=1, on_gpu=True)
    assert delayed == flushed._replace(kept=flushed.kept + 1)


def test_the_next_slice_is_combined_while_one_is_still_being_sent() -> None:
    xs = random_models((0, 1), 55_001)
    has_read_second = threading.Event()
    read = SlicedVector.read

    def noting_read(vector: SlicedVector, number: int) -> Tensor:
        if vector.x is xs[0] and number == 1:
            has_read_second.set()
        return read(vector, number)

    def slow_send(original: Callable[..., None], *frame: Any) -> None:
        assert has_read_second.wait(10)
        original(*frame)

    with members_on("ab") as members, patch.object(SlicedVector, "read", noting_read):
        members.p2ps[0].send = partial(slow_send, members.p2ps[0].send)
        means = average_in_slices(members, xs, shared=False)
    assert all(torch.equal(mean, (xs[0] + xs[1]) / 2) for mean in means.values())


@pytest.mark.parametrize("schedule", ["pipedream", "2bw"])
def test_rounds_beside_the_computation_change_no_weight(tmp_path: Path, schedule: str) -> None:
    options = {**MATCHED, "pipeline": schedule, "stages": 2, "partition": even_cut(2)}
    if schedule == "2bw":
        options["microbatches"] = 2
    inline = trained(tmp_path / "inline", **options)
    with (
        patch.object(build_replicas, "MIN_SLICE_BYTES", 0),
        patch.object(executor, "with_late_rounds", wraps=with_late_rounds) as delaying,
    ):
        torch.testing.assert_close(trained(tmp_path / "beside", **options), inline, rtol=0, atol=0)
    assert delaying.called


@pytest.mark.parametrize(
    ("program", "expected"),
    [
        ("U5 W5 X5 RA9 L9 F9 SA9 B6", "U5 W5 X5 RA9 L9 C9 F9 SA9 B6"),
        ("U5 W5 X5 RG6 B6 SG6 J6 U6 W6 X6", "U5 W5 X5 RG6 C6 B6 SG6 J6 U6 W6 X6 C6"),
        ("K5 U5 W5 X5 F6 B6 K7 U7 D7 X7 F8", "K5 U5 W5 X5 F6 B6 C7 K7 U7 D7 X7 C8 F8"),
        ("U5 W5 X5 SW5", "U5 W5 X5 C5 SW5"),
    ],
)
def test_a_round_is_awaited_before_the_first_action_that_needs_its_result(program: str, expected: str) -> None:
    actions = [Action(Op(word[:-1]), int(word[-1])) for word in program.split()]
    assert " ".join(map(str, with_late_rounds(actions))) == expected


@pytest.mark.parametrize(
    "options", [MATCHED, {"sync": "local_sgd", "local_steps": 2, "outer": "diloco"}], ids=["mean", "diloco"]
)
def test_a_job_trains_the_same_weights_in_slices(tmp_path: Path, options: dict[str, Any]) -> None:
    whole = trained(tmp_path / "whole", epochs=2, **options)
    with patch.object(elastic_group, "MIN_SLICE_BYTES", whole[0, 0, 0].nbytes // 3):
        torch.testing.assert_close(trained(tmp_path / "sliced", epochs=2, **options), whole, rtol=0, atol=0)
