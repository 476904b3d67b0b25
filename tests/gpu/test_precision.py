"""--tf32 beside a script's own settings, and the warning about emulated bfloat16."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from pipeline.cluster.world import join_world
from pipeline.settings import default_settings
from pipeline.train.startup import set_up_device
from tests import simulated_gpu

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]


def set_up(**options):
    set_up_device(replace(default_settings("resnet"), **options), join_world(None, timeout_s=30, directory=Path()))


def precisions(script, options):
    backends = torch.backends
    if script is not None:
        backends.fp32_precision = script
    set_up(**options)
    return backends.cuda.matmul.fp32_precision, backends.cudnn.conv.fp32_precision, backends.cudnn.rnn.fp32_precision


@pytest.mark.parametrize(
    ("script", "options", "expected"),
    [
        (None, {}, ("tf32",) * 3),
        ("ieee", {}, ("ieee",) * 3),
        ("ieee", {"tf32": "on"}, ("tf32",) * 3),
        ("tf32", {"tf32": "off"}, ("ieee",) * 3),
        ("tf32", {"tf32": "cudnn"}, ("ieee", "tf32", "tf32")),
    ],
)
def test_the_flag_overrides_the_script_and_the_script_overrides_the_default(script, options, expected):
    assert simulated_gpu.run(precisions, script, options) == expected


def set_up_bf16_twice(capability):
    torch.cuda.get_device_capability = lambda device: capability
    set_up(amp="bf16")
    set_up(amp="bf16")


@pytest.mark.parametrize(("capability", "warnings"), [((7, 5), 1), ((8, 0), 0)])
def test_bf16_before_ampere_gets_one_warning(capability, warnings):
    (outcome,) = simulated_gpu.launch(1, set_up_bf16_twice, capability)
    assert outcome.ok and outcome.output.count("only emulates bfloat16") == warnings, outcome.output
