"""The static all-reduce through shared memory, between threads that stand for the ranks of a job."""

import json
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import reduce
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

from pipeline.errors import PeerLost, PeerOverdue, UserError
from pipeline.replicas.all_reduce import BucketSpec, Timeout
from pipeline.replicas.host_reduce import rendezvous
from pipeline.replicas.host_reduce.rendezvous import HostRendezvous
from pipeline.replicas.reducer import GradientReducer
from pipeline.stage.weights import Weights
from pipeline.transport import shared_memory
from pipeline.transport.shared_memory import SharedMemoryUnavailable

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="segments need Linux")

TIMEOUT = Timeout(60.0, "the others")
SPECS = [BucketSpec(300_001, torch.float32), BucketSpec(3, torch.bfloat16), BucketSpec(70, torch.float64)]


class Job:
    """Ranks as threads: `hosts` has a letter for each, and `stages` a number."""

    def __init__(self, hosts, *, stages=None, disabled=()):
        self.hosts = hosts
        self.stages = stages or [0] * len(hosts)
        self.disabled = disabled
        self.groups = []
        self._barrier = threading.Barrier(len(hosts), timeout=60)
        self._values = [None] * len(hosts)
        self._store = dist.HashStore()

    def rendezvous(self, rank):
        def gather(value):
            self._values[rank] = json.dumps(value)
            self._barrier.wait()
            values = [json.loads(each) for each in self._values]
            self._barrier.wait()
            return values

        def new_group(ranks, backend):
            if rank not in ranks:
                return None
            store = dist.PrefixStore(str(ranks), self._store)
            group = dist.ProcessGroupGloo(store, ranks.index(rank), len(ranks), timedelta(seconds=60))
            self.groups.append((tuple(ranks), group))
            return group

        return HostRendezvous(rank, self.stages[rank], self.hosts[rank], gather, new_group, rank not in self.disabled)

    def run(self, work):
        with ThreadPoolExecutor(len(self.hosts)) as pool:
            return list(pool.map(work, range(len(self.hosts))))

    def connect(self, specs=SPECS, timeout=TIMEOUT):
        return self.run(lambda rank: self.rendezvous(rank).connect(specs, timeout))


def values_of(rank, update):
    generator = torch.Generator().manual_seed(100 * update + rank)
    return [torch.randn(spec.numel, generator=generator).to(spec.dtype) for spec in SPECS]


def average(all_reduce, values):
    for index, value in enumerate(values):
        all_reduce.buckets[index].copy_(value)
        all_reduce.start(index)
    all_reduce.finish()
    return [bucket.clone() for bucket in all_reduce.buckets]


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.parametrize("hosts", ["aa", "aaa", "aaaa", "aabb", "abab", "aab", "baabb"])
def test_every_replica_gets_the_sum_in_rank_order_inside_each_host_and_then_across_hosts(hosts):
    job = Job(hosts)
    members = job.connect()
    results = job.run(lambda rank: [average(members[rank], values_of(rank, update)) for update in range(3)])
    for update in range(3):
        for index in range(len(SPECS)):
            sums = [
                reduce(torch.add, [values_of(rank, update)[index] for rank, at in enumerate(hosts) if at == host])
                for host in set(hosts)
            ]
            for result in results:
                assert_equal(result[update][index], reduce(torch.add, sums) / len(hosts))
    for member in members:
        member.close()


def test_only_the_owners_of_a_chunk_talk_across_hosts():
    job = Job("aaabb")
    for member in job.connect():
        member.close()
    assert {ranks for ranks, _ in job.groups} == {(0, 3), (1, 4)}


def test_each_stage_decides_for_itself_and_averages_only_its_own_replicas():
    job = Job("aaaaaaab", stages=[0, 1, 2, 3] * 2, disabled={6})
    members = job.connect()
    assert [member is not None for member in members] == [True, True, False, False] * 2
    results = job.run(lambda rank: members[rank] and average(members[rank], values_of(rank, 0)))
    assert_equal(results[5][0], (values_of(1, 0)[0] + values_of(5, 0)[0]) / 2)


@pytest.mark.parametrize("failing", ["create", "create_pipe", "attach", "open_pipe"])
def test_if_one_replica_cannot_share_all_fall_back_with_one_line(failing, monkeypatch, capsys):
    real = getattr(rendezvous, failing)
    first = threading.Lock()

    def fail_once(*arguments, **options):
        if first.acquire(blocking=False):
            raise SharedMemoryUnavailable("no room")
        return real(*arguments, **options)

    monkeypatch.setattr(rendezvous, failing, fail_once)
    monkeypatch.setattr(shared_memory, "_fallback_logged", threading.Lock())
    before = open_segments()
    assert Job("aabb").connect() == [None] * 4
    (line,) = capsys.readouterr().err.splitlines()
    assert "instead of shared memory" in line and line.endswith("no room")
    assert open_segments() <= before


def open_segments():
    links = (os.path.realpath(entry.path) for entry in os.scandir("/proc/self/fd"))
    return {link for link in links if link.startswith("/dev/shm/")}


def test_closing_frees_the_segments():
    before = open_segments()
    members = Job("aa").connect()
    assert len(open_segments() - before) == 2
    for member in members:
        member.close()
    assert open_segments() <= before


def test_a_replica_that_has_ended_is_noticed_long_before_the_timeout():
    survivor, other = Job("aa").connect(timeout=Timeout(600.0, "the others"))
    other.close()
    with pytest.raises(PeerLost, match="gradients of the others will not arrive: rank 1 has exited"):
        average(survivor, values_of(0, 0))


def test_a_silent_replica_is_waited_for_asleep_and_named_at_the_deadline():
    survivor, _silent = Job("aa").connect([BucketSpec(4, torch.float32)], Timeout(0.3, "the others"))
    started = time.thread_time()
    with pytest.raises(PeerOverdue, match=r"waited 0.3 s for the gradients of the others: no answer from rank 1"):
        average(survivor, [torch.ones(4)])
    assert time.thread_time() - started < 0.1


def test_more_signals_than_a_pipe_holds_are_not_lost():
    import fcntl

    real = rendezvous.create_pipe

    def small_pipe():
        pipe = real()
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, 4096)
        return pipe

    job = Job("aa")
    count = 700
    with mock.patch.object(rendezvous, "create_pipe", small_pipe):
        members = job.connect([BucketSpec(1, torch.float32)] * count)

    def work(rank):
        time.sleep(0.2 * rank)  # while rank 0 fills its pipe
        return average(members[rank], [torch.tensor([rank + 1.0])] * count)

    assert [torch.cat(result).tolist() for result in job.run(work)] == [[1.5] * count] * 2


# --- with the reducer


class Mixed(nn.Module):
    """Two dtypes, a memory format, a parameter that only replica 1 uses, one that none uses, and a late one."""

    def __init__(self):
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        image = torch.randn(2, 3, 4, 4, generator=generator).contiguous(memory_format=torch.channels_last)
        self.image = nn.Parameter(image)
        self.wide = nn.Parameter(torch.randn(40, generator=generator, dtype=torch.float64))
        self.rare, self.never, self.tied = (nn.Parameter(torch.randn(5, generator=generator)) for _ in range(3))

    def forward(self, rank, microbatch):
        used = [self.image, self.wide, self.tied] + [self.rare] * (rank == 1 and microbatch == 0)
        return sum((each * (1 + rank + microbatch / 7)).sin().sum() for each in used)


def reducers_of(job, models):
    weights = [Weights([("", model)]) for model in models]

    def build(rank):
        options = {"late": frozenset({"tied"}), "bucket_bytes": 64, "timeout_s": 60}
        return GradientReducer(weights[rank], job, rendezvous=job.rendezvous(rank), **options)

    with mock.patch.object(dist, "get_world_size", lambda group: len(models)):
        return weights, job.run(build)


def backward(weights, loss):
    weights.lend_gradients()
    loss.backward()
    weights.collect_gradients()


@pytest.mark.parametrize("microbatches", [1, 3])
def test_the_reducer_gives_the_mean_of_plain_accumulated_gradients(microbatches):
    job = Job("aa")
    models = [Mixed(), Mixed()]
    plain = [Mixed(), Mixed()]
    weights, reducers = reducers_of(job, models)

    def update(rank):
        weights[rank].forget_gradients()
        for microbatch in range(microbatches):
            if microbatch == microbatches - 1:
                reducers[rank].open()
            backward(weights[rank], models[rank](rank, microbatch))
        weights[rank].add_gradient(weights[rank].slot_of["tied"], torch.ones(5))
        reducers[rank].finish()
        return {slot.name: each for slot, each in zip(weights[rank].slots, weights[rank].gradients, strict=True)}

    for rank, model in enumerate(plain):
        for microbatch in range(microbatches):
            model(rank, microbatch).backward()
        model.tied.grad += 1
    expected = {name: (getattr(plain[0], name).grad + getattr(plain[1], name).grad) / 2 for name in ("image", "wide")}
    expected |= {"tied": (plain[0].tied.grad + plain[1].tied.grad) / 2, "rare": plain[1].rare.grad / 2, "never": None}
    for _ in range(2):
        assert_equal(job.run(update), [expected] * 2)


def test_gradients_accumulate_in_shared_memory_and_not_in_a_second_copy():
    job = Job("aa")
    models = [Mixed(), Mixed()]
    weights, _reducers = reducers_of(job, models)
    backward(weights[0], models[0](0, 0))
    address = weights[0].gradients[weights[0].slot_of["image"]].data_ptr()
    with open("/proc/self/maps") as maps:
        spans = [[int(end, 16) for end in line.split()[0].split("-")] for line in maps if "/dev/shm/" in line]
    assert any(start <= address < stop for start, stop in spans)


def test_a_gradient_for_a_bucket_that_has_left_is_refused():
    job = Job("aa")
    models = [nn.Linear(4, 4, bias=False) for _ in range(2)]
    _weights, reducers = reducers_of(job, models)
    reducers[0].open()
    models[0](torch.ones(4)).sum().backward()
    with pytest.raises(UserError, match="weight received a second gradient"):
        models[0](torch.ones(4)).sum().backward()
