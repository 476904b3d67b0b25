"""The default partition on GPUs, and the line at start-up that names faster options."""

from dataclasses import replace
from unittest import mock

import pytest
import torch

from bench.gpu_profiles import on_two_hosts, resnet50
from pipeline.analysis.simulate import settings_of
from pipeline.analysis.stage_costs import profiled_costs
from pipeline.models.profile_file import DeviceCosts
from pipeline.placement import Placement, grid, load_placement, rgpu
from pipeline.planning.device_types import resized
from pipeline.train.choices import partitioning
from pipeline.train.choices.speed_advice import blocking_gain, describe_gains, predicted_gains
from pipeline.train.profiling.memory_model import MemoryModel
from pipeline.train.profiling.profile_cache import ProfileCache
from pipeline.zoo import make_model
from tests.conftest import ROOT
from tests.helpers.scripts.tiny_task import tiny_task
from tests.unit.planning.test_balance import world_of

LAYOUT = load_placement("pipe_4_4", directory=ROOT)
PROFILE = on_two_hosts(resnet50(), gbit=10)
REFERENCE = (5, 4, 4, 5)
BALANCED = (3, 4, 5, 6)
README = "--preduce --overlap-sync --extra-in-flight 2"


def settings_with(flags):
    command = f"--model resnet50 --dataset imagenet --batch-size 64 --pipeline pipedream --no-predict-weights {flags}"
    return settings_of(ROOT / "train_resnet.py", command.split())


@pytest.fixture(scope="module")
def task():
    return replace(tiny_task(), model=make_model("resnet50", num_classes=1000, stem="imagenet", image_size=224))


@pytest.mark.parametrize(
    ("device", "flags", "stored", "counts"),
    [
        ("cpu", "", None, REFERENCE),
        ("cuda", "", None, BALANCED),
        ("cuda", "--partition reference", None, REFERENCE),
        ("cuda", "--resume old", REFERENCE, REFERENCE),
        ("cpu", "--resume old", BALANCED, BALANCED),
    ],
)
def test_gpus_measure_their_partition_unless_it_is_given_or_resumed(task, device, flags, stored, counts):
    settings = settings_with(f"{README} {flags}")
    world = world_of(grid(4, 1))
    profile = ProfileCache(settings, task, world.device)
    profile.quick = PROFILE
    memory = MemoryModel(task, world)
    world.device = torch.device(device)
    with (
        mock.patch.object(memory, "is_ample", return_value=True),
        mock.patch.object(partitioning, "checkpoint_partition", return_value=(stored, settings.to_values())),
    ):
        assert partitioning.choose_partitions(settings, task, world, profile=profile, memory=memory) == (counts,)


def test_simulate_takes_the_default_partition_of_the_profiled_device():
    on_cpus = replace(PROFILE, conditions=replace(PROFILE.conditions, device="cpu"))
    assert profiled_costs(settings_with(README), LAYOUT, PROFILE).counts == BALANCED
    assert profiled_costs(settings_with(README), LAYOUT, on_cpus).counts == REFERENCE


def advice(flags, counts, **more):
    by_rank = [PROFILE.all_devices[0]] * LAYOUT.size
    gains = predicted_gains(
        settings_with(flags), LAYOUT, PROFILE, counts=counts, best_counts=BALANCED, tied=(), by_rank=by_rank, **more
    )
    return describe_gains(gains)


def test_start_up_names_the_options_that_gain_over_a_fifth():
    assert advice(README, BALANCED) == ""
    assert advice(README, BALANCED, mixed=("--amp bf16", 1.1)) == ""
    assert advice(README, BALANCED, mixed=("--amp bf16", 8.0)).endswith("faster with --amp bf16 (2.0 times)")
    assert advice(README, REFERENCE).endswith("faster with --partition 3,4,5,6 (1.4 times)")
    assert "faster with --overlap-sync (" in advice("--preduce", BALANCED)
    assert advice("--preduce", BALANCED, has_post_hook=True) == ""
    assert advice("--preduce", BALANCED, fits=lambda settings: False) == ""


def test_start_up_advises_blocking_rounds_only_where_they_are_short():
    def gain(gbit):
        profile = on_two_hosts(resnet50(), gbit=gbit)
        settings = settings_with(f"{README} --accumulate 128 --predict-weights")
        by_rank = [profile.all_devices[0]] * LAYOUT.size
        return blocking_gain(settings, LAYOUT, profile, counts=BALANCED, tied=(), by_rank=by_rank)

    assert 1.01 < gain(400) < 1.05
    assert gain(0.1) < 0.9


MIXED_CARDS = replace(
    PROFILE,
    host="w0",
    gpus=(1, 2),
    devices=(
        DeviceCosts(
            replace(PROFILE.conditions, device="old card"), resized(PROFILE.costs, 1, speed=1 / 3), "w0", gpus=(0, 3)
        ),
    ),
)
CROSSED = Placement("crossed", ((rgpu("w0", 0), rgpu("w0", 2)), (rgpu("w0", 1), rgpu("w0", 3))))


def partitions_on_mixed_cards(task, flags, stored=()):
    """The old card is the first stage of pipeline 0, and the last of pipeline 1."""
    settings = settings_with(flags)
    world = world_of(grid(2, 2))
    profile = ProfileCache(settings, task, world.device)
    profile.quick = MIXED_CARDS
    memory = MemoryModel(task, world)
    world.device = torch.device("cuda")
    world.placement = CROSSED

    def checkpoint_partition(directory, pipeline):
        return stored[pipeline or 0], settings.to_values()

    with (
        mock.patch.object(memory, "is_ample", return_value=True),
        mock.patch.object(partitioning, "checkpoint_partition", checkpoint_partition),
    ):
        return partitioning.choose_partitions(settings, task, world, profile=profile, memory=memory)


def test_pipelines_on_different_cards_get_their_own_cuts_in_training_and_in_simulate(task):
    first, second = partitions_on_mixed_cards(task, README)
    seconds = [cost.forward_s + cost.backward_s for cost in PROFILE.costs]
    on_old_cards = [sum(seconds[: first[0]]), sum(seconds[second[0] :])]
    assert on_old_cards == pytest.approx([sum(seconds) / 4] * 2, rel=0.2)
    simulated = profiled_costs(settings_with(README), CROSSED, MIXED_CARDS)
    assert [costs.counts for costs in simulated.unequal] == [first, second]


@pytest.mark.parametrize("flags", ["--sync d_psgd", "--pipeline pipedream", f"{README} --partition 9,9"])
def test_they_share_a_cut_if_it_is_typed_or_the_options_need_equal_pipelines(task, flags):
    first, second = partitions_on_mixed_cards(task, flags)
    assert first == second


@pytest.mark.parametrize("stored", [((9, 9), (9, 9)), ((6, 12), (10, 8))])
def test_resumed_pipelines_keep_their_cuts_on_different_cards(task, stored):
    assert partitions_on_mixed_cards(task, f"{README} --resume old", stored) == stored
