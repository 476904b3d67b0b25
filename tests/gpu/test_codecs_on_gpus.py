"""All-reduce's codecs on GPUs: values and races on the simulated one, and counts at full size on the stand-in."""

import math
import os
import threading

import pytest
import torch
import torch.distributed as dist
from torch import nn

from pipeline.checkpointing import dcp
from pipeline.cluster.json_collectives import gather_values
from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from pipeline.replicas.host_reduce.rendezvous import HostRendezvous
from pipeline.replicas.reducer import GradientReducer, ReducedSection
from pipeline.stage.stage import Stage
from pipeline.stage.weights import Weights
from pipeline.train import run
from tests import cuda_stand_in, simulated_gpu
from tests.conftest import search, thorough
from tests.cuda_stand_in.recipes import Job, Rank
from tests.helpers.references.codecs import SHAPES, assert_is_mean, gradients_of
from tests.helpers.scripts import unequal_script
from tests.integration.test_codec_jobs import assert_near_the_plain_loop
from tests.simulated_gpu.jobs import read_events

pytestmark = pytest.mark.integration

IMPLICIT_ORDER = "NCCL_LAUNCH_ORDER_IMPLICIT"
# The codec, the host of each rank, and the backend. Under Gloo, every second rank has a CPU.
EXCHANGES = [
    *(("int8", hosts, "nccl") for hosts in ("aaabbb", "abcabc", "aaaaab", "aabccc")),
    ("int8", "aaabbb", "gloo"),
    ("int8", "aabccc", "gloo"),
    ("bf16", "aaaaaa", "nccl"),
    ("bf16", "aaabbb", "gloo"),
]


def exchange(rank, codec, hosts, backend):
    """Return the means of an update with an overflow, and of one without."""
    device = torch.device("cpu") if backend == "gloo" and rank % 2 else torch.device("cuda", rank)
    model = nn.ParameterDict([(name, torch.zeros(shape, device=device)) for name, shape in SHAPES.items()])
    weights = Weights([("", model)])
    rendezvous = HostRendezvous(
        rank,
        0,
        hosts[rank],
        lambda value: gather_values(value, dist.group.WORLD),
        lambda ranks, backend: dist.new_group(ranks, backend=backend),
    )
    section = ReducedSection(range(len(SHAPES)), dist.new_group(backend=backend), "the others", rendezvous, hosts)
    reducer = GradientReducer(weights, [section], codec=codec, late=frozenset({"tied"}))
    assert (codec, backend) != ("int8", "nccl") or reducer._side_stream.priority < 0
    waits = sum(simulated_gpu.counters.waits.values())
    reducer.warm_up()
    assert backend == "gloo" or sum(simulated_gpu.counters.waits.values()) == waits
    results = []
    for update in range(2):
        gradients = gradients_of(rank, update)
        if (rank, update) == (1, 0):
            gradients["odd"][-1, -1] = math.inf
        reducer.open()
        weights.gradients[:] = [gradients[name].to(device) if name in gradients else None for name in SHAPES]
        reducer.finish()
        means = zip(SHAPES, weights.gradients, strict=True)
        results.append({name: mean.to("cpu", copy=True) for name, mean in means if mean is not None})
    reducer.close()
    return results


def all_exchanges():
    dist.init_process_group("gloo")
    torch.cuda.set_device(dist.get_rank())
    with pytest.raises(simulated_gpu.Fault, match="not simulated: gather"):
        dist.gather(torch.ones(1, device="cuda"))
    return [exchange(dist.get_rank(), *case) for case in EXCHANGES]


@pytest.mark.xdist_group("simulated_gpu")
def test_gpus_get_the_same_bits_of_the_plainly_computed_mean_also_beside_cpus():
    machine = simulated_gpu.Machine(gpus=6, serial_nccl=True)
    by_rank = simulated_gpu.run_ranks(6, all_exchanges, machine=machine, timeout_s=600)
    for (codec, hosts, _), *results in zip(EXCHANGES, *by_rank, strict=True):
        overflowed, means = zip(*results, strict=True)
        assert not any(each["odd"].isfinite().all() for each in overflowed)
        torch.testing.assert_close(means, means[:1] * 6, rtol=0, atol=0)
        assert_is_mean(means[0], [gradients_of(rank, 1) for rank in range(6)], hosts, codec)


def train_rank(directory, options):
    os.chdir(directory)
    unequal_script.train("trained", [], device="cuda", tf32="off", backend="nccl", epochs=3, **options)
    return os.environ.get(IMPLICIT_ORDER)


@thorough
@pytest.mark.xdist_group("simulated_gpu")
@pytest.mark.parametrize(("codec", "placement"), [("int8", "2x2"), ("int8", "1+3"), ("bf16", "1+3")])
def test_a_codec_runs_beside_the_transfers_of_stages(tmp_path, monkeypatch, codec, placement):
    options = {"placement": placement, "compressor": codec, "model": {"wide": True}}
    machine = simulated_gpu.Machine(serial_nccl=True)
    env = {PRETEND_HOSTS: "2"}
    orders = simulated_gpu.run_ranks(4, train_rank, tmp_path, options, machine=machine, env=env, timeout_s=600)
    assert orders == ["1" if codec == "int8" else None] * 4
    monkeypatch.chdir(tmp_path)
    assert_near_the_plain_loop("trained", ranks=4, steps=3)


# --- on the stand-in

UPDATES = 4
MAX_FURTHER_LAUNCHES = 600
PRESETS = {"resnet50-imagenet": ("resnet", 64, 25_557_032), "bert-wikipedia": ("bert", 128, 110_106_428)}


class CountingRank(Rank):
    """Reports the launches and the waits of the last update, and on the first rank all bytes between hosts."""

    def _observe(self):
        update = Stage.update
        self.totals = []

        def counted_update(*args, **options):
            assert not any("int8" in thread.name for thread in threading.enumerate())
            self.totals.append(cuda_stand_in.counts())
            return update(*args, **options)

        Stage.update = counted_update
        self.reports = []
        run.write_reports = lambda _, reports, **__: self.reports.extend(reports)

    def _report(self):
        assert IMPLICIT_ORDER not in os.environ
        last = self.totals[-1].since(self.totals[-2], per=1)
        launches = last.kernels + last.library_calls + last.copies + last.nccl_launches
        return launches, last.synchronisations, sum(report.bytes_between_hosts for report in self.reports)


def train_preset(folder, preset, flags, *, hosts):
    """Return the most launches and waits among four replicas, and the share of the gradients that a host sends."""
    script, batch_size, parameters = PRESETS[preset]
    flags += f" --preset {preset} --pipeline dp --placement 1x4 --global-batch {8 * batch_size} --no-plots"
    job = Job(script=script, flags=flags.split(), stages=1, samples=UPDATES * 8 * batch_size, measured=range(0))
    preload = ("train_bert", "pipeline.zoo.bert") if script == "bert" else ()
    options = {"env": {PRETEND_HOSTS: str(hosts)}, "preload": preload, "timeout_s": 600}
    reports = cuda_stand_in.run_ranks(4, CountingRank.run, CountingRank(job, folder), **options)
    launches, waits, between_hosts = map(max, zip(*reports, strict=True))
    return launches, waits, between_hosts / UPDATES / hosts / (4 * parameters)


@search(except_cases=["bf16-*-bert*", "fp16-*-resnet*"])
@thorough
@pytest.mark.xdist_group("cuda_stand_in")
@pytest.mark.parametrize("preset", PRESETS)
@pytest.mark.parametrize(("amp", "hosts", "share"), [("bf16", 2, 1 / 4), ("fp16", 3, 1 / 3)])
def test_a_preset_under_int8_validates_and_saves_with_few_further_launches(tmp_path, preset, amp, hosts, share):
    exact_launches, exact_waits, _ = train_preset(tmp_path, preset, f"--amp {amp} --validate-every 0", hosts=hosts)
    files = f"--checkpoint {tmp_path / 'saved'} --metrics {tmp_path / 'metrics.jsonl'}"
    launches, waits, traffic = train_preset(tmp_path, preset, f"--amp {amp} --compressor int8 {files}", hosts=hosts)
    print(f"{preset} on {hosts} hosts: {launches - exact_launches:g} further launches, traffic {traffic:.3f}")
    assert 0 < launches - exact_launches <= MAX_FURTHER_LAUNCHES
    assert waits <= exact_waits
    assert traffic == pytest.approx(share * 260 / 256, rel=0.05)  # with the scales; the small matrices add the rest
    assert "validation" in {event["event"] for event in read_events(tmp_path)}
    assert dcp.read_values(dcp.latest(tmp_path / "saved"))["updates"] == UPDATES


def call_what_the_stand_in_lacks():
    torch.cuda.init()
    with pytest.raises(RuntimeError, match="does not implement cudaProfilerStart"):
        torch.cuda.profiler.start()
    dist.init_process_group("nccl")
    with pytest.raises(RuntimeError, match="does not implement ncclRedOpCreatePreMulSum"):
        dist.all_reduce(torch.ones(4, device="cuda"), dist._make_nccl_premul_sum(2.0))


@thorough
@pytest.mark.xdist_group("cuda_stand_in")
def test_the_stand_in_raises_on_a_call_that_it_does_not_implement():
    cuda_stand_in.run_ranks(1, call_what_the_stand_in_lacks)
