"""`--compressor` under all-reduce in real jobs, against `examples/algorithms.py` and plain PyTorch."""

import json
import os
import re
import subprocess
import sys
from dataclasses import replace
from itertools import pairwise
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import heturun
from examples import algorithms
from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from tests.conftest import ROOT, quick, thorough
from tests.helpers.heturun_jobs import HETURUN, clean_environment
from tests.helpers.log_capture import logged_lines
from tests.helpers.netns import two_hosts
from tests.helpers.plugins.scenarios import is_first_rank, scenario
from tests.helpers.replayed_jobs import Overflowing, from_all_ranks, largest_difference
from tests.helpers.scripts import codec_script, unequal_script
from tests.helpers.scripts.codec_script import (
    BATCH_SIZE,
    LEARNING_RATE,
    UPDATES,
    Model,
    assert_int8_was_sent,
    fit,
    rows,
)
from tests.integration.test_replayed_jobs import RECIPES, assert_follows

# The flags -> the host of each batch of an update.
LAYOUTS = {
    "--placement 1x4 --pipeline dp": "aabb",
    "--placement 1x4 --pipeline 1f1b": "aabc",
    "--placement 1x4 --no-shared-memory": "aabb",
    "--placement 1x4 --batch-size 8,4,4,4": "aaabb",
    "--placement 2x2 --pipeline 1f1b": "ab",
    "--placement 2x2 --pipeline gpipe": "ab",
    "--placement 2x2 --pipeline zb-h1": "ab",
    "--placement 2x2 --pipeline 1f1b-v": "ab",
    "--placement 2x2 --pipeline zb-v": "ab",
    "--placement 2x2 --pipeline interleaved": "ab",
    "--placement 1+3 --batch-size 4,8": "abb",
}


def on_hosts(count, flags="--placement 2x2"):
    return mock.patch.dict(os.environ, {PRETEND_HOSTS: str(count), "HETURUN_ARGS": flags})


@quick(cases=["*dp"])
@scenario("2x2")
@pytest.mark.parametrize("flags", LAYOUTS)
def test_int8_between_hosts_equals_a_plain_loop(flags):
    hosts = LAYOUTS[flags]
    with on_hosts(len(set(hosts)), flags):
        result = fit(len(hosts) * BATCH_SIZE, argv=[])
    if result.is_main:
        assert_int8_was_sent(result.weights, hosts)


class TallOverflowing(Overflowing):
    def __init__(self):
        super().__init__()
        self.layers = Model().layers


@scenario("2x2")
@pytest.mark.parametrize("recipe", RECIPES)
def test_pipedream_in_float16_clips_and_skips_an_overflow_on_all_hosts(recipe):
    job = replace(RECIPES[recipe], model_class=TallOverflowing)
    with on_hosts(2):
        result = job.train("--compressor int8")
    if result.is_main:
        updates = [[range(first, first + 16, 2) for first in range(pipeline, 96, 16)] for pipeline in range(2)]
        assert_follows(result, job, lambda: algorithms.Int8BetweenHosts("ab"), updates)


@thorough(except_cases=["int8-2x2"])
@scenario("2x2")
@pytest.mark.parametrize("placement", ["2x2", "1+3"])
@pytest.mark.parametrize("codec", ["int8", "bf16"])
def test_unused_and_tied_parameters_and_clipping_behave_as_without_a_codec(codec, placement):
    with on_hosts(2, f"--placement {placement}"):
        unequal_script.train("trained", [], model={"wide": True}, epochs=3, compressor=codec)
    from_all_ranks("saved", "")
    if is_first_rank():
        assert_near_the_plain_loop("trained", ranks=4, steps=3)


def assert_near_the_plain_loop(name, *, ranks, steps):
    """Assert that the replicas have equal bits, and differ from the exact loop by a codec's error."""
    unequal_script.check(name, ranks, None)
    weights = load_file(f"{name}.safetensors")
    initial = unequal_script.Tied(wide=True).state_dict()
    expected, _ = unequal_script.plain_training(steps, wide=True)
    assert largest_difference(weights, expected) > 1e-5
    for key, value in expected.items():  # so an unused parameter has not changed at all
        assert (weights[key] - value).norm() <= 0.03 * (value - initial[key]).norm(), key


def fit_weighted_outputs(widths, placement, *, updates):
    """Train layers whose outputs, but for every fourth, have a loss weight of 0.001.

    Return the lines of the log, and on the main rank the error of those outputs over that of the untrained model.
    """
    generator = torch.Generator().manual_seed(1)
    inputs = torch.randn(32 * updates, widths[0], generator=generator)
    targets = inputs @ torch.randn(widths[0], widths[-1], generator=generator) / 4
    targets[:, ::4] += torch.randn(len(targets), widths[-1] // 4, generator=generator)
    loss_weights = torch.tensor([1, 1e-3, 1e-3, 1e-3]).repeat(widths[-1] // 4)
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(*shape) for shape in pairwise(widths)))

    def loss(model, batch):
        return ((model(batch[0]) - batch[1]).square() * loss_weights).mean()

    def error(model):
        return (model(inputs) - targets)[:, loss_weights < 1].square().mean().item()

    initial_error = error(model)
    options = {"optimizer": torch.optim.AdamW(model.parameters(), 2e-2), "batch_size": 8, "max_steps": updates}
    with on_hosts(2, f"--placement {placement}"), logged_lines() as lines:
        result = heturun.fit(model, (inputs, targets), loss=loss, compressor="int8", argv=[], **options)
    return lines, error(result.model) / initial_error if result.is_main else None


@scenario("2x2")
def test_adam_trains_the_lightly_weighted_outputs_of_a_small_head():
    lines, error = fit_weighted_outputs([16, 4], "1x4", updates=120)
    assert not any("warning: int8" in line for line in lines)
    if is_first_rank():
        assert error < 0.01
        assert "int8: this model is so small that all its gradients are sent uncompressed" in lines


@scenario("2x2")
def test_the_whole_model_sets_the_limit_and_a_larger_head_that_freezes_is_named():
    """By itself, the last stage could afford to send the head exactly."""
    lines, _ = fit_weighted_outputs([256, 32, 512], "2x2", updates=20)
    by_rank = from_all_ranks("warnings", "".join(line for line in lines if "warning: int8" in line))
    if is_first_rank():
        assert "int8: vectors and the 1 smallest of 2 matrices (up to 8,192 elements) are sent uncompressed" in lines
        (warning,) = filter(None, by_rank)
        assert re.search(r"gradients of [67]\d% of 1.weight to zero", warning), warning


@scenario("2x2")
def test_a_resume_may_turn_the_codec_on():
    with on_hosts(2):
        fit(2 * BATCH_SIZE, compressor="none", max_steps=2, checkpoint="saved", argv=[])
        result = fit(2 * BATCH_SIZE, checkpoint="saved", resume=True, argv=[])
    if result.is_main:
        assert_int8_was_sent(result.weights, "ab", exact_updates=2)


@scenario("2x2")
def test_an_own_loop_sends_int8():
    model = Model()
    data = rows(UPDATES * 2 * BATCH_SIZE)
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
    with on_hosts(2), heturun.Pipeline(model, optimizer, batch_size=BATCH_SIZE, compressor="int8", argv=[]) as pipe:
        for batch in pipe.batches(torch.utils.data.DataLoader(data, BATCH_SIZE)):
            pipe.step(batch)
        pipe.export("weights.safetensors")
    if is_first_rank():
        assert_int8_was_sent(load_file("weights.safetensors"), "ab")


@scenario("2x2")
def test_trainer_sends_int8():
    from transformers import TrainingArguments

    with on_hosts(2, "--placement 2x2 --compressor int8"):
        arguments = TrainingArguments(
            "trainer",
            per_device_train_batch_size=BATCH_SIZE,
            max_steps=UPDATES,
            optim="sgd",
            learning_rate=LEARNING_RATE,
            lr_scheduler_type="constant",
            max_grad_norm=0,
            train_sampling_strategy="sequential",
            save_strategy="no",
            use_cpu=True,
        )
        trainer = heturun.Trainer(Model(), arguments, train_dataset=rows(UPDATES * 2 * BATCH_SIZE))
        trainer.train()
        trainer.save_model("trained")
        trainer.end()
    if is_first_rank():
        assert_int8_was_sent(load_file("trained/model.safetensors"), "ab")


@thorough
@pytest.mark.forkable
@pytest.mark.parametrize("hosts", ["001", "012"])
def test_real_hosts_equal_a_plain_loop_and_log_what_their_interfaces_send(tmp_path, hosts):
    nodes = [{"host": f"w{host}", "workers": hosts.count(host), "chief": host == "0"} for host in sorted(set(hosts))]
    (tmp_path / "hosts.yml").write_text(json.dumps({"nodes": nodes, "env": {"PYTHONPATH": str(ROOT)}}))
    with two_hosts(*(node["host"] for node in nodes[2:])) as net:
        script = [sys.executable, codec_script.__file__, "--placement", "1x3"]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        command = [*HETURUN, "-i", str(net.key), "-c", "hosts.yml", *script]
        job = net.run_in("w0", command, cwd=tmp_path, env=clean_environment(OMP_NUM_THREADS="1"), **pipes)
        output, _ = job.communicate(timeout=600)
    assert job.returncode == 0, output[-5000:]
    assert f"all-reduce sends int8 between {len(nodes)} hosts" in output
    assert_int8_was_sent(load_file(tmp_path / "weights.safetensors"), hosts)

    exact_bytes = 2 * (len(nodes) - 1) * 4 * sum(parameter.numel() for parameter in Model(256).parameters())
    for compressor, share in {"none": 1, "bf16": 0.5, "int8": 0.257}.items():
        totals = json.loads((tmp_path / compressor / "summary.json").read_text())["totals"]
        counted = sum(float(path.read_text()) for path in tmp_path.glob(f"{compressor}-*.txt"))
        print(compressor, totals["bytes_between_hosts"] / codec_script.WIDE_UPDATES / counted)
        assert totals["bytes_between_hosts"] / codec_script.WIDE_UPDATES == pytest.approx(counted, rel=0.1)
        assert counted == pytest.approx(share * exact_bytes, rel=0.1)
