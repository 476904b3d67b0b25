"""A host with a fast card and a slow one: the partition, the profile, the plan, and the measurement of a newcomer."""

import json
import os
import re
from contextlib import suppress
from dataclasses import replace
from itertools import count

import pytest
import torch
from torch import nn

import heturun
from pipeline.analysis.plan import propose
from pipeline.analysis.simulate import simulate
from pipeline.models import profiler
from pipeline.placement import AvailableDevice, cpu, grid
from pipeline.settings import default_settings
from pipeline.train.choices import speed_advice
from pipeline.train.profiling import benchmark, link_costs, measure
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.simulated_gpu import Machine

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]

FLOPS = {  # the slow card takes three times as long, except in bfloat16
    "fast card": {torch.float32: 3e5, torch.bfloat16: 6e5},
    "slow card": {torch.float32: 1e5, torch.bfloat16: 5.5e5},
}
FAST_FIRST = ("fast card", "slow card")
SLOW_FIRST = ("slow card", "fast card")
FLAGS = ["--batch-size", "16", "--microbatches", "16", "--pipeline", "1f1b"]
# name -> the cards, further flags, and the best blocks per stage. Later scenarios read the profiles of earlier ones.
SCENARIOS = {
    "no profile": (FAST_FIRST, "", "6,2"),
    "slow leader": (SLOW_FIRST, "--dry-run", "2,6"),
    "nearly equal in bfloat16": (FAST_FIRST, "--amp bf16 --dry-run", "4,4"),
    "measuring": (FAST_FIRST, "--measure both.json", None),
    "profile": (FAST_FIRST, "--profile both.json --dry-run", "6,2"),
    "cards swapped since the profile": (SLOW_FIRST, "--profile both.json --dry-run", "2,6"),
    "measuring one kind": (("fast card", "fast card"), "--measure fast.json", None),
    "profile of one kind": (FAST_FIRST, "--profile fast.json --dry-run", "6,2"),
    "missing profile": (FAST_FIRST, "--profile written.json", "6,2"),
    "equal cards": (("slow card", "slow card"), "--dry-run", "4,4"),
    "a poor partition": (("fast card", "fast card"), "--partition 1,7", "1,7"),
}


def install_cards(names):
    """Name the simulated GPUs after this list, and time them on a clock that only their matrix products advance."""
    from tests.simulated_gpu import kernels, streams

    run_on_device = kernels.Call.run_on_device
    now_s = 0.0

    def run_timed(call):
        nonlocal now_s
        if call.name in ("mm", "addmm"):
            left, right = call.args[-2:]
            now_s += 2 * left.numel() * right.shape[1] / FLOPS[names[left.device.index]][left.dtype]
        return run_on_device(call)

    kernels.Call.run_on_device = run_timed
    benchmark.perf_counter = measure.perf_counter = lambda: now_s
    time_once = profiler._once
    profiler._once = lambda *arguments: time_once(*arguments[:-1], None)  # no clock for the host
    measure.PASSES = measure.QUICK_PASSES = 1  # this clock has no noise
    link_costs.perf_counter = count(step=1e-6).__next__
    link_costs.REPEATS = 1
    speed_advice.LONG_RUN_UPDATES = 1
    torch.cuda.get_device_name = lambda device=None: names[streams.device_index(device)]


def run_scenarios(directory):
    os.chdir(directory)
    torch.manual_seed(0)
    names = []
    install_cards(names)
    outputs = {}
    for scenario, (cards, flags, _) in SCENARIOS.items():
        names[:] = [*cards, "slow card"]  # the third has no worker
        model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(8)))
        data = (torch.randn(16, 8), torch.arange(16) % 8)
        with logged_lines() as lines, suppress(SystemExit):
            heturun.fit(model, data, placement="2x1", argv=[*FLAGS, *flags.split()])
        outputs[scenario] = "\n".join(lines)
    return outputs


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cards")
    (directory / "mine.py").write_text("import heturun\nheturun.fit(model, data)\n")
    return directory


@pytest.fixture(scope="module")
def outputs(directory):
    return simulated_gpu.run_ranks(2, run_scenarios, directory, machine=Machine(gpus=3))[0]


@pytest.mark.parametrize("scenario", [name for name, (_, _, blocks) in SCENARIOS.items() if blocks])
def test_each_card_gets_layers_in_proportion_to_its_speed(outputs, scenario):
    _, _, blocks = SCENARIOS[scenario]
    assert f"blocks per stage {blocks};" in outputs[scenario]


def test_the_start_names_each_card_with_its_layers_and_writes_the_tables(outputs, directory):
    cards = re.findall(r"stage \d on \S+:(cuda:\d) \((\w+) card, .*\): (.*);", outputs["no profile"])
    assert cards == [("cuda:0", "fast", "0 .. 5"), ("cuda:1", "slow", "6 .. 7")]
    assert "imbalance" in (directory / "out" / "plan.txt").read_text()


def test_speeds_are_measured_and_printed_only_if_the_cards_differ(outputs):
    assert "float32 matmul speed: fast card 1, slow card 0.333;" in outputs["no profile"]
    assert "bfloat16 matmul speed: fast card 1, slow card 1;" in outputs["nearly equal in bfloat16"]
    assert "the devices differ" not in outputs["equal cards"]


def test_the_start_names_options_that_would_be_much_faster(outputs):
    (line,) = [line for line in outputs["a poor partition"].splitlines() if "predicted to be faster" in line]
    assert re.search(r"bf16.* \(2.0 times\) or --partition 4,4 \(1.7 times\)$", line)


def test_profiling_warns_of_a_kind_of_card_that_has_no_worker(outputs):
    assert re.search(r"the slow card of \S+ is not measured", outputs["measuring one kind"])
    assert "is not measured" not in outputs["measuring"]


def test_profiling_measures_the_link_between_the_cards_which_is_otherwise_named_as_a_guess(outputs, directory):
    (link,) = json.loads((directory / "both.json").read_text())["links"]
    assert link["from"] == link["to"] and link["bytes"][0] == 1 and len(link["bytes"]) > 1
    assert "between the GPUs of" in outputs["measuring"]
    assert "assuming 12 GB/s" in outputs["equal cards"] and "assuming 12 GB/s" not in outputs["profile"]


@pytest.mark.usefixtures("outputs")
@pytest.mark.parametrize("file", ["both.json", "written.json"])
def test_a_profile_has_the_times_and_the_index_of_each_card(directory, file):
    fast = json.loads((directory / file).read_text())
    (slow,) = fast["devices"]
    assert (fast["gpus"], slow["gpus"]) == ([0], [1])
    assert slow["costs"][3]["forward_s"] == pytest.approx(2 * 8 * 8 / 1e5)
    assert fast["costs"][3]["forward_s"] == pytest.approx(2 * 8 * 8 / 3e5)


@pytest.mark.usefixtures("outputs")
@pytest.mark.parametrize("has_indices", [True, False])
def test_a_plan_gives_the_fast_card_three_times_the_work(directory, tmp_path, has_indices):
    profile = json.loads((directory / "both.json").read_text())
    if not has_indices:  # as release 0.2.0 wrote it
        del profile["gpus"], profile["devices"][0]["gpus"]
    path = tmp_path / "profile.json"
    path.write_text(json.dumps(profile))
    offers = [AvailableDevice(cpu(0)), AvailableDevice(cpu(1))]  # those of -w 2
    argv = [*FLAGS, "--sync", "allreduce"]
    report, options = propose(directory / "mine.py", argv, offers, profiles=[path], out=tmp_path / "plan.py")
    assert "24,8" in options, report
    assert ("device 1 of localhost is a slow card" in report) == (not has_indices)


@pytest.mark.usefixtures("outputs")
def test_a_simulated_even_cut_runs_at_the_pace_of_the_slow_card(directory):
    argv = [*FLAGS, "--partition", "4,4", "--max-steps", "4"]
    report = simulate(
        directory / "mine.py", argv, grid(2, 1), servers=(), profile=directory / "both.json", as_json=True
    )
    sample_s = 4 * 3 * (2 * 8 * 8) / 1e5  # four layers of three products each
    assert json.loads(report)["samples_per_s"] == pytest.approx(1 / sample_s, rel=0.1)


def measure_borrowed_host(amp, dtype):
    install_cards(FAST_FIRST)
    torch.cuda.mem_get_info = lambda device: ((15 << 30, 2 << 30)[device.index], 16 << 30)
    torch.cuda.memory_reserved = lambda device: (1 << 30, 0)[device.index]  # the script has loaded its model there
    settings = replace(default_settings("resnet"), amp=amp)
    devices = benchmark.measure_newcomer(settings, [nn.Linear(2, 2, dtype=dtype)], workers=2, gpus=2)
    return devices, torch.backends.cuda.matmul.allow_tf32


@pytest.mark.parametrize(
    ("amp", "dtype", "speeds"),
    [("off", torch.float32, [3e5, 1e5]), ("bf16", torch.float32, [6e5, 5.5e5]), ("off", torch.bfloat16, [6e5, 5.5e5])],
)
def test_a_newcomer_reports_its_speed_in_the_jobs_precision_and_its_free_memory(amp, dtype, speeds):
    devices, uses_tf32 = simulated_gpu.run(measure_borrowed_host, amp, dtype)
    assert [speed for speed, _ in devices] == pytest.approx(speeds)
    assert [memory for _, memory in devices] == [16 << 30, 2 << 30]
    assert uses_tf32


def layers_and_data():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(8, 8) for _ in range(8))), (torch.randn(32, 8), torch.arange(32) % 8)


def train_and_resume_on_mirrored_cards(directory):
    os.chdir(directory)
    names = [*FAST_FIRST, *SLOW_FIRST]
    install_cards(names)
    flags = "--optimizer sgd --momentum 0 --weight-decay 0 --learning-rate 0.5 --lr-schedule constant"
    flags += " --checkpoint saved --resume"
    partitions = []
    for epochs in (1, 2):
        with logged_lines() as lines:
            result = heturun.fit(*layers_and_data(), placement="2x2", epochs=epochs, argv=[*FLAGS, *flags.split()])
        partitions += re.findall(r"blocks per stage (\S+);", "\n".join(lines))
        names.sort()  # a new measurement would now cut evenly
    if not result.is_main:
        return None
    return partitions, {name: weight.cpu() for name, weight in result.weights.items()}


@thorough
def test_pipelines_on_different_cards_train_and_resume_with_their_own_cuts(tmp_path):
    machine = Machine(serial_nccl=True)
    partitions, weights = simulated_gpu.run_ranks(4, train_and_resume_on_mirrored_cards, tmp_path, machine=machine)[0]
    model, (inputs, labels) = layers_and_data()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(2):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    assert partitions == ["6,2/2,6"] * 2
    torch.testing.assert_close(weights, dict(model.state_dict()))
