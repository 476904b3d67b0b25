"""Rounds of partial reduce that span several updates, on the virtual clock."""

import pytest

from pipeline.core.actions import Op
from pipeline.hetero.parse import parse_profile
from pipeline.placement import grid
from pipeline.replicas.health import ReplicaHealth
from pipeline.replicas.live_weights import LiveWeights
from pipeline.simulation.perf.job import NO_TIMEOUT_S, TimedJob
from pipeline.simulation.perf.network import LinkSpeed
from pipeline.simulation.perf.prediction import predict_job
from pipeline.sync.model_averaging.partial_reduce import PartialReduce
from tests.fuzz.jobs import ONE_ELEMENT, Case, first_violation
from tests.fuzz.spec import Fault

UPDATE_S = 0.3
WEIGHT_BYTES = 4 * 10**7  # enough for the most parts that a round may have


def predicted(updates_per_round, hetero="0", **more):
    """Simulate four replicas on four hosts, each of which sends half of its weights to each other one."""
    bytes_per_s = WEIGHT_BYTES / 2 / (updates_per_round * UPDATE_S)
    job = TimedJob(
        sync=lambda: PartialReduce(timing="background"),
        pipelines=4,
        samples=120,
        batch_size=1,
        epochs=1,
        hetero=parse_profile(hetero),
        seconds={host: [{Op.FORWARD: UPDATE_S / 3, Op.BACKWARD: 2 * UPDATE_S / 3}] for host in "abcd"},
        hosts=(tuple("abcd"),),
        activation_bytes=(0,),
        weight_bytes=(WEIGHT_BYTES,),
        speed_between=lambda source, to: LinkSpeed(1e-4, bytes_per_s),
        rules={"heartbeat_timeout_s": NO_TIMEOUT_S},
        **more,
    )
    return predict_job(job, grid(1, 4), memory_bytes=(0,))


@pytest.mark.parametrize(("link", "span", "oldest"), [(0.5, 1.0, 1.0), (3.0, 3.0, 1.2), (6.0, 6.0, 1.35)])
def test_corrections_are_about_one_update_old_however_long_a_round_takes(link, span, oldest):
    prediction = predicted(link)
    assert prediction.updates_per_round == pytest.approx(span, rel=0.1)
    assert 0.9 <= prediction.correction_age <= oldest


def test_a_slow_replica_attends_long_rounds_between_its_updates():
    prediction = predicted(2.0, "slow:pipeline=3,factor=4")
    fast, *_, slow = prediction.workers
    assert prediction.updates_per_round == fast.updates_per_round == pytest.approx(2.0, rel=0.15)
    assert slow.updates_per_round == pytest.approx(0.5, rel=0.25)


def test_an_update_waits_for_the_corrections_that_a_gpu_had_no_room_for():
    roomy, full = (predicted(0.5, gpu_peak_bytes=(peak,) * 4) for peak in (100 * WEIGHT_BYTES, WEIGHT_BYTES))
    uploads = 29  # of 30 updates
    assert full.seconds - roomy.seconds == pytest.approx(uploads * 0.92 * WEIGHT_BYTES / 12e9, rel=0.05)


def long_rounds(*faults):
    options = {"samples": 240, "forward_s": 0.02, "backward_s": 0.04, "delay_s": 0.03, "min_slice_bytes": ONE_ELEMENT}
    return Case.of(sync="preduce, overlapped", pipelines=3, seed=1, faults=faults, **options)


@pytest.mark.parametrize("kind", ["killed", "frozen", "diverged"])
def test_a_fault_in_a_long_round_violates_no_invariant(kind):
    assert first_violation(long_rounds(Fault(0.7, kind, 1, 0, 0.6))) == ""


def test_the_fuzzer_finds_a_part_that_is_sent_without_its_pending_correction(monkeypatch):
    finish_reading = LiveWeights.finish_reading
    monkeypatch.setattr(
        LiveWeights, "finish_reading", lambda self, part: finish_reading(self, part._replace(lacking=()))
    )
    assert "outdated part" in first_violation(long_rounds().but(hetero="slow:pipeline=0,factor=20"))


def test_the_fuzzer_finds_a_part_that_is_not_finite(monkeypatch):
    monkeypatch.setattr(ReplicaHealth, "screen_part", lambda self, x, start: True)
    assert first_violation(long_rounds(Fault(0.7, "diverged", 1, 0, 0.6))) != ""
