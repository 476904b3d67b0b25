"""Partial reduce's rounds in the background, against a scripted partner that lets training go on between two parts."""

import json
import math
import time
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from threading import RLock
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from pipeline.core.peers import Group
from pipeline.errors import Fenced, GroupBroken
from pipeline.models.criterion import Classification
from pipeline.models.layered import Block, LayeredModel
from pipeline.replicas import health
from pipeline.replicas.background import ThreadRunner
from pipeline.replicas.background_mixer import BackgroundMixer
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.health import ReplicaHealth
from pipeline.replicas.p2p.host_copies import HostCopier
from pipeline.replicas.p2p.slices import FINE_SLICES
from pipeline.replicas.p2p.tcp import TcpCommunicator
from pipeline.replicas.shm.carrier import SharedMemoryCarrier
from pipeline.replicas.sync_driver import CommContext, MixStats
from pipeline.report.event_log import EventLog
from pipeline.stage.build import make_stage
from pipeline.stage.optim.lars import Lars
from pipeline.transport.buffer_pool import BufferPool
from pipeline.transport.device_wait import DEFAULT_WAITER
from tests.helpers.log_capture import logged_lines

PARTNER = 8.0  # each of the partner's weights


def stage_of(build, device, optimizer=None):
    model = LayeredModel(name="one", blocks=(Block("all", "", build),), stem=0, head=0, sample=lambda size: ())
    optimizer = optimizer or partial(torch.optim.SGD, lr=1.0, momentum=0.5)
    return make_stage(model, (1,), 0, optimizer, seed=1, criterion=Classification(), device=torch.device(device))


def zeros(device="cpu"):
    """Return a stage of 64 weights."""
    stage = stage_of(partial(nn.Linear, 8, 8, bias=False), device)
    StageVector(stage).write(torch.zeros(64, device=device))
    return stage


class Replica:
    """A mixer with its coordinator, carrier and thread. `while_travelling(number)` runs after a part has been read."""

    def __init__(self, vector, *, parts=4, log=None):
        self.vector = vector
        self.parts = parts
        self.while_travelling = lambda number: None
        self.sent = []
        self.proposals = []
        self.fenced = False
        self.clock_s = 0.0
        self.stats = MixStats()
        self._queued = []
        communicator = SimpleNamespace(memory=BufferPool(), copier=HostCopier(DEFAULT_WAITER))
        slice_bytes = vector.nbytes * FINE_SLICES // max(parts, FINE_SLICES)  # so that the round may have its parts
        context = CommContext(self, communicator, self.stats, 0, 0, carrier=self, min_slice_bytes=slice_bytes)
        self.mixer = BackgroundMixer(
            vector,
            context,
            guard=RLock(),
            background=self,
            now=lambda: self.clock_s,
            health=ReplicaHealth(self, weights=vector.weights, name="stage 0"),
            event_log=EventLog(log),
        )

    def ready(self, step, scope="", *, parts=0):
        self.proposals.append(parts)
        future = Future()
        future.set_result(Group(len(self.proposals), (0, 1), parts=self.parts))
        return future

    def diverged(self):
        self.fenced = True
        reply = Future()
        reply.set_exception(Fenced("it has diverged"))
        return reply

    def average_slices(self, vector, members, round, *, generations):
        for number in range(len(vector)):
            sent = vector.read(number)
            self.sent.append(sent.clone())
            self.while_travelling(number)
            vector.write(number, vector.buffer(number).copy_((sent + PARTNER) / 2))

    def start(self, work):
        self._queued.append((work, Future()))
        return self._queued[-1][1]

    def run_rounds(self):
        work, future = self._queued.pop()
        work()
        future.set_result(None)

    def update(self, change=0.0):
        self.vector.add(torch.full((self.vector.size,), change, device=self.vector.device))
        self.mixer.updated()
        self.mixer.mix()


def by_part(*values):
    return torch.tensor(values).repeat_interleave(16)


def test_each_part_is_read_when_it_travels_and_corrected_at_the_next_update(tmp_path):
    replica = Replica(StageVector(zeros()), log=tmp_path / "log")
    replica.while_travelling = lambda number: replica.update(2.0) if number == 1 else None
    replica.update(2.0)
    replica.run_rounds()
    assert torch.equal(torch.cat(replica.sent), by_part(2.0, 2.0, 4.0, 4.0))
    assert torch.equal(replica.vector.read(), by_part(7.0, 4.0, 4.0, 4.0))
    replica.update(2.0)
    assert torch.equal(replica.vector.read(), by_part(9.0, 9.0, 8.0, 8.0))

    events = [json.loads(line) for line in (tmp_path / "log").read_text().splitlines()]
    assert [(event["part"], event["step"], event["applied"], event["age"]) for event in events] == [
        ([0, 16], 1, 2, 1),
        ([16, 32], 1, 3, 2),
        ([32, 48], 2, 3, 1),
        ([48, 64], 2, 3, 1),
    ]
    assert (events[1]["round"], events[1]["members"], events[1]["weights"]) == (1, [0, 1], [["weight", 16, 32]])
    assert replica.stats.now().staleness == {1: 3, 2: 1}


def mixed_module():
    convolution = nn.Conv2d(3, 5, 3).to(memory_format=torch.channels_last)
    return nn.Sequential(convolution, nn.BatchNorm2d(5), nn.Linear(9, 31, dtype=torch.bfloat16))


def mixed_stage(device="cpu"):
    """Return a stage with 16-bit weights, statistics, and momenta that are not contiguous."""
    stage = stage_of(mixed_module, device)
    for slot, parameter in enumerate(stage.weights.parameters):
        stage.weights.add_gradient(slot, parameter.detach().sin())
    stage.update(0.1)
    return stage


@pytest.mark.parametrize("parts", [1, 7, 16])
def test_a_round_within_an_update_gives_the_bits_of_one_correction_of_the_whole_vector(parts):
    vector, whole = (StageVector(mixed_stage(), state=True, buffers=True) for _ in range(2))
    replica = Replica(vector, parts=parts)
    replica.mixer.mix()
    before = whole.read()
    replica.run_rounds()
    replica.mixer.drain()
    whole.write(before + ((before + PARTNER) / 2 - before))
    assert len(replica.sent) == parts and torch.equal(torch.cat(replica.sent), before)
    # Momenta of 16-bit weights are rounded twice.
    torch.testing.assert_close(vector.read()[vector.weights :], whole.read()[vector.weights :], atol=0.04, rtol=0)
    expected = whole.parameters(whole.read())
    for name, weights in vector.parameters(vector.read()).items():
        assert torch.equal(weights, expected[name]), name


class RenamedAdam(torch.optim.Optimizer):
    """Has the state of Adam under keys that say nothing about its signs."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.0})

    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                self.state[parameter].update(a=torch.zeros_like(parameter), b=torch.zeros_like(parameter))


OPTIMISERS = {"adam": torch.optim.Adam, "adamax": torch.optim.Adamax, "renamed": RenamedAdam}
OPTIMISERS["lars"] = partial(Lars, lr=1.0)


def normalised_stage(optimizer, device="cpu"):
    """Return a stage whose vector has 16 each of: weights, biases, their two moments in turn, means, variances."""
    stage = stage_of(partial(nn.BatchNorm1d, 16), device, OPTIMISERS[optimizer])
    for slot, parameter in enumerate(stage.weights.parameters):
        stage.weights.add_gradient(slot, torch.ones_like(parameter))
    stage.update(0.1)
    return stage


# After a round that sent 100, with a partner at 8: a correction of -46, which may exceed what has decayed since.
DECAYED = torch.tensor([-1.0, 1.0, 60.0, 100.0] * 8 + ([-1.0, 1.0, 60.0, 100.0] * 4 + [0.0, 1.0, 60.0, 100.0] * 4) * 3)
CORRECTED = torch.tensor([-47, -45, 14, 54] * 8 + ([-47, -45, 14, 54] * 4 + [0, 0.5, 30, 54] * 4) * 3)


def corrected_after_decay(stage, parts):
    vector = StageVector(stage, state=True, buffers=True)
    vector.write(torch.full((128,), 100.0, device=vector.device))
    replica = Replica(vector, parts=parts)
    replica.mixer.mix()
    replica.run_rounds()
    vector.write(DECAYED.to(vector.device))
    replica.mixer.drain()
    return vector.read().cpu()


@pytest.mark.parametrize(("optimizer", "parts"), [("adam", 1), ("adam", 5), ("adamax", 5), ("renamed", 5)])
def test_a_late_correction_leaves_state_that_cannot_be_negative_its_share_of_a_blocking_mean(optimizer, parts):
    assert torch.equal(corrected_after_decay(normalised_stage(optimizer), parts), CORRECTED)


def test_a_late_correction_may_change_the_sign_of_a_velocity():
    vector = StageVector(normalised_stage("lars"), state=True)
    vector.write(torch.ones(64))
    vector.add(torch.full((64,), -3.0), group_size=2)
    assert vector.read().tolist() == [-2.0] * 64


def test_whole_rounds_are_counted_and_not_the_age_of_their_parts():
    replica = Replica(StageVector(zeros()))
    replica.while_travelling = lambda number: [replica.update() for _ in range(10)]
    for _ in range(3):
        assert not replica.mixer.round_count.is_too_long
        replica.update()
        replica.run_rounds()
    assert max(replica.stats.now().staleness) == 11
    assert replica.mixer.round_count.updates_per_round == 41 and replica.mixer.round_count.is_too_long


def test_a_slow_replica_attends_three_long_rounds_per_update_with_what_it_has_yet_to_add():
    replica = Replica(StageVector(zeros()), parts=32)

    def change_the_parts(number):
        replica.parts = 64 if len(replica.proposals) > 1 else 32

    replica.while_travelling = change_the_parts
    replica.update()
    replica.run_rounds()
    assert torch.cat(replica.sent).tolist() == [0.0] * 64 + [4.0] * 64 + [6.0] * 64
    assert not replica.vector.read().any()
    replica.update(1.0)
    assert replica.vector.read().tolist() == [8.0] * 64


def test_a_batch_in_flight_keeps_its_weights():
    stage = zeros()
    replica = Replica(StageVector(stage))
    replica.update()
    held = stage.weights.hold()
    replica.run_rounds()
    replica.mixer.drain()
    assert not held.flats[torch.float32].any() and replica.vector.read().tolist() == [4.0] * 64


def test_a_broken_round_leaves_each_part_averaged_or_untouched():
    replica = Replica(StageVector(zeros()))

    def lose_the_partner(number):
        if number == 2:
            raise GroupBroken(1)

    replica.while_travelling = lose_the_partner
    replica.update()
    replica.run_rounds()
    replica.update()
    assert torch.equal(replica.vector.read(), by_part(4.0, 4.0, 0.0, 0.0))
    assert replica.stats.now().broken == 1


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_replica_that_diverges_during_a_round_sends_no_further_part(value):
    replica = Replica(StageVector(zeros()))
    replica.while_travelling = lambda number: replica.update(value) if number == 1 else None
    replica.update()
    replica.run_rounds()
    assert torch.cat(replica.sent).tolist() == [0.0] * 32 and replica.fenced


def test_a_jump_of_the_weights_gets_a_warning(monkeypatch):
    lines = []
    monkeypatch.setattr(health.logger, "warning", lines.append)
    replica = Replica(StageVector(zeros()))
    for change in (0.01, 0.01, 0.01, 0.01, 50.0):
        replica.update(change)
        replica.run_rounds()
    (line,) = lines
    assert "after update 5, stage 0 is 5e+03 times as far" in line


@pytest.mark.parametrize("updates_in_rounds", [False, True])
@pytest.mark.parametrize(("change", "warns"), [(4.0, False), (4000.0, True)])
def test_rounds_that_read_no_new_update_do_not_set_the_usual_distance(change, warns, updates_in_rounds):
    """A slow pipeline attends several rounds between two updates, and is then a rounding error away from their mean."""
    replica = Replica(StageVector(zeros()), parts=32)
    replica.vector.write(torch.linspace(-100.0, 100.0, 64))
    replica.update(4.0)

    def update_after_the_last_read(number):
        if number == 31 and len(replica.proposals) in (2, 4):
            replica.update(4.0)

    if updates_in_rounds:
        replica.while_travelling = update_after_the_last_read
    with logged_lines() as lines:
        replica.run_rounds()
        assert len(replica.proposals) >= 3
        for size in (4.0, 4.0, change):
            replica.update(size)
            replica.run_rounds()
    assert len(lines) == warns


@pytest.mark.parametrize(("round_s", "parts"), [(0.2, 4), (1.0, 16), (1.5, 32), (30.0, 64)])
def test_a_replica_proposes_parts_by_the_updates_that_its_last_round_took(round_s, parts):
    replica = Replica(StageVector(zeros()), parts=1)

    def travel(number):
        replica.clock_s += round_s

    replica.while_travelling = travel
    replica.update()
    replica.clock_s += 1.0
    replica.update()
    replica.clock_s += 1.0
    replica.update()
    replica.run_rounds()
    replica.update()
    replica.run_rounds()
    assert replica.proposals == [16, parts]


@pytest.mark.parametrize("hosts", ["aaa", "aab", "abc"])
def test_replicas_that_train_during_real_rounds_preserve_their_mean(hosts):
    p2ps = [TcpCommunicator(rank, b"0123456789abcdef", timeout_s=20) for rank in range(3)]
    vectors = [StageVector(zeros()) for _ in p2ps]
    carriers = []
    for rank, p2p in enumerate(p2ps):
        p2p.hosts = hosts
        p2p.set_peers({peer.pipeline: peer.address for peer in p2ps}, {}, 0)
        local = [other for other in range(3) if other != rank and hosts[other] == hosts[rank]]
        carriers.append(SharedMemoryCarrier(p2p, "weights", local, report=pytest.fail))
    updates = [0] * 3

    def train(rank):
        asked = []

        def ready(step, *, parts):
            asked.append(step)
            group = Future()
            group.set_result(Group(len(asked), (0, 1, 2) if len(asked) <= 4 else (rank,), parts=32))
            return group

        groups = SimpleNamespace(ready=ready, fenced=False)
        context = CommContext(groups, p2ps[rank], MixStats(), 0, rank, carrier=carriers[rank], min_slice_bytes=64)
        guard = RLock()
        runner = ThreadRunner("mixing", longest_s=20)
        mixer = BackgroundMixer(vectors[rank], context, guard=guard, background=runner, now=time.monotonic)
        while len(asked) <= 4:
            with guard:
                vectors[rank].add(torch.full((64,), float(rank)))
                mixer.updated()
            mixer.mix()
            updates[rank] += 1
            time.sleep(0.002)
        mixer.drain()
        mixer.close()
        return context.stats.now().staleness.total()

    with ThreadPoolExecutor(3) as threads:
        assert list(threads.map(train, range(3))) == [4 * 32] * 3
    for endpoint in (*carriers, *p2ps):
        endpoint.close()
    total = torch.stack([vector.read() for vector in vectors]).sum(0)
    torch.testing.assert_close(total, torch.full((64,), updates[1] + 2.0 * updates[2]))
    assert vectors[0].read().min() > 0
