"""The planner on every schedule, on one to five workers, with each option that it reads."""

from contextlib import suppress
from dataclasses import replace
from functools import cache
from math import inf
from operator import ge

import pytest

from pipeline.analysis.plan import propose
from pipeline.cli import GivenOptionsParser
from pipeline.errors import UserError
from pipeline.models.partition import stage_ranges
from pipeline.models.profile_file import BlockCost, Conditions, Profile, ProfiledData, TiedSize, save_profile
from pipeline.placement import AvailableDevice, Placement, rgpu
from pipeline.replan.planner import Offer, predict, replan
from pipeline.replan.workload import Layout, Workload
from pipeline.schedules.orders import SCHEDULES
from pipeline.settings import Settings
from pipeline.train.choices.layout_costs import layout_costs, strategy_of
from tests.conftest import thorough

BLOCKS = tuple(
    BlockCost(f"b{n}", 0.01 + n % 3 / 200, 0.02, 10**6 // (1 + n % 4), 10**6, 10**6, 0, update_s=1e-4)
    for n in range(16)
)
TIED = (TiedSize("b0", "b15", 10**5, "embedding"),)
PROFILE = Profile(Conditions("m", 4, "4", "a card", "float32"), BLOCKS, data=ProfiledData(("float32",), tied=TIED))
OPTIONS = (
    "",
    "--recompute",
    "--recompute --microbatches 24",
    "--recompute --stages-per-worker 3",
    "--stages-per-worker 1",
    "--microbatches 1",
    "--accumulate 3",
    "--bandwidth 100Mbit --activation-compression int8",
    "--extra-in-flight 2",
    "--in-flight 12 --recompute",
    "--predict-weights --accumulate 8",
    "--preduce",
    "--preduce --overlap-sync",
    "--adpsgd",
    "--local-sgd --local-steps 4",
    "--local-sgd --local-steps 8 --outer diloco --fragments 2 --overlap-steps 1 --compressor int8",
    "--sync ef_sgd",
    "--sync dist_sync",
    "--sync d_psgd",
)
LAYOUTS = [(name, workers) for name in SCHEDULES for workers in range(1, 6) if name != "dp" or workers == 1]


def arguments(schedule: str, options: str) -> list[str]:
    parts = "--microbatches 6" if SCHEDULES[schedule].splits_batches else ""
    return f"--batch-size 24 --pipeline {schedule} {parts} {options}".split()


@cache
def accepted(schedule: str) -> dict[str, Settings]:
    """Return the settings of the options that go with a schedule."""
    parser = GivenOptionsParser()
    settings = {}
    for options in OPTIONS:
        with suppress(UserError):
            settings[options] = Settings(**parser.given(arguments(schedule, options)))
    if SCHEDULES[schedule].delayed:  # it needs a micro-batch per worker
        del settings["--microbatches 1"]
    return settings


def across_hosts(workers: int, pipelines: int) -> Placement:
    rows = (
        tuple(rgpu(f"w{(worker // 2 + pipeline) % 2}", worker) for pipeline in range(pipelines))
        for worker in range(workers)
    )
    return Placement("across", tuple(rows))


def busiest_worker_s(settings: Settings, counts: tuple[int, ...], workers: int) -> float:
    spec = settings.stage_placement(workers)
    seconds = [0.0] * workers
    for stage, (start, stop) in enumerate(stage_ranges(counts)):
        for block in BLOCKS[start:stop]:
            seconds[spec.worker_of(stage)] += (1 + settings.recompute) * block.forward_s + block.backward_s
    return settings.num_microbatches * max(seconds)


def test_every_option_goes_with_some_schedule():
    assert {options for schedule in SCHEDULES for options in accepted(schedule)} == set(OPTIONS)


@thorough(except_cases=["*-3", "dp-1"])
@pytest.mark.parametrize(("schedule", "workers"), LAYOUTS)
def test_start_up_finds_a_partition_that_is_no_faster_than_its_busiest_worker(schedule, workers):
    for options, settings in accepted(schedule).items():
        for pipelines, device in ((1, "cpu"), (2, "a card")):
            profile = replace(PROFILE, conditions=replace(PROFILE.conditions, device=device))
            costs = layout_costs(settings, across_hosts(workers, pipelines), profile, TIED)
            counts = costs.balanced()
            assert len(counts) == workers * settings.num_stages_per_worker, options
            assert sum(counts) == len(BLOCKS) and min(counts) > 0, options
            assert busiest_worker_s(settings, counts, workers) <= costs.batch_s(counts) < inf, options
            assert "b15" in costs.table(counts), options


@thorough(except_cases=["pipedream-3"])
@pytest.mark.parametrize(("schedule", "workers"), LAYOUTS)
def test_replan_finds_a_layout_that_is_no_slower_than_the_running_one(schedule, workers):
    placement = across_hosts(workers, 1)
    offers = [Offer(worker.device, slowdown=1.0 + worker.rank % 2, rank=worker.rank) for worker in placement.workers()]
    for options, settings in accepted(schedule).items():
        counts = layout_costs(settings, placement, PROFILE, TIED).balanced()
        layout = Layout((counts,), (settings.num_microbatches,), schedule, settings.num_stages_per_worker)
        workload = Workload(
            profile=PROFILE,
            speed=1e12,
            layout=layout,
            memory_bytes=(1e10,) * workers,
            strategy=strategy_of(settings),
            samples=settings.batch_size,
            least_samples=4,
            first_pipelines=1,
            recompute=settings.recompute,
            accumulate=settings.accumulate,
            bandwidth=settings.bandwidth or 0.0,
            activation_compression=settings.activation_compression,
        )
        best = replan(workload, offers, layout)
        assert {sum(partition) for partition in best.layout.partitions} == {len(BLOCKS)}, options
        if SCHEDULES[schedule].delayed:
            assert all(map(ge, best.layout.microbatches, best.layout.depths)), options
        assert best.progress >= 0.95 * predict(workload, offers, layout).progress > 0, options


@thorough(except_cases=["interleaved-3"])
@pytest.mark.parametrize(("schedule", "workers"), LAYOUTS)
def test_plan_proposes_the_given_schedule_with_recomputation(tmp_path, monkeypatch, schedule, workers):
    monkeypatch.setattr("pipeline.analysis.plan.SIMULATE_S", 0.0)  # only the first proposals are simulated
    save_profile(tmp_path / "gpu.json", PROFILE)
    offers = [AvailableDevice(worker.device) for worker in across_hosts(workers, 1).workers()]
    argv = arguments(schedule, f"--recompute --emulate {tmp_path / 'gpu.json'}")
    _, options = propose("train_resnet.py", argv, offers, profiles=(), out=tmp_path / "plans.py")
    assert options[options.index("--pipeline") + 1] == schedule
