"""What the workers of --replan tell the planner."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import heturun
from heturun.launch.cluster_config import Node
from heturun.launch.events import Published
from heturun.replan.replanner import Launch, Replanner
from pipeline.core.shares import proportional_shares
from pipeline.models.min_batch_size import BATCH_NORM
from pipeline.placement import LOCAL, cpu, gpu, grid
from pipeline.replan.planner import Offer, predict, replan
from pipeline.replan.workload import DEVICE, DeviceReport, Layout, Workload
from pipeline.train.attempts.workload_report import device_report, least_sizes, workload_of
from pipeline.train.emulated import make_emulated
from pipeline.train.plan import plan_run
from pipeline.train.profiling import benchmark
from pipeline.train.profiling.memory_model import MemoryModel, device_memory
from pipeline.train.profiling.profile_cache import ProfileCache
from tests.helpers.scripts.tiny_task import tiny_settings, tiny_task
from tests.unit.planning.test_balance import world_of

CPU = torch.device("cpu")


def reported(settings, task, counts, pipelines) -> Workload:
    plan = plan_run(settings, task, counts, pipelines=pipelines)
    memory = MemoryModel(task, world_of(grid(len(counts), pipelines)))
    return Workload.from_json(workload_of(plan, memory, profile=ProfileCache(settings, task, CPU), speed=1e9).to_json())


@pytest.mark.parametrize(
    ("options", "milliseconds"),
    [
        ({"batch_size": 10, "microbatches": 4}, [24, 48, 24, 48]),
        ({"microbatches": (6, 2)}, [36, 72, 12, 24]),
        ({"batch_size": (8, 2), "pipeline": "pipedream", "microbatches": None}, [6, 12, 1.5, 3]),
        ({"preduce": True, "accumulate": 3}, [36, 72, 36, 72]),
    ],
)
def test_an_emulated_worker_is_predicted_to_compute_as_long_as_it_sleeps(tmp_path, options, milliseconds):
    settings = tiny_settings(tmp_path, emulate="1,2,0.001", emulate_blocks=6, **options)
    workload = reported(settings, make_emulated(settings, stages=2, pipelines=2), (2, 4), 2)
    offers = [Offer(cpu(rank), speed=1e9 * (1 + rank), rank=rank) for rank in range(4)]
    assert predict(workload, offers, workload.layout).busy_s == pytest.approx([each / 1e3 for each in milliseconds])


@pytest.mark.parametrize("batchnorm", [False, True])
def test_a_model_is_measured_though_its_partition_is_given(tmp_path, batchnorm):
    task = tiny_task(batchnorm=batchnorm)
    counts = (1, len(task.model.blocks) - 1)
    workload = reported(tiny_settings(tmp_path), task, counts, 2)
    assert (workload.layout, workload.samples) == (Layout((counts,) * 2, (2, 2), "1f1b"), 16)
    assert all(each.forward_s > 0 and each.activation_bytes for each in workload.profile.costs)
    assert workload.least_samples == (4 if batchnorm else 1), "smaller micro-batches would change the statistics"
    assert workload.memory_bytes == (device_memory(CPU) / 4,) * 4 == (device_report(CPU, 4).memory_bytes,) * 4


@pytest.mark.parametrize(
    ("options", "least"),
    [
        ({"pipeline": "dp", "microbatches": None, "batch_size": 64}, (16, 16)),
        ({"pipeline": "dp", "microbatches": None, "batch_size": (64, 6)}, (6, 6)),
        ({"microbatches": 2, "batch_size": 64}, (32, 16)),
        ({"microbatches": 8, "batch_size": 64}, (8, 8)),
    ],
)
def test_batch_norm_gets_16_samples_a_pass_unless_the_job_began_with_fewer(tmp_path, options, least):
    settings = tiny_settings(tmp_path, **options)
    assert least_sizes(settings, has_batch_norm=True) == least
    assert least_sizes(settings, has_batch_norm=False) == (1, 1)


@pytest.mark.parametrize("schedule", ["dp", "1f1b", "gpipe", "zb-h1"])
def test_one_stage_has_shares_in_samples_although_its_loss_may_compare_them(tmp_path, schedule):
    settings = tiny_settings(tmp_path, emulate="1,2,0.001", pipeline=schedule, microbatches=1, batch_size=32)
    task = replace(make_emulated(settings, stages=1, pipelines=2), coupling=BATCH_NORM)
    workload = reported(settings, task, (len(task.model.blocks),), 2)
    offers = [Offer(cpu(0), slowdown=1.0, rank=0), Offer(cpu(1), slowdown=3.0, rank=1)]
    layout = replan(workload, offers, workload.layout).layout
    assert proportional_shares(64, layout.shares) == (48, 16)
    assert schedule == "dp" or layout.microbatches == (1, 1)


def test_several_stages_keep_the_micro_batches_of_a_loss_that_may_compare_samples(tmp_path):
    settings = tiny_settings(tmp_path, microbatches=2, batch_size=64)
    assert least_sizes(settings, has_batch_norm=False, compares_samples=True) == (32, 0)


def test_a_relaunch_replaces_only_a_schedule_that_the_user_has_not_chosen(tmp_path):
    task = tiny_task()
    settings = tiny_settings(tmp_path, pipeline="gpipe", typed=("pipeline",))
    chosen = reported(settings, task, (len(task.model.blocks),), 1)
    for workload, schedule in ((chosen, None), (replace(chosen, other_schedule="1f1b"), "gpipe")):
        assert predict(workload, [Offer(cpu(0), rank=0)], workload.layout).schedule == schedule


def test_a_model_that_trains_as_one_block_is_described_with_its_cuts_and_ties_and_trains_alike(tmp_path, monkeypatch):
    def trained():
        torch.manual_seed(0)
        layers = [nn.Embedding(7, 8), nn.Linear(8, 8), nn.Dropout(), nn.Linear(8, 8), nn.Linear(8, 7, bias=False)]
        layers[-1].weight = layers[0].weight
        heturun.fit(model := nn.Sequential(*layers), (torch.arange(16) % 7, torch.arange(16) % 3), batch_size=8)
        return model.state_dict()

    def report(plan, memory, collectives, *, profile):
        found.append(Workload.from_json(workload_of(plan, memory, profile=profile, speed=1e9).to_json()))

    monkeypatch.chdir(tmp_path)
    plain = trained()
    found = []
    monkeypatch.setattr("pipeline.train.startup.report_workload", report)
    torch.testing.assert_close(trained(), plain, atol=0, rtol=0)
    (workload,) = found
    blocks = len(workload.profile.costs)
    assert blocks >= 4 and workload.layout == Layout(((blocks,),), (1,), "1f1b")
    assert [each.nbytes for each in workload.profile.data.tied] == [7 * 8 * 4]


def test_cpu_workers_that_a_host_may_add_share_its_memory():
    replanner = Replanner(Launch(grid(1, 1)))
    member = SimpleNamespace(node=Node(host=LOCAL, workers=4), speeds=None, memory=None, starter="launcher")
    replanner.observe(Published(0, DEVICE, DeviceReport(8e9, 1e9, False).to_json()))
    assert [each.memory_bytes for each in replanner._offers_of(member, None)] == [2e9] * 4


def test_a_joined_hosts_gpu_is_planned_by_the_latest_measurement_of_its_free_memory():
    replanner = Replanner(Launch(grid(1, 1, gpu)))

    def planned_bytes(at_admission):
        member = SimpleNamespace(node=Node(host=LOCAL, workers=1), speeds=(1e9,), memory=at_admission)
        member.starter = "" if at_admission else "launcher"
        (offer,) = replanner._offers_of(member, None)
        return offer.memory_bytes

    assert planned_bytes((6e9,)) == 6e9
    replanner.observe(Published(0, DEVICE, DeviceReport(16e9, 1e9, True, free_bytes=4e9).to_json()))
    assert planned_bytes((6e9,)) == 4e9
    assert planned_bytes(None) == 16e9, "a host that the launcher has started is the job's alone"
    assert planned_bytes((12e9,)) == 12e9, "it has joined again"


def test_a_joined_hosts_cpu_workers_divide_its_free_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(benchmark, "available_memory", lambda: 3e8)
    monkeypatch.setattr("psutil.Process.memory_info", lambda _: SimpleNamespace(rss=2e8, shared=1e8))
    devices = benchmark.measure_newcomer(tiny_settings(tmp_path), [nn.Linear(2, 2)], workers=2, gpus=0)
    speeds, memory = zip(*devices, strict=True)
    member = SimpleNamespace(node=Node(host=LOCAL, workers=2), speeds=speeds, memory=memory)
    replanner = Replanner(Launch(grid(1, 1)))
    replanner.observe(Published(0, DEVICE, DeviceReport(8e9, 1e9, False).to_json()))
    assert [offer.memory_bytes for offer in replanner._offers_of(member, None)] == [2e8] * 2
