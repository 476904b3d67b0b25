"""The automatic partition: what it counts, and that training, simulate and plan agree on it."""

from dataclasses import replace
from itertools import combinations, pairwise
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.analysis.plan import build_problem
from pipeline.analysis.simulate import link_speed, settings_of
from pipeline.analysis.stage_costs import profiled_costs
from pipeline.checkpointing import dcp
from pipeline.cluster.rank_info import RankInfo
from pipeline.cluster.world import World
from pipeline.models.profile_file import (
    BlockCost,
    Conditions,
    DeviceCosts,
    Profile,
    SharedCores,
    TiedSize,
    read_profile_file,
    save_profile,
)
from pipeline.models.profiler import blocks_and_sizes, conditions_of, profile_blocks
from pipeline.placement import AvailableDevice, Placement, grid, rcpu
from pipeline.planning.cost_tables import CostTables
from pipeline.planning.problem import MIN_GAIN
from pipeline.planning.search import best_partition
from pipeline.train.choices.layout_costs import layout_costs
from pipeline.train.choices.partitioning import balanced_partition
from pipeline.train.profiling.measure import quick_block_costs
from pipeline.train.profiling.memory_model import MemoryModel
from pipeline.train.profiling.profile_cache import ProfileCache
from pipeline.zoo import make_model
from tests.helpers.scripts.tiny_task import run_here, tiny_settings, tiny_task

CPU = Conditions("m", 8, "4", "cpu", "float32")
EVEN = [BlockCost(f"b{number}", 1.0, 2.0, 0, 0) for number in range(6)]


def costs_of(blocks, layout, words="", *, tied=(), conditions=CPU, **profile):
    options = settings_of("train_resnet.py", f"--pipeline pipedream --no-predict-weights {words}".split())
    return layout_costs(options, layout, Profile(conditions, tuple(blocks), **profile), tied)


def with_last(**values):
    return [*EVEN[:-1], replace(EVEN[-1], **values)]


@settings(max_examples=60, deadline=None)
@given(
    st.lists(st.tuples(*[st.integers(1, 30)] * 4), min_size=3, max_size=8),
    st.integers(1, 3),
    st.integers(1, 3),
    st.integers(1, 2),
)
def test_the_slowest_stage_or_round_trip_is_about_as_fast_as_in_any_partition(blocks, stages, replicas, accumulate):
    costs = [BlockCost("b", each, 2 * each, sent * 40, size, update_s=step) for each, sent, size, step in blocks]

    def slowest(ends):
        messages = [blocks[end - 1][1] * 40 / 10 for end in ends[:-1]]
        passes = []
        updates = []
        for start, end in pairwise((0, *ends)):
            forward, _, size, step = map(sum, zip(*blocks[start:end], strict=True))
            passes.append(3 * forward)
            updates.append((step + size * 2 * (replicas - 1) / replicas / 0.5) / accumulate)
        trips = [
            (updates[first] + sum(passes[first:stop]) + 2 * sum(messages[first : stop - 1])) / (stop - first)
            for first, stop in combinations(range(stages + 1), 2)
        ]
        return max(messages + trips)

    words = f"--bandwidth 10 --accumulate {accumulate}"
    counts = costs_of(costs, grid(stages, replicas), words, cores=SharedCores(0.0, 0.5)).balanced()
    best = min(slowest((*cut, len(blocks))) for cut in combinations(range(1, len(blocks)), stages - 1))
    assert slowest([sum(counts[: stage + 1]) for stage in range(stages)]) <= MIN_GAIN * best + 1e-6


@pytest.mark.parametrize(
    ("words", "counts"),
    [("", (4, 2)), ("--accumulate 8", (3, 3)), ("--pipeline 1f1b --microbatches 8", (3, 3))],
)
def test_the_optimiser_step_counts_once_per_update(words, counts):
    assert costs_of(with_last(update_s=6.0), grid(2, 1), words).balanced() == counts


def test_a_trial_step_counts_on_every_stage_but_the_last():
    costs = [BlockCost("b", 1.0, 2.0, 0, 4, update_s=7.0)] * 2
    stages = costs_of(costs, grid(2, 1), "--accumulate 4 --predict-weights").stages((1, 1))
    assert [stage.update_s for stage in stages] == pytest.approx([(7 + 21) / 4, 7 / 4])


def test_averaging_counts_only_where_a_cpu_does_it():
    size = 12 * 10**9  # 6 s
    heavy = with_last(parameter_bytes=size)
    two = grid(2, 2)
    assert costs_of(heavy, two).balanced() == (4, 2)
    assert costs_of(heavy, grid(2, 1)).balanced() == (3, 3)
    assert costs_of(heavy, two, conditions=replace(CPU, device="a card")).balanced() == (3, 3)
    assert costs_of(heavy, two, "--local-sgd --local-steps 8").balanced() == (3, 3)
    assert costs_of(with_last(parameter_bytes=size, frozen_bytes=size), two).balanced() == (3, 3)
    tied = [replace(heavy[0], parameter_bytes=size), *heavy[1:]]
    assert costs_of(tied, two, tied=[TiedSize("b0", "b5", size)]).balanced() == (2, 4), "only its owner averages it"


def test_a_slow_link_between_replicas_spreads_the_weights_unless_they_are_compressed():
    apart = Placement("apart", tuple((rcpu("w0", stage), rcpu("w1", stage)) for stage in range(2)))
    blocks = [*EVEN[:4], *(replace(each, parameter_bytes=10**8) for each in EVEN[4:])]
    assert costs_of(blocks, apart, "--bandwidth 1MB --preduce").balanced() == (5, 1)
    assert costs_of(blocks, apart, "--bandwidth 1MB --accumulate 2").balanced() == (5, 1)
    assert costs_of(blocks, apart, "--bandwidth 1MB --sync ef_sgd").balanced() == (3, 3)


def test_no_cut_beats_a_link_that_all_reduces_saturate():
    apart = Placement("apart", tuple((rcpu("w0", stage), rcpu("w1", stage)) for stage in range(2)))
    megabytes = [1, 1, 1, 1, 100, 100]
    blocks = [replace(block, parameter_bytes=size * 10**6) for block, size in zip(EVEN, megabytes, strict=True)]
    costs = costs_of(blocks, apart, "--bandwidth 1MB")
    assert costs.batch_s((5, 1)) >= sum(megabytes)
    assert costs.balanced() == (3, 3)


def test_every_stage_recomputes_its_forwards_once():
    blocks = [BlockCost("b", 1.0, 1.0, 0, 0)] * 10
    plain, again = (costs_of(blocks, grid(2, 1), words).stages((5, 5)) for words in ("", "--recompute"))
    assert [each.compute_s for each in again] == [1.5 * each.compute_s for each in plain]


def test_a_host_that_was_profiled_as_slower_gets_fewer_blocks():
    slow = DeviceCosts(CPU, tuple(replace(each, backward_s=5.0) for each in EVEN), "w1")
    chain = Placement("chain", ((rcpu("w0", 0),), (rcpu("w1", 0),)))
    assert costs_of(EVEN, chain, devices=(slow,)).balanced() == (4, 2)
    other_batch = replace(slow, conditions=replace(CPU, batch=16))
    assert costs_of(EVEN, chain, devices=(other_batch,)).balanced() == (3, 3)


def test_the_table_shows_what_each_stage_spends_its_time_on():
    blocks = [
        BlockCost("stem", 0.001, 0.002, 5000, 2048),
        BlockCost("layer1.0", 0.002, 0.004, 4, 0),
        BlockCost("head", 0.001, 0.001, 4, 3 << 20, update_s=0.004),
    ]
    costs = costs_of(blocks, grid(2, 2), "--bandwidth 1MB", cores=SharedCores(0.0, (3 << 20) / 0.003))
    assert [" ".join(line.split()) for line in costs.table((1, 2)).splitlines()[3:]] == [
        "head 3 MiB 4 B 1.00 ms 1.00 ms 4.00 ms 1",
        "",
        "stage blocks compute update averaging transfer total",
        "0: stem .. stem 1 3.00 ms 0.00 ms 0.00 ms 2.00 ms 5.00 ms",
        "1: layer1.0 .. head 2 8.00 ms 4.00 ms 3.00 ms 0.00 ms 15.00 ms",
        "imbalance (slowest stage / mean): 1.50",
    ]


def world_of(layout):
    me = RankInfo(launcher="heturun", rank=0, size=layout.size, local_rank=0, local_size=layout.size, host="localhost")
    return World(me, layout, timeout_s=60)


def test_training_simulate_and_plan_choose_the_same_partition(tmp_path):
    model = make_model("resnet18", num_classes=10, stem="cifar", image_size=32)
    blocks = tuple(
        BlockCost(name, 0.001, 0.002, 1000, size, update_s=size / 4e9) for name, size in blocks_and_sizes(model)
    )
    profile = Profile(conditions_of(model, batch=32, device="cpu"), blocks)
    path = tmp_path / "p.json"
    save_profile(path, profile)
    argv = f"--batch-size 32 --pipeline pipedream --sync allreduce --profile {path}".split()
    options = settings_of("train_resnet.py", argv)
    layout = grid(2, 2)
    task = replace(tiny_task(), model=model)
    world = world_of(layout)
    cache = ProfileCache(options, task, torch.device("cpu"))
    trained = balanced_partition(options, task, world, profile=cache, memory=MemoryModel(task, world))
    offers = [AvailableDevice(device) for row in layout.stages for device in row]
    problem = build_problem(
        options, argv, offers, [profile], speed_between=lambda *hosts: link_speed(options, profile, *hosts)
    )
    planned = best_partition(CostTables(problem, problem.strategies[0]), ((0, 1), (2, 3)))
    assert trained == profiled_costs(options, layout, profile).counts == planned.counts == (7, 3)


def test_the_quick_measurement_times_the_optimiser(tmp_path):
    costs = quick_block_costs(tiny_settings(tmp_path), tiny_task(), torch.device("cpu"))
    assert all(each.update_s > 0 for each in costs)


def test_a_profile_records_frozen_parameters(tmp_path):
    model = tiny_task().model
    first = replace(model.blocks[0], build=lambda: model.blocks[0].build().requires_grad_(False))
    frozen = replace(model, blocks=(first, *model.blocks[1:]))
    costs = profile_blocks(frozen, batch=2, device="cpu", clock=lambda: 0.0, repeats=1)
    save_profile(tmp_path / "p.json", Profile(CPU, tuple(costs)))
    stored = read_profile_file(tmp_path / "p.json").costs
    assert [each.frozen_bytes for each in stored[:2]] == [costs[0].parameter_bytes, None]


def test_a_resumed_run_keeps_its_partition_until_an_option_of_the_balance_changes(tmp_path):
    def trained(slow_block, steps, **values):
        blocks = [BlockCost(f"b{number}", 100.0 if number == slow_block else 1.0, 0.0, 0, 0) for number in range(8)]
        with mock.patch("pipeline.train.choices.partitioning.quick_block_costs", return_value=tuple(blocks)):
            run_here(tmp_path, pipeline="interleaved", checkpoint=str(tmp_path / "c"), max_steps=steps, **values)
        return dcp.read_values(dcp.latest(str(tmp_path / "c")))["partition"]

    assert trained(0, 1) == [1, 7]
    assert trained(7, 2, resume=str(tmp_path / "c")) == [1, 7]
    assert trained(7, 3, resume=str(tmp_path / "c"), partition="balanced") == [7, 1]
