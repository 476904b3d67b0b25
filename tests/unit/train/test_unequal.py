"""Pipelines of unequal depth and partition: layouts, sections, programs, memory and refusals."""

from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest
import torch

from heturun.launch.cluster_config import Cluster, Node
from heturun.launch.process_plan import plan_job
from pipeline.cli import parse_resnet
from pipeline.cluster.rank_info import RankInfo
from pipeline.cluster.world import World
from pipeline.core.sections import Sections
from pipeline.errors import DeadlockError, UserError
from pipeline.hetero.load import read_profile
from pipeline.placement import Placement, cpu, gpu, load_placement, of_depths, pipelines
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.schedules.validator import validate_sections
from pipeline.settings import Settings
from pipeline.stage.build import make_stage, ties_of
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.sections import split_stage
from pipeline.train.checks.layout import check_layout
from pipeline.train.choices.partitioning import choose_partitions
from pipeline.train.decisions import Decisions
from pipeline.train.profiling import memory_model
from pipeline.train.profiling.memory_model import MemoryModel
from pipeline.train.profiling.profile_cache import ProfileCache
from pipeline.train.startup import dry_run
from tests.helpers.log_capture import logged_lines
from tests.helpers.scripts.tiny_task import tiny_settings, tiny_task
from tests.helpers.scripts.unequal_script import Tied, rows
from tests.helpers.threaded_jobs import task_for_threads


def world_of(spec, rank=0):
    layout = load_placement(spec, directory=Path())
    size = layout.size
    me = RankInfo(launcher="heturun", rank=rank, size=size, local_rank=rank, local_size=size, host="localhost")
    return World(me, layout, timeout_s=1.0)


def test_a_list_of_pipelines_is_not_read_as_a_table(tmp_path):
    (tmp_path / "device_list.py").write_text(
        "from pipeline.placement import pipelines, rcpu\n"
        "a, b, c, d = (rcpu(host, 0) for host in 'abcd')\n"
        "mixed, square, table = pipelines([a, b, c], [d]), pipelines([a, b], [c, d]), [[a, b], [c, d]]\n"
    )
    layouts = {name: load_placement(name, directory=tmp_path) for name in ("mixed", "square", "table")}
    hosts = {name: ["".join(each.host for each in row) for row in found.pipelines] for name, found in layouts.items()}
    assert hosts == {"mixed": ["abc", "d"], "square": ["ab", "cd"], "table": ["ac", "bd"]}
    mixed = layouts["mixed"]
    assert Placement.from_json(mixed.to_json()) == mixed
    cluster = Cluster(tuple(Node(host=host, workers=1, chief=host == "a") for host in "abcd"))
    worlds = plan_job(cluster, mixed, ["true"], directory=str(tmp_path), env={}).worlds()
    assert [[(each.rank, each.where) for each in world] for world in worlds] == [
        [(0, "a/0/0"), (1, "b/1/0"), (2, "c/2/0")],
        [(3, "d/0/1")],
    ]


def test_every_entry_of_a_listed_pipeline_is_a_worker():
    assert Placement.of_pipelines("mine", [[cpu(0)] * 2, [cpu(1)] * 2]).size == 4
    with pytest.raises(UserError, match="gpu0 is used by 2 workers"):
        Placement.of_pipelines("mine", [[gpu(0)], [gpu(1), gpu(0)]])
    for wrong in ((), ([],), (cpu(0), cpu(1)), ([[cpu(0)], [cpu(1)]],)):
        with pytest.raises(UserError, match="expected a list of devices for each pipeline"):
            pipelines(*wrong)


def test_a_world_describes_its_own_pipeline():
    world = world_of("2+1+3", rank=4)
    assert (world.pipeline, world.stage, world.num_stages, world.is_last_stage) == (2, 1, 3, False)
    assert [world.last_rank_of(each) for each in range(3)] == [1, 2, 5]
    assert of_depths([2, 2]).name == "2x2"
    (rule,) = read_profile("slow:pipeline=0,stage=last,factor=2").on(world.places, seed=0).slowdowns
    assert [place[:2] for place in world.places if rule.selector.includes(place)] == [(0, 1)]


def test_workers_in_a_v_have_one_section_each():
    spec = PipelineSpec(stages=4, stages_per_worker=2, v_shaped=True)
    assert list(Sections.of([(1, 2, 1, 1)] * 2, worker_of=spec.worker_of)) == [
        (0, (0, 4), (0, 0)),
        (1, (1, 2, 3), (1, 1)),
    ]


@pytest.mark.parametrize("frozen", [False, True])
def test_pipelines_have_the_same_tensors_in_a_section_and_a_tie_is_in_its_owners(frozen):
    partitions = ((7,), (3, 4), (2, 3, 2))
    found = {}
    model = task_for_threads(Tied(norm=True, frozen=frozen), rows(), Settings(task="resnet")).model
    ties = [tie for counts in partitions for tie in ties_of(model, counts)]
    sections = Sections.of(partitions)
    for pipeline, counts in enumerate(partitions):
        for worker in range(len(counts)):
            sgd = make_optimizer("sgd", learning_rate=0.1)
            stage = make_stage(model, counts, worker, sgd, seed=0, criterion=None, other_ties=ties)
            parts = split_stage(stage, sections.held_by(pipeline, worker))
            assert [slot for part in parts for slot in part.slots] == list(range(len(stage.weights.slots)))
            for part in parts:
                late = stage.late_gradient_names.intersection(stage.weights.slots[slot].name for slot in part.slots)
                found.setdefault(part.section.number, []).append((part.describe(), sorted(part.homes()), late))
    assert all(each == [each[0]] * 3 for each in found.values())
    layers = [{name.split(".")[2] for name in each[0][1]} for each in found.values()]
    assert layers == [{"0"}, {"1"}, {"2", "3"}, {"4"}]
    assert [each[0][2] for each in found.values()] == [set() if frozen else {"embed.weight"}, set(), set(), set()]


def specs_of(partitions, **fields):
    return [
        PipelineSpec(
            stages=len(counts), microbatches=2 + 3 * n, replicas=len(partitions), tie=(0, len(counts) - 1), **fields
        )
        for n, counts in enumerate(partitions)
    ]


@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "zb-h1"])
def test_flushed_programs_cannot_deadlock_across_sections(schedule):
    layouts = [[(6,), (2, 2, 2)], [(3, 3), (2, 2, 2)], [(1, 1, 1, 3), (5, 1), (6,)], [(6,), (3, 1, 1, 1), (1, 1, 4)]]
    for partitions, ordered in product(layouts, (False, True)):
        specs = specs_of(partitions, norm=True, ordered=ordered, accumulate=2, by_section=True)
        validate_sections(SCHEDULES[schedule], specs, Sections.of(partitions), 3)


def test_the_validator_finds_a_pipeline_that_reduces_less_often():
    partitions = [(6,), (2, 2, 2)]
    first, second = specs_of(partitions)
    with pytest.raises(DeadlockError, match=r"stage 2 at R\d+ of pipeline 1"):
        validate_sections(SCHEDULES["1f1b"], [replace(first, accumulate=2), second], Sections.of(partitions), 2)


@pytest.mark.parametrize(
    ("flags", "schedule"),
    [
        ("--placement 1+3 --microbatches 4", "1f1b"),
        ("--placement 2x2 --partition 3,5/4,4", "1f1b"),
        ("--placement 1+3 --pipeline gpipe", "gpipe"),
        ("--placement 1+3 --preduce --extra-in-flight 1", "pipedream"),
    ],
)
def test_all_reduce_over_unequal_pipelines_flushes_by_default(flags, schedule):
    settings = parse_resnet(flags.split())
    assert settings.pipeline == schedule
    check_layout(settings, world_of(settings.placement).placement)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--pipeline pipedream", "need a schedule that flushes under all-reduce"),
        ("--pipeline 2bw", "need a schedule that flushes under all-reduce"),
        ("--pipeline interleaved", "need one stage per worker"),
        ("--pipeline zb-v --local-sgd", "need one stage per worker"),
        ("--sync d_psgd", "--sync d_psgd cannot synchronise; choose --local-sgd or "),
        ("--sync dist_sync", "--sync dist_sync cannot synchronise"),
        ("--local-sgd --team 2", "cannot form teams"),
        ("--partition 2,3,3", r"counts for 1 pipeline, but the layout has 2; .* as in N/N,N,N"),
    ],
)
def test_what_needs_equal_pipelines_is_refused(flags, message):
    settings = parse_resnet(["--placement", "1+3", *flags.split()])
    with pytest.raises(UserError, match=message):
        check_layout(settings, world_of("1+3").placement)


def partitions_of(folder, spec, devices=(), **values):
    settings = tiny_settings(folder, **values)
    task = tiny_task()
    world = world_of(spec)
    memory = MemoryModel(task, world)
    profile = ProfileCache(settings, task, torch.device("cpu"))
    for rank, nbytes in devices:
        memory.devices[rank] = memory_model.DeviceMemory(str(rank), nbytes)
    return choose_partitions(settings, task, world, profile=profile, memory=memory)


def test_each_pipeline_is_partitioned_for_its_own_devices(tmp_path):
    assert partitions_of(tmp_path, "2+3", partition="1,7/2,2,4") == ((1, 7), (2, 2, 4))
    with pytest.raises(UserError, match="pipeline 1: --partition 4,4 lists 2 block counts; this layout needs 3"):
        partitions_of(tmp_path, "2+3", partition="1,7/4,4")
    small = [(0, 1e3), (3, 1e3)]  # the first stage of one pipeline, and the last of the other
    assert partitions_of(tmp_path, "2x2", small, partition="balanced/balanced") == ((1, 7), (7, 1))


def test_a_dry_run_estimates_every_worker(tmp_path):
    with logged_lines() as lines:
        dry_run(Decisions(tiny_settings(tmp_path, partition="8/2,3,3")), tiny_task(), world_of("1+3"))
    table = "\n".join(lines).partition("stage/pipeline")[2].splitlines()[1:5]
    assert [row.split()[0] for row in table] == ["0/0", "0/1", "1/1", "2/1"]
