"""`heturun plan`: the search matches brute force, models memory and links, and prints a command that runs."""

import re
import shlex
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import combinations, permutations
from math import inf
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from heturun.__main__ import main
from pipeline.analysis.plan import simulate_proposal
from pipeline.analysis.simulate import settings_of
from pipeline.core.memory_footprint import Footprint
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
from pipeline.placement import AvailableDevice, load_placement, rcpu, rgpu
from pipeline.planning.cost_tables import CostTables, _held
from pipeline.planning.device_types import kinds_of
from pipeline.planning.interleaving import interleaved, with_one_stage_per_worker
from pipeline.planning.problem import Assignment, DeviceKind, Problem, Proposal, Strategy
from pipeline.planning.search import best_partition, search
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.simulation.perf.network import LinkSpeed
from pipeline.stage.memory_estimate import estimate_memory
from pipeline.zoo import make_model
from tests.conftest import ROOT
from tests.unit.schedules.test_zero_bubble import makespan, spec_of

FAIR = Strategy("pipedream", 1, "allreduce", True, Footprint(1, 1, 1))
FREE = Strategy("pipedream", 1, "preduce", False, Footprint(2, 2, 3))
FLUSHED = Strategy("1f1b", 4, "allreduce", True, Footprint(1, 1, 1))


def blocks_of(seconds: Sequence[float], *, speed: float = 1.0, parts: int = 1) -> tuple[BlockCost, ...]:
    """Return costs of blocks that take `seconds` per whole batch on a device of speed 1."""
    return tuple(
        BlockCost(
            f"b{number}", each / 3 / speed / parts, each * 2 / 3 / speed / parts, 100 // parts, 40, 200 // parts, 60
        )
        for number, each in enumerate(seconds)
    )


def problem(
    seconds: Sequence[float],
    speeds: Sequence[float],
    strategies: Sequence[Strategy],
    *,
    memory: Sequence[float] = (),
    hosts: int = 1,
) -> Problem:
    """Build a problem with one device per speed, spread over `hosts`; equal speed and memory make one kind."""
    memory_limit = memory or [inf] * len(speeds)
    kinds = list(dict.fromkeys(zip(speeds, memory_limit, strict=True)))
    parts = {strategy.microbatches for strategy in strategies}
    return Problem(
        kinds=tuple(
            DeviceKind(
                name=f"{speed:g}",
                costs={each: blocks_of(seconds, speed=speed, parts=each) for each in parts},
                memory_bytes=there,
            )
            for speed, there in kinds
        ),
        devices=tuple(
            (rgpu(f"w{number * hosts // len(speeds)}", number), kinds.index(kind))
            for number, kind in enumerate(zip(speeds, memory_limit, strict=True))
        ),
        strategies=tuple(strategies),
    )


# --- the search


def all_assignments(devices: int) -> Iterator[Assignment]:
    """Yield every layout of a subset of the devices, ignoring the order of pipelines."""
    for stages in range(1, devices + 1):
        for pipelines in range(1, devices // stages + 1):
            for numbers in permutations(range(devices), stages * pipelines):
                columns = [numbers[first : first + stages] for first in range(0, len(numbers), stages)]
                if columns == sorted(columns):
                    yield tuple(zip(*columns, strict=True))


def brute_force(asked: Problem) -> float:
    """Return the best batches per second by exhaustive search; a pipeline runs at its slowest stage's speed."""
    fastest = 0.0
    blocks = asked.num_blocks
    tables = {strategy: CostTables(asked, strategy) for strategy in asked.strategies}
    seen = set()
    for assignment in all_assignments(len(asked.devices)):
        kinds = tuple(sorted(zip(*([asked.devices[number][1] for number in row] for row in assignment), strict=True)))
        if kinds in seen:
            continue
        seen.add(kinds)
        stages = len(assignment)
        for strategy in asked.strategies:
            needs = tables[strategy].needs(stages, replicas=len(kinds)).tolist()
            seconds = tables[strategy].seconds.tolist()
            memory_limit = tables[strategy].memory_limit.tolist()
            for inner in combinations(range(1, blocks), stages - 1):
                cut = list(zip((0, *inner), (*inner, blocks), strict=True))
                slowest = [
                    max(
                        seconds[kind][i][j] if needs[stage][i][j] <= memory_limit[kind] else inf
                        for stage, (kind, (i, j)) in enumerate(zip(column, cut, strict=True))
                    )
                    * (strategy.microbatches + (stages - 1 if strategy.schedule == "1f1b" else 0))
                    for column in kinds
                ]
                speed = len(slowest) / max(slowest) if strategy.shared else sum(1 / each for each in slowest)
                fastest = max(fastest, speed)
    return fastest


@settings(max_examples=25, deadline=None)
@given(
    st.lists(st.integers(1, 9), min_size=1, max_size=6),
    st.lists(st.sampled_from([1.0, 1.5, 2.0, 3.5]), min_size=1, max_size=4),
    st.sampled_from([(FAIR,), (FREE,), (FLUSHED,), (FLUSHED, FREE)]),
    st.sampled_from([inf, 900.0, 1500.0]),
)
def test_search_matches_brute_force(
    seconds: list[int], speeds: list[float], strategies: tuple[Strategy, ...], memory_limit: float
) -> None:
    asked = problem(seconds, speeds, strategies, memory=[memory_limit * speed for speed in speeds])
    found = search(asked)
    assert (found[0].batches_per_s if found else 0.0) == pytest.approx(brute_force(asked))


@pytest.mark.parametrize("strategy", [FAIR, FREE])
def test_six_devices_and_eight_blocks_are_searched_exactly(strategy: Strategy) -> None:
    """Devices are too small for the whole model, or for half of it, so they must form pipelines."""
    asked = problem([5, 1, 4, 2, 2, 7, 3, 3], [1, 1, 1.5, 2, 2, 2], [strategy], memory=[1400] * 3 + [2100] * 3)
    assert search(asked)[0].batches_per_s == pytest.approx(brute_force(asked))


def hetpipe_layout(policy: str) -> Assignment:
    """Return the layout of a HetPipe allocation policy for four hosts A to D (A fastest) of four devices each."""
    a, b, c, d = (range(first, first + 4) for first in (0, 4, 8, 12))
    pipelines = {
        "node": [a, b, c, d],
        "equal": list(zip(a, b, c, d, strict=True)),
        "hybrid": [[*a[:2], *d[:2]], [*a[2:], *d[2:]], [*b[:2], *c[:2]], [*b[2:], *c[2:]]],
    }
    return tuple(zip(*pipelines[policy], strict=True))


@pytest.mark.parametrize("between_hosts_s", [0.0, 3.0])
def test_search_is_at_least_as_fast_as_hetpipe_policies(between_hosts_s: float) -> None:
    """Each policy gets its best partition. No device can hold the whole model."""

    def message_s(source: str, to: str, num_bytes: float) -> float:
        return between_hosts_s * (source != to) + 1e-9 * num_bytes

    speeds = [speed for speed in (4.0, 3.0, 2.0, 1.0) for _ in range(4)]
    asked = problem([3, 1, 2, 4, 2, 2, 1, 3, 2, 2, 4, 1], speeds, [FREE], memory=[4500] * 16, hosts=4)
    asked = replace(asked, message_s=message_s)
    best = search(asked)[0].batches_per_s
    drawn = {
        policy: best_partition(CostTables(asked, FREE), hetpipe_layout(policy))
        for policy in ("node", "equal", "hybrid")
    }
    assert all(cut is not None and 0 < cut.batches_per_s <= best * (1 + 1e-9) for cut in drawn.values()), (best, drawn)


@pytest.mark.parametrize(
    "strategy",
    [
        FAIR,
        FREE,
        FLUSHED,
        replace(FREE, footprint=Footprint(1, 6, 2)),
        replace(FLUSHED, footprint=Footprint(1, 1, 9)),
        replace(FLUSHED, schedule="zb-h1"),
    ],
)
@pytest.mark.parametrize("recompute", [False, True])
def test_memory_bound_is_conservative_and_within_30_percent(strategy: Strategy, recompute: bool) -> None:
    asked = replace(problem([3, 1, 2, 4, 2, 2], [1.0], [strategy]), recompute=recompute)
    counts = (2, 1, 3)
    blocks = asked.kinds[0].costs[strategy.microbatches]
    needs = CostTables(asked, strategy).needs(3, replicas=2)
    shape = PipelineSpec(
        stages=3, microbatches=strategy.microbatches, replicas=1 + strategy.shared, mixing=1 - strategy.shared
    )
    for worker, (start, end) in enumerate([(0, 2), (2, 3), (3, 6)]):
        exact = estimate_memory(
            blocks,
            counts,
            SCHEDULES[strategy.schedule],
            shape,
            worker,
            footprint=strategy.footprint,
            recompute=recompute,
        ).total
        assert exact <= needs[worker, start, end] <= 1.3 * exact


def test_tied_parameter_crosses_the_link_twice_per_update() -> None:
    """Its gradient travels one way and its new value the other."""
    asked = problem([1e-3, 1e-3], [1.0, 1.0], [FLUSHED], hosts=2)
    two_stages = Proposal(FLUSHED, ((0,), (1,)), (1, 1), 0.0)
    given = settings_of("train_bert.py", [])
    slow = LinkSpeed(0.0, 1e6)
    found = simulate_proposal(
        given, replace(asked, tied=(TiedSize("b0", "b1", 10**6),)), lambda *hosts: slow, two_stages
    )
    assert given.batch_size / found.samples_per_s == pytest.approx(2.0, rel=0.02)


def test_shared_core_overhead_applies_to_cpus_but_not_gpus() -> None:
    costs = (BlockCost("b0", 0.01, 0.02, 1000, 4000, 5000, 100),)
    measured = [DeviceCosts(Conditions("m", 32, "3x32x32", "cpu", "float32"), costs, "w0", None, SharedCores(0.0, 4e5))]
    given = settings_of("train_resnet.py", ["--batch-size", "32"])

    def batch_s(offers: list[AvailableDevice]) -> float:
        kinds, devices = kinds_of(offers, measured, batch=32, parts=[FLUSHED.microbatches])
        asked = Problem(kinds=kinds, devices=devices, strategies=(FLUSHED,), moments=1)
        both = Proposal(FLUSHED, ((0, 1),), (1,), 0.0)
        return 64 / simulate_proposal(given, asked, lambda *hosts: LinkSpeed(0.0, 1e12), both).samples_per_s

    assert batch_s([AvailableDevice(rcpu("w0", number)) for number in range(2)]) == pytest.approx(0.03 + 0.01, rel=0.01)
    assert batch_s([AvailableDevice(rgpu("w0", number), "A card", speed=1.0) for number in range(2)]) == pytest.approx(
        0.03, rel=0.01
    )


# --- the command

CLUSTER = """
nodes:
  - {host: w0, workers: 2, chief: true, gpus: [{name: big, speed: 2}, {name: big, speed: 2}]}
  - {host: w1, workers: 2, gpus: [{name: old, memory_gb: 8, speed: 1}, {name: snail, memory_gb: 8, speed: 0.05}]}
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write a cluster of four GPUs and a synthetic resnet18 profile (10 ms forward, 20 ms backward per block)."""
    model = make_model("resnet18", num_classes=10, stem="cifar", image_size=32)
    costs = tuple(BlockCost(block.name, 0.01, 0.02, 1000, 4000, 5000, 100) for block in model.blocks)
    save_profile(tmp_path / "p.json", Profile(Conditions(model.name, 32, "3x32x32", "cpu", "float32"), costs))
    (tmp_path / "c.yml").write_text(CLUSTER)
    shutil.copy(ROOT / "train_resnet.py", tmp_path)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_plan_prints_a_table_a_device_list_and_a_runnable_command(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """All-reduce runs at the speed of the slowest replica, so the plan leaves out one of the four GPUs."""
    train = ["python3", "train_resnet.py", "--batch-size", "32", "--profile", "p.json", "--sync", "allreduce"]
    assert main(["plan", "-c", "c.yml", "--", *train]) == 0
    output = capsys.readouterr().out
    assert "unused, since the job is faster without them: w1:gpu1" in output and "its devices are busy" in output
    command = shlex.split(output.splitlines()[-1])
    layout = load_placement(command[command.index("--placement") + 1], directory=folder)
    assert {str(device) for row in layout.rows for device in row} == {"w0:gpu0", "w0:gpu1", "w1:gpu0"}
    assert "--profile" not in command and command.count("--sync") == 1
    assert main([*command[1:3], "--dry-run", "true", *command[5:]]) == 0, "heturun takes it"
    assert capsys.readouterr().out.count(" worker ") == 3


@pytest.mark.parametrize("microbatches", [1, 3, 4, 9])
@pytest.mark.parametrize("stages", [1, 2, 4])
def test_the_time_of_a_zero_bubble_batch_is_that_of_its_programs(stages: int, microbatches: int) -> None:
    steps = Strategy("zb-h1", microbatches, "allreduce", True).steps(stages)
    assert 3 * steps == pytest.approx(makespan(spec_of(stages, 1, microbatches)))


def test_a_zero_bubble_schedule_is_planned(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    train = ["train_resnet.py", "--batch-size", "32", "--profile", "p.json", "--sync", "allreduce", "--max-steps", "5"]
    assert main(["plan", "-c", "c.yml", "--", *train, "--pipeline", "zb-h1", "--microbatches", "2"]) == 0
    assert "--pipeline zb-h1" in capsys.readouterr().out.splitlines()[-1]


def test_an_interleaved_plan_gives_the_faster_worker_more_blocks_in_every_lap() -> None:
    asked = problem([1.0] * 8, [3.0, 1.0], [Strategy("zb-interleaved", 4, "allreduce", True, stages_per_worker=2)])
    searched = search(with_one_stage_per_worker(asked, 2))
    plans = {each.num_stages: interleaved(asked, each, 2) for each in searched}
    assert plans[1].counts == (4, 4)
    assert plans[2].counts == {((0,), (1,)): (3, 1, 3, 1), ((1,), (0,)): (1, 3, 1, 3)}[plans[2].assignment]
    assert {each.num_stages for each in search(with_one_stage_per_worker(asked, 5))} == {1}, "8 blocks, 10 stages"


@pytest.mark.parametrize("schedule", ["interleaved", "zb-interleaved"])
def test_an_interleaved_plan_fits_into_memory_and_is_as_fast_as_its_command_simulates(
    schedule: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The weights of 1 GB, with gradients and momentum, do not fit into one device."""
    profile = read_profile_file(folder / "p.json")
    costs = tuple(replace(each, parameter_bytes=10**9 // len(profile.costs)) for each in profile.costs)
    save_profile(folder / "p.json", replace(profile, costs=costs))
    small = [replace(each, forward_s=each.forward_s / 4, backward_s=each.backward_s / 4) for each in costs]
    save_profile(folder / "micro.json", Profile(replace(profile.conditions, batch=8), tuple(small)))
    cluster = "nodes: [{host: w0, workers: 2, chief: true, gpus: [GPU, GPU]}]"
    train = ["train_resnet.py", "--batch-size", "32", "--profile", "p.json", "--pipeline", schedule]

    (folder / "c.yml").write_text(cluster.replace("GPU", "{name: a, memory_gb: 2.5, speed: 1}"))
    assert main(["plan", "-c", "c.yml", "--", *train]) == 0
    lines = capsys.readouterr().out.splitlines()
    command = shlex.split(lines[-1])
    assert f"2 x 1, {command[-1]}, {schedule}" in lines[1] and len(command[-1].split(",")) == 4
    options = command[command.index("train_resnet.py") :]
    assert main(["simulate", "-c", "c.yml", "--profile", "micro.json", "--", *options]) == 0
    (simulated,) = re.findall(r"samples/s +([\d.]+)", capsys.readouterr().out)
    assert float(lines[1].split()[1]) == pytest.approx(float(simulated), rel=0.02)

    (folder / "c.yml").write_text(cluster.replace("GPU", "{name: a, memory_gb: 1, speed: 1}"))
    assert main(["plan", "-c", "c.yml", "--", *train]) == 2
    assert "does not fit in these devices' memory" in capsys.readouterr().err
    assert main(["plan", "-c", "c.yml", "--", *train, "--stages-per-worker", "99"]) == 2
    assert "blocks; use a smaller --stages-per-worker" in capsys.readouterr().err


def test_an_interleaved_plan_is_refused_if_only_the_activations_of_1f1b_would_fit(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A micro-batch keeps 1 GB in all. Worker 0 holds at most four micro-batches under 1F1B, but more interleaved."""
    profile = read_profile_file(folder / "p.json")
    costs = tuple(replace(each, activation_bytes=8 * 10**9 // len(profile.costs)) for each in profile.costs)
    save_profile(folder / "p.json", replace(profile, costs=costs))
    gpus = ", ".join(["{name: a, memory_gb: 0.9, speed: 1}"] * 4)
    (folder / "c.yml").write_text(f"nodes: [{{host: w0, workers: 4, chief: true, gpus: [{gpus}]}}]")
    plan = ["plan", "-c", "c.yml", "--", "train_resnet.py", "--batch-size", "32", "--profile", "p.json"]
    assert main([*plan, "--microbatches", "8", "--pipeline", "1f1b"]) == 0
    assert main([*plan, "--microbatches", "8", "--pipeline", "interleaved"]) == 2
    assert "does not fit in these devices' memory" in capsys.readouterr().err


def test_a_schedule_that_has_a_synchroniser_of_its_own_is_kept(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    train = ["train_resnet.py", "--batch-size", "32", "--profile", "p.json"]
    assert main(["plan", "-c", "c.yml", "--", *train, "--pipeline", "hetpipe"]) == 0
    assert "--pipeline hetpipe --sync hetpipe" in capsys.readouterr().out
    assert main(["plan", "-c", "c.yml", "--", *train, "--team", "2"]) == 2
    assert capsys.readouterr().err == "heturun: the plan command does not support --team 2; remove the option\n"


def test_strategies_that_conflict_with_the_command_are_skipped(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The lagged norm rules out flushing schedules, and --microbatches 1 overrides the default 4."""
    plan = ["plan", "-c", "c.yml", "--", "train_resnet.py", "--batch-size", "32", "--profile", "p.json"]
    assert main([*plan, "--norm-rule", "lagged"]) == 0
    assert "1f1b" not in capsys.readouterr().out
    assert main([*plan, "--pipeline", "1f1b", "--sync", "allreduce", "--microbatches", "1"]) == 0
    assert " --microbatches 1" in capsys.readouterr().out.splitlines()[-1]


@pytest.mark.parametrize("command", ["plan", "simulate"])
def test_a_profile_of_another_model_with_blocks_of_the_same_names_is_refused(
    command: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    train = ["train_resnet.py", "--model", "resnet34", "--batch-size", "32", "--placement", "device_list.py:pair"]
    (folder / "device_list.py").write_text(
        'from pipeline.placement import rgpu\npair = [[rgpu("w0", 0), rgpu("w0", 1)]]\n'
    )
    text = (folder / "p.json").read_text()
    (folder / "p.json").write_text(text.replace("resnet18", "resnet50"))
    assert main([command, "-c", "c.yml", "--profile", "p.json", "--", *train]) == 2
    assert "the profile is for resnet50, but --model is resnet34; profile that model" in capsys.readouterr().err


def test_placement_auto_is_the_best_plan(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    train = ["train_resnet.py", "--batch-size", "32", "--profile", "p.json", "--preduce", "--placement", "auto"]
    assert main(["-c", "c.yml", "--dry-run", "true", *train]) == 0
    output = capsys.readouterr().out
    assert "layouts: out/plan.py" in output and "--sync preduce" in output and output.count(" worker ") >= 3


def test_unprofiled_device_needs_a_speed(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "c.yml").write_text(CLUSTER.replace(", speed: 1}", "}"))
    assert main(["plan", "-c", "c.yml", "--profile", "p.json", "--", "train_resnet.py", "--batch-size", "32"]) == 2
    assert (
        "w1:gpu0 is a old, but the profile was measured only on cpu; set the device's relative speed"
        in capsys.readouterr().err
    )


def test_host_profiled_on_a_gpu_is_planned_with_gpus() -> None:
    costs = (BlockCost("b0", 0.01, 0.02, 1000, 4000, 5000, 100),)
    measured = [
        DeviceCosts(Conditions("m", 32, "3x32x32", device, "float32"), costs, host)
        for host, device in (("w0", "NVIDIA H200"), ("w1", "cpu"))
    ]
    offers = [AvailableDevice(rcpu(host, number)) for host in ("w0", "w1") for number in range(2)]
    _, devices = kinds_of(offers, measured, batch=32, parts=[1])
    assert [str(device) for device, _ in devices] == ["w0:gpu0", "w0:gpu1", "w1:cpu0", "w1:cpu1"]


def test_device_memory_is_declared_or_measured_and_shared_by_cpu_workers() -> None:
    costs = (BlockCost("b0", 0.01, 0.02, 1000, 4000, 5000, 100),)
    measured = [
        DeviceCosts(Conditions("m", 32, "3x32x32", device, "float32"), costs, host, memory)
        for host, device, memory in (("w0", "A card", 80), ("w1", "cpu", 64))
    ]
    offers = [
        AvailableDevice(rgpu("w0", 0), "A card", 16.0),
        AvailableDevice(rgpu("w0", 1), "A card"),
        AvailableDevice(rgpu("w2", 0), "A card"),
    ]
    offers += [
        AvailableDevice(rcpu("w1", 0)),
        AvailableDevice(rcpu("w1", 1)),
        AvailableDevice(rcpu("w3", 0), speed=2.0),
    ]
    kinds, devices = kinds_of(offers, measured, batch=32, parts=[1])
    assert [kinds[number].memory_bytes for _, number in devices][:5] == [16e9, 80, 80, 32, 32]


def test_gradients_and_updates_do_not_shrink_with_the_micro_batch() -> None:
    costs = (BlockCost("b0", 0.01, 0.02, 1000, 4000, 5000, 4000 + 800, update_s=0.5),)
    measured = [DeviceCosts(Conditions("m", 32, "3x32x32", "cpu", "float32"), costs, "w0")]
    (kind,), _ = kinds_of([AvailableDevice(rcpu("w0", 0), speed=2.0)], measured, batch=32, parts=[4])
    assert [(cost.workspace_bytes, cost.update_s) for cost in kind.costs[4]] == [(4000 + 200, 0.25)]


@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "zb-h1", "zb-h2", "2bw"])
def test_what_stages_hold_of_many_micro_batches_is_that_of_their_programs(schedule: str) -> None:
    strategy = Strategy(schedule, 21, "allreduce", True)
    assert CostTables(problem([1.0] * 3, [1.0], [strategy]), strategy).held(3) == _held(
        SCHEDULES[schedule], strategy.spec(3)
    )
