"""--tf32 beside a script's own settings, and the warning about emulated bfloat16."""

import os
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import heturun
from pipeline.cluster.world import join_world
from pipeline.settings import default_settings
from pipeline.train.startup import set_up_device
from tests import simulated_gpu
from tests.conftest import thorough
from tests.simulated_gpu.jobs import arguments, read_events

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
@thorough(except_cases=["ieee-options1-*"])
def test_the_flag_overrides_the_script_and_the_script_overrides_the_default(script, options, expected):
    assert simulated_gpu.run(precisions, script, options) == expected


def train_twice_in_bfloat16(directory, capabilities):
    from tests.simulated_gpu.streams import device_index

    os.chdir(directory)
    torch.cuda.get_device_capability = lambda device=None: capabilities[device_index(device)]
    for _ in range(2):
        heturun.fit(torch.nn.Linear(4, 2), (torch.ones(4, 4), torch.arange(4) % 2), batch_size=2, amp="bf16", argv=[])


@pytest.mark.parametrize(
    ("capabilities", "named"), [([(7, 5), (7, 5)], ["cuda:0"]), ([(8, 0), (7, 5)], ["cuda:1"]), ([(8, 0), (8, 6)], [])]
)
@thorough(except_cases=["capabilities1-*"])
def test_bf16_before_ampere_gets_one_warning_for_the_job(tmp_path, capabilities, named):
    outcomes = simulated_gpu.launch(2, train_twice_in_bfloat16, tmp_path, capabilities)
    output = "".join(outcome.output for outcome in outcomes)
    assert all(outcome.ok for outcome in outcomes), output
    warnings = [line for line in output.splitlines() if "only emulates bfloat16" in line]
    assert [line.split()[1] for line in warnings] == named
    assert all(line.endswith('remove amp="bf16" and use amp="fp16"') for line in warnings)


def train_preset(arguments, capabilities):
    import train_resnet
    from tests.simulated_gpu.streams import device_index

    torch.cuda.get_device_capability = lambda device=None: capabilities[device_index(device)]
    torch.cuda.get_arch_list = lambda: ["sm_60", "sm_70", "sm_80"]  # a wheel that supports all these cards
    sys.argv = ["train_resnet.py", *arguments]
    train_resnet.main()


@thorough(except_cases=["fp16"])
@pytest.mark.parametrize("amp", ["bf16", "fp16", "off"])
def test_a_preset_uses_the_gpus_and_the_16_bits_that_all_of_them_have(tmp_path, amp):
    oldest = {"bf16": (8, 6), "fp16": (7, 5), "off": (6, 1)}[amp]
    flags = ["--preset=resnet50-imagenet", "--preduce", "--global-batch=32", "--top-k=2"]
    words = arguments(tmp_path, "resnet", "2x2", None, flags)
    outcomes = simulated_gpu.launch(4, train_preset, words, [(8, 0), (8, 0), oldest, (8, 0)])
    output = "".join(outcome.output for outcome in outcomes)
    assert all(outcome.ok for outcome in outcomes), output
    assert "4 workers on 4 GPUs" in output
    assert [event["amp"] for event in read_events(tmp_path) if event["event"] == "settings"] == [amp]
