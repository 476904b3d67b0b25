"""Sliced rounds that run on a thread, beside a pipeline's NCCL transfers, on the simulated GPU."""

import os
from functools import partial

import pytest
import torch
from torch import nn

from pipeline.core.all_reduce_codecs import CODECS, PRETEND_HOSTS
from pipeline.replicas.p2p.host_copies import HostCopier
from pipeline.sync.compression.rounded_weights import WeightRounding, runs_as_bytes
from pipeline.sync.model_averaging.adpsgd import ROUNDED_SWAP, AdPsgd, RoundedAdPsgd
from pipeline.sync.protocol import Part
from pipeline.transport.device_wait import DEFAULT_WAITER
from tests import simulated_gpu
from tests.conftest import thorough
from tests.helpers.scripts import rounded_finetune

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]
WIDTH = 1200  # a layer is two slices


def perceptron(num_classes):
    first = [partial(nn.AdaptiveAvgPool2d, 1), nn.Flatten, partial(nn.Linear, 3, WIDTH)]
    return [*first, *[partial(nn.Linear, WIDTH, WIDTH)] * 2, partial(nn.Linear, WIDTH, num_classes)]


@thorough
@pytest.mark.parametrize("schedule", ["pipedream", "2bw --microbatches 2"])
def test_rounds_beside_the_pipeline_give_the_losses_of_the_cpu(tmp_path, schedule):
    flags = f"--model {__file__}:perceptron --partition 4,2 --local-sgd --local-steps 1 --pipeline {schedule}".split()
    flags += ["--heartbeat-timeout", "60"]
    gpu = simulated_gpu.train(tmp_path / "gpu", "2x2", *flags, machine=simulated_gpu.Machine(serial_nccl=True)).check()
    cpu = simulated_gpu.train(tmp_path / "cpu", "2x2", *flags, devices="cpu").check()
    assert any("p2p/slices.py" in place and "H2D pinned side" in place for place in gpu.pcie)
    assert gpu.validation_losses and gpu.validation_losses == pytest.approx(cpu.validation_losses, rel=1e-5)


ROUNDED = ("--local-sgd --local-steps 1", "--preduce --overlap-sync", "--adpsgd")


def fine_tune_with_int8(directory):
    """Return, on the main rank, what each synchroniser leaves of the loss."""
    os.chdir(directory)
    losses = []
    for flags in ROUNDED:
        argv = f"--placement 1x2 --pipeline dp --heartbeat-timeout 60 --no-plots {flags}".split()
        result = rounded_finetune.fit(2, compressor="int8", max_steps=12, device="cuda", tf32="off", argv=argv)
        if result.is_main:
            losses.append(rounded_finetune.remaining_loss(result.weights, 2))
    return losses


@thorough
def test_weights_on_gpus_are_rounded_in_blocking_rounds_in_parts_and_in_swaps(tmp_path):
    ranks = simulated_gpu.run_ranks(2, fine_tune_with_int8, tmp_path, env={PRETEND_HOSTS: "2"}, timeout_s=600)
    expected = rounded_finetune.remaining_loss(rounded_finetune.plain_weights(2, updates=12), 2)
    assert max(ranks, key=len) == pytest.approx([expected] * len(ROUNDED), abs=(1 - expected) / 4)


def waits_of_a_swap():
    """Return how often the passive side of an exact and of a rounded swap of 20 matrices waits, and their gap."""
    parts = [Part(str(number), torch.Size((31, 33)), 1100 * number) for number in range(20)]
    stored = {"3": torch.bfloat16, "4": torch.float16}
    mine, theirs = torch.randn(2, 22_000).cuda()
    syncs = [AdPsgd()]
    for codec in CODECS:
        rounding = WeightRounding.of(codec, parts, torch.float32, 0, stored)
        syncs.append(RoundedAdPsgd(rounding=rounding, is_remote=lambda peer: True))
    copier = HostCopier(DEFAULT_WAITER)
    results = []
    for sync in syncs:
        payload = (runs_as_bytes(sync.rounding.encode(theirs)),) if isinstance(sync, RoundedAdPsgd) else (theirs,)
        received = copier.to_host(payload)
        before = simulated_gpu.counters.waits.total()
        reply, delta = sync.answer(mine, received, ROUNDED_SWAP)
        copier.to_host(reply)
        waits = simulated_gpu.counters.waits.total() - before
        results.append((waits, float((delta - (theirs - mine) / 2).abs().max())))
    return results


@thorough
def test_a_rounded_swap_waits_for_the_gpu_as_often_as_an_exact_one():
    waits, errors = zip(*simulated_gpu.run(waits_of_a_swap), strict=True)
    assert waits == (2, 2, 2)  # for the peer's weights to arrive, and for the own ones to leave
    assert max(errors) < 0.02
