"""Smoke tests of the benchmarks in bench/. The GPU benchmark runs small models on the CPU."""

import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from bench import netns
from bench.split import comparisons_share
from tests.conftest import thorough

pytestmark = pytest.mark.forkable

BENCH = Path(__file__).resolve().parents[2] / "bench"


def run(name: str, *arguments: str, **environment: str) -> str:
    """Run a benchmark script, assert that it succeeds, and return its stdout."""
    done = subprocess.run(
        [sys.executable, str(BENCH / name), *arguments],
        env={**os.environ, "OMP_NUM_THREADS": "1", **environment}, capture_output=True, text=True, timeout=250,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


@pytest.fixture(scope="module")
def gpu() -> Any:
    """bench/gpu.py as a module."""
    spec = importlib.util.spec_from_file_location("bench_gpu", BENCH / "gpu.py")
    assert spec is not None and spec.loader is not None
    module = sys.modules["bench_gpu"] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@thorough
@pytest.mark.integration
def test_scale_benchmark_reports_simulation_time_and_memory() -> None:
    text = run("scale.py", "--only", "allreduce", "--pipelines", "4")
    assert re.search(r"simulate 4 x 4, 100 updates, allreduce +\d+\.\d +0\.\d+ GB", text), text


@thorough
@pytest.mark.integration
def test_coordinator_benchmark_runs_against_a_real_coordinator() -> None:
    text = run("coordinator.py", "--stages", "1", "--pipelines", "4", "--seconds", "0.2", "--rate", "200")
    assert "scheduler alone" in text and "200 asked for" in text


@pytest.mark.integration
def test_gpu_benchmark_prints_one_line_without_cuda() -> None:
    text = run("gpu.py", CUDA_VISIBLE_DEVICES="")
    assert "no CUDA device" in text and len(text.splitlines()) == 1


@pytest.mark.integration
@thorough
def test_gpu_benchmark_runs_all_variants_on_small_models() -> None:
    text = run("gpu.py", "--device", "cpu", "--tiny", "--models", "bert", "--rounds", "1")
    assert "sequences/s" in text
    for way in ("plain PyTorch loop", "ours, one stage", "ours, two stages, 1f1b", "ours, two stages, pipedream"):
        assert re.search(rf"^{way} +\d+\.\d\d +\d+\.\d +\d+\.\d\d +\? +\d+\.\d{{3}}$", text, re.MULTILINE), text


def test_the_cost_of_comparisons_is_that_of_ten_in_125_updates() -> None:
    """Calls 16 and 32 end the second and the fourth update. Calls 2, 4, ..., 256, 512 and 768 make ten."""
    assert comparisons_share([30.0, 2.4, 2.0, 2.6, 2.1, 1.9]) == pytest.approx(10 * 0.5 / (125 * 2.0))


def test_the_readme_lists_exactly_the_scripts() -> None:
    rows = re.findall(r"^\|.*", (BENCH / "README.md").read_text(), re.MULTILINE)
    listed = set(re.findall(r"`(\w+\.py)`", "\n".join(rows)))
    assert listed == {script.name for script in BENCH.glob("*.py")}


def test_resnet50_training_flops_are_three_forwards_minus_the_input_gradient(gpu: Any) -> None:
    forward = 2 * 4.089e9  # multiplications and additions at 224 x 224 (He et al., 2015, and torchvision's table)
    stem = 2 * 64 * 112 * 112 * 3 * 49
    assert gpu.training_flops(gpu.CASES["resnet50"].model()) == pytest.approx(3 * forward - stem, rel=0.001)


@pytest.mark.parametrize("name", ["resnet50", "bert"])
def test_the_plain_loop_and_ours_minimise_the_same_loss(gpu: Any, name: str) -> None:
    case = gpu.TINY[name]
    (inputs, targets), _ = gpu.resident(case, torch.device("cpu"))
    outputs = gpu.build_whole(case.model(), 0).eval()(*inputs)
    outputs = outputs if isinstance(outputs, tuple) else (outputs,)
    ours, _ = case.criterion(outputs, targets, case.criterion.count(targets))
    torch.testing.assert_close(ours, case.loss(outputs, targets))


@thorough
@pytest.mark.integration
def test_the_race_over_a_slow_link_counts_the_bytes_of_each_setting() -> None:
    if obstacle := netns.why_not():
        pytest.skip(obstacle)
    settings = ("ddp-bf16", "ddp-int8-shares", "heturun --compressor int8")
    text = run("slow_link.py", "--per-host", "2", "--stretch", "2", "--slow", "1.5", *settings)
    traffic = [float(row.split("|")[2]) for row in text.splitlines()[2:]]
    assert traffic == pytest.approx([1.5 / 2, 1 / 4, 1 / 4], rel=0.2), text  # a ring of four; one message per host
