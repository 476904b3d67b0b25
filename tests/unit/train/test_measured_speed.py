"""What start-up derives from the blocks' times: the number of loader processes."""

from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from bench.gpu_profiles import on_two_hosts, resnet50
from pipeline.analysis import stage_costs
from pipeline.errors import DamagedSample
from pipeline.loading.loader_tuning import seconds_per_sample
from pipeline.models.profile_file import save_profile
from pipeline.train.choices.measured_speed import with_measured_speed
from pipeline.train.emulated import make_emulated
from pipeline.train.loop import worker
from pipeline.train.plan import plan_run
from pipeline.train.profiling.memory_model import MemoryModel
from pipeline.train.profiling.profile_cache import ProfileCache
from tests.unit.planning.test_balance import world_of
from tests.unit.planning.test_cuts_against_simulator import LAYOUT, settings_for


@pytest.fixture
def gpu(tmp_path):
    save_profile(tmp_path / "gpu.json", on_two_hosts(resnet50(), gbit=100))
    return tmp_path / "gpu.json"


def started(settings):
    """Return the plan of the leader, for the partition that `simulate` takes."""
    task = replace(make_emulated(settings, stages=4, pipelines=4), imagenet_style=True)
    world = world_of(LAYOUT)
    counts = tuple(stage_costs.emulated_costs(settings, LAYOUT).counts)
    plan = plan_run(settings, task, counts, pipelines=4, elastic=True)
    return with_measured_speed(plan, MemoryModel(task, world), None, profile=ProfileCache(settings, task, world.device))


def test_the_peak_speed_is_that_of_four_busy_gpus(gpu):
    batch_s = sum(block.forward_s + block.backward_s for block in resnet50().costs)
    assert started(settings_for(gpu, "--preduce")).peak_samples_per_s == pytest.approx(4 * 64 / batch_s)


@pytest.mark.parametrize(("samples_per_s", "expected"), [(None, 64), (1024, 12), (4096, 48)])
def test_loader_processes_follow_the_pipelines_speed(gpu, samples_per_s, expected):
    settings = replace(settings_for(gpu, "--preduce"), max_steps=1000)
    plan = replace(started(settings), peak_samples_per_s=samples_per_s)
    task = SimpleNamespace(train=SimpleNamespace(inputs=[]), imagenet_style=True)
    world = world_of(LAYOUT)
    world.device = torch.device("cuda")
    with (
        mock.patch.object(worker, "seconds_per_sample", return_value=1 / 256),
        mock.patch.object(worker, "threads_per_worker", return_value=512),
    ):
        assert worker.loader_workers(None, plan, task, world) == expected


def test_reading_is_timed_without_the_first_access_and_not_at_all_if_it_fails():
    clock = [0.0]

    class Images(list):
        def __getitem__(self, index):
            clock[0] += 0.25 if clock[0] else 100.0
            if list.__getitem__(self, index) is None:
                raise DamagedSample("a.jpg", "not an image", "replace")

    assert seconds_per_sample(Images([1] * 40), now=lambda: clock[0]) == 0.25
    assert seconds_per_sample(Images([1, None])) is None
