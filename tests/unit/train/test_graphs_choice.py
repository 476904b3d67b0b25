"""Where start-up takes CUDA graphs, and what the balancer and the simulator then expect."""

from dataclasses import replace
from unittest import mock

import pytest
import torch

from bench.gpu_profiles import NVLINK_BYTES_PER_S, at_speed, measured_resnet50, on_two_hosts
from pipeline.analysis.simulate import predict, settings_of
from pipeline.analysis.stage_costs import profiled_costs
from pipeline.models.profile_file import save_profile
from pipeline.placement import Placement, grid, rgpu
from pipeline.train.choices import graphs
from pipeline.train.choices.speed_advice import describe_gains, predicted_gains
from pipeline.train.profiling.memory_model import MemoryModel
from pipeline.train.profiling.profile_cache import ProfileCache
from pipeline.zoo import make_model
from tests.conftest import ROOT
from tests.helpers.scripts.tiny_task import tiny_task
from tests.unit.planning.test_balance import world_of

PIPELINE = Placement("pipeline", tuple((rgpu("w0", number),) for number in range(4)))
REPLICAS = Placement("replicas", ((rgpu("w0", 0), rgpu("w1", 0)),))


def profile_at(samples_per_s, gbit=100):
    costs = at_speed(measured_resnet50(), samples_per_s, output_share=0.5)
    return on_two_hosts(costs, gbit=gbit, gpu_bytes_per_s=NVLINK_BYTES_PER_S)


FAST = profile_at(8000)
SLOW = profile_at(300)


def settings_with(flags):
    command = f"--model resnet50 --dataset imagenet --batch-size 64 --pipeline pipedream --no-predict-weights {flags}"
    return settings_of(ROOT / "train_resnet.py", command.split())


@pytest.fixture(scope="module")
def task():
    return replace(tiny_task(), model=make_model("resnet50", num_classes=1000, stem="imagenet", image_size=224))


@pytest.mark.parametrize(
    ("flags", "measured", "load", "reason"),
    [
        ("auto", FAST, 0.5, None),
        ("auto", SLOW, 0.5, "not predicted to be faster"),
        ("on", SLOW, 0.5, None),
        ("on", FAST, 1.0, "no room for an eager pass"),
        ("on --recompute", FAST, 0.5, "--recompute repeats"),
        ("on --pipeline zb-h1", FAST, 0.5, "--pipeline zb-h1 splits each backward"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_start_up_takes_graphs_or_says_why_not(task, flags, measured, load, reason):
    settings = settings_with(f"--partition 3,3,5,7 --cuda-graphs {flags}")
    world = world_of(grid(4, 1))
    profile = ProfileCache(settings, task, world.device)
    profile.quick = measured
    memory = MemoryModel(task, world)
    world.device = torch.device("cuda")
    world.placement = PIPELINE
    with (
        mock.patch.object(memory, "is_ample", return_value=False),
        mock.patch.object(memory, "load", return_value=load),
        mock.patch.object(graphs.logger, "info") as info,
    ):
        decided = graphs.choose_graphs(settings, memory, None, profile=profile, resume=None)
    assert decided == {"cuda_graphs": "on" if reason is None else "off"}
    assert [reason in call.args[0] for call in info.call_args_list] == ([] if reason is None else [True])


def test_graphs_gain_nothing_where_all_reduce_would_lose_its_overlap():
    def gain(gbit):
        settings = settings_with("--pipeline dp --cuda-graphs auto")
        return graphs.predicted_gain(settings, REPLICAS, profile_at(2500, gbit), ())

    assert gain(50) < 0.9 < gain(5000) < graphs.MIN_GAIN


def test_start_up_advises_graphs_only_where_the_host_limits_the_speed():
    def advice(profile):
        cut = {"counts": (3, 3, 5, 7), "best_counts": (3, 3, 5, 7)}
        by_rank = [profile.all_devices[0]] * 4
        settings = settings_with("--extra-in-flight 2")
        return describe_gains(
            predicted_gains(settings, PIPELINE, profile, **cut, tied=(), by_rank=by_rank, may_capture=True)
        )

    assert "faster with --cuda-graphs on (" in advice(FAST)
    assert advice(SLOW) == ""


def test_with_graphs_the_partition_follows_the_times_of_the_gpu():
    def cut(profile, mode):
        return profiled_costs(settings_with(f"--extra-in-flight 2 --cuda-graphs {mode}"), PIPELINE, profile).counts

    fast = profile_at(5000)
    assert cut(fast, "on") == cut(SLOW, "off") != cut(fast, "off")


def test_the_simulator_replays_faster_in_more_memory(tmp_path):
    save_profile(tmp_path / "profile.json", FAST)
    eager, graphed, automatic = (
        predict(
            settings_with(f"--partition 3,3,5,7 --extra-in-flight 2 --max-steps 60 --cuda-graphs {mode}"),
            PIPELINE,
            profile=tmp_path / "profile.json",
        )
        for mode in ("off", "on", "auto")
    )
    assert 1.5 * eager.samples_per_s < graphed.samples_per_s == automatic.samples_per_s < 4 * 8000
    assert graphed.workers[0].memory_bytes > eager.workers[0].memory_bytes
