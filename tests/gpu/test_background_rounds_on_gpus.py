"""Partial reduce's rounds in the background on the simulated GPU, which fails on a race between its streams."""

from collections import Counter
from threading import RLock
from unittest import mock

import pytest
import torch

from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.live_weights import LiveWeights
from pipeline.replicas.p2p.host_copies import HostCopier
from pipeline.stage.weights import Weights
from pipeline.transport.device_wait import DEFAULT_WAITER
from tests import simulated_gpu
from tests.conftest import thorough
from tests.simulated_gpu import counters
from tests.unit.replicas.test_background_mixer import (
    CORRECTED,
    DECAYED,
    Replica,
    corrected_after_decay,
    mixed_stage,
    normalised_stage,
    zeros,
)

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("simulated_gpu")]


def _train_during_a_round(peak_bytes):
    """Return what was sent, the weights, and the bytes that have crossed PCIe."""
    stage = zeros("cuda")
    stage.updater.held_memory.most_bytes = peak_bytes
    replica = Replica(StageVector(stage))
    replica.while_travelling = lambda number: replica.update(2.0) if number == 1 else None
    replica.update(2.0)
    counters.pcie.clear()
    replica.run_rounds()
    replica.update(2.0)
    pcie = Counter()
    for key, nbytes in counters.pcie.items():
        pcie[key.split(" ", 1)[1]] += nbytes
    return torch.cat(replica.sent), replica.vector.read().cpu(), dict(pcie)


@pytest.mark.parametrize(("peak_bytes", "staged_bytes"), [(0, 0), (1000, 128), (10**6, 256)])
def test_corrections_wait_on_the_host_but_for_a_share_of_the_peak(peak_bytes, staged_bytes):
    sent, weights, pcie = simulated_gpu.run(_train_during_a_round, peak_bytes)
    assert set(sent.tolist()) <= {2.0, 4.0}
    assert torch.equal(weights, 6 + (8 - sent) / 2)
    assert pcie.pop("D2H pinned side") == 256
    assert pcie.pop("H2D pinned side", 0) == staged_bytes
    assert sum(pcie.values()) == 256 - staged_bytes and all("H2D pinned" in kind for kind in pcie)


def _train_without_waiting_for_copies():
    with mock.patch.object(Weights, "wait_for_copy", lambda weights: None):
        _train_during_a_round(0)


def test_an_update_that_did_not_wait_for_the_copy_of_a_part_would_be_found():
    with pytest.raises(simulated_gpu.RankFailed, match="RACE"):
        simulated_gpu.run(_train_without_waiting_for_copies)


def _update_while_two_copiers_read():
    """Each section of a worker has a copier, and so a stream, of its own."""
    stage = zeros("cuda")
    guard = RLock()
    sections = [LiveWeights(StageVector(stage), HostCopier(DEFAULT_WAITER), guard) for _ in range(2)]
    for section in sections:
        section.changed(0)
    readings = [sections[0].start_reading(slice(0, 32)), sections[1].start_reading(slice(32, 64))]
    StageVector(stage).add(torch.ones(64, device="cuda"))
    return [section.finish_reading(reading).tolist() for section, reading in zip(sections, readings, strict=True)]


@thorough
def test_an_update_waits_for_the_copies_of_all_sections():
    assert simulated_gpu.run(_update_while_two_copiers_read) == [[0.0] * 32] * 2


def _pins_with_and_without_the_guard():
    guard = RLock()
    weights = LiveWeights(StageVector(mixed_stage("cuda"), buffers=True), HostCopier(DEFAULT_WAITER), guard)
    weights.changed(0)
    is_guarded = []
    empty = torch.empty

    def noting_empty(*arguments, **options):
        if options.get("pin_memory"):
            is_guarded.append(guard._is_owned())
        return empty(*arguments, **options)

    with mock.patch.object(torch, "empty", noting_empty):
        weights.finish_reading(weights.start_reading(slice(0, len(weights.begin_round()))))
    return set(is_guarded)


def test_no_memory_is_pinned_while_an_update_would_have_to_wait():
    assert simulated_gpu.run(_pins_with_and_without_the_guard) == {False}


def _correct_decayed_state():
    """Return the corrected vector, and the host's waits during a further correction."""
    stage = normalised_stage("adamax", "cuda")
    corrected = corrected_after_decay(stage, 5)
    vector = StageVector(stage, state=True, buffers=True)
    delta = DECAYED.to("cuda")
    vector.add(delta)  # the first change looks for masks
    counters.waits.clear()
    vector.add(delta, group_size=2)
    return corrected, dict(counters.waits)


def test_state_keeps_its_floor_and_the_host_does_not_wait_for_that():
    corrected, waits = simulated_gpu.run(_correct_decayed_state)
    assert torch.equal(corrected, CORRECTED) and not waits


def _average_mixed_weights(device):
    stage = mixed_stage(device)
    replica = Replica(StageVector(stage, state=True, buffers=True), parts=32)
    statistics = [buffer for _, module in stage.modules for buffer in module.buffers() if buffer.is_floating_point()]

    def forward(number):
        for buffer in statistics:
            buffer.add_(1.0)

    replica.while_travelling = forward
    replica.update()
    replica.run_rounds()
    replica.update()
    return replica.vector.read().cpu()


def test_16_bit_weights_momenta_and_statistics_are_averaged_as_on_a_cpu():
    torch.testing.assert_close(simulated_gpu.run(_average_mixed_weights, "cuda"), _average_mixed_weights("cpu"))
