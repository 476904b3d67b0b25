"""MXNet's measure.py on heturun: array sizes, log format, and correct sums with every kvstore."""

import re
import subprocess
import sys

import pytest
import torch

from pipeline.compat.mxnet.bandwidth import (
    Measurement,
    gigabytes_per_s,
    lines,
    random_arrays,
    relative_error,
    shapes_of,
)
from pipeline.zoo import make_model
from tests.conftest import thorough
from tests.helpers.heturun_jobs import ROOT, clean_environment

pytestmark = pytest.mark.forkable


def test_array_count_and_size_match_mxnet() -> None:
    shapes = shapes_of(make_model("mxnet-resnet200", num_classes=1000, image_size=224))
    assert len(shapes) == 205
    assert f"{sum(shape.numel() for shape in shapes.values()) * 4 / 1e6:f}" == "257.991328"


def test_lines_match_mxnet_and_skip_the_warmup_iteration() -> None:
    measured = [Measurement(number, seconds, 0.25) for number, seconds in enumerate((9.0, 0.1, 0.3, 0.2, 0.2, 5.0))]

    def rate(seconds: float) -> float:
        return gigabytes_per_s(100, seconds, processes=2, served=False)

    assert list(lines(iter(measured), every=2, rate=rate)) == [
        "iter 2, 0.200000 sec, 0.500000 GB/sec per gpu, error 0.250000",
        "iter 4, 0.200000 sec, 0.500000 GB/sec per gpu, error 0.250000",
    ]


def test_single_process_has_bandwidth_only_with_servers() -> None:
    assert gigabytes_per_s(1000, 1.0, processes=1, served=False) == 0
    assert gigabytes_per_s(1000, 1.0, processes=1, served=True) == 2


def test_error_is_relative_to_the_exact_sum() -> None:
    exact = random_arrays([torch.Size([3, 4]), torch.Size([5])], 0)
    assert relative_error(exact, exact) == 0
    assert relative_error([array * 0.75 for array in exact], exact) == pytest.approx(0.25)


@thorough
@pytest.mark.integration
@pytest.mark.parametrize(
    ("store", "right"), [("dist_sync", True), ("dist_async", True), ("device", True), ("device --gc-type 2bit", False)]
)
def test_sum_over_three_processes_is_exact_unless_compressed(store: str, right: bool) -> None:
    small = "--num-layers 8 --image-shape 3,28,28 --num-classes 10 --num-batches 4 --disp-batches 2 --gpus 0,1,2"
    done = subprocess.run(
        [sys.executable, str(ROOT / "examples" / "mxnet" / "measure.py"), *small.split(), "--kv-store", *store.split()],
        env=clean_environment(),
        capture_output=True,
        text=True,
        timeout=200,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "INFO:root:num of arrays = 12, total size = " in done.stdout
    found = re.findall(r"INFO:root:iter (\d), [\d.]+ sec, [\d.]+ GB/sec per gpu, error ([\d.]+)", done.stdout)
    assert [number for number, _ in found] == ["2", "4"]
    assert all((float(error) < 1e-4) == right for _, error in found)
