"""The recovery policy: kinds of failure, single decisions, and its use for pipelines, devices and slower layouts."""

from __future__ import annotations

import pytest

from heturun.launch.events import Elastic, Failed, Lost, Published, Started
from heturun.launch.supervisor.elastic_policy import AbandonPipeline, RestartPipeline
from heturun.launch.supervisor.faults import Cause, Fault, classify
from heturun.launch.supervisor.recovery import JOB, Kind, Part, Recovery
from heturun.launch.supervisor.root_cause import RootCause
from heturun.replan.policy import Ending, Situation, Step
from heturun.replan.replanner import Launch
from heturun.replan.speed_trial import Reading, SpeedMeter, SpeedTrials
from pipeline.cluster.launcher_client import DIFFERS, STOPPED
from pipeline.cluster.snapshots.plan import SnapshotId, copies
from pipeline.placement import Placement, rgpu
from tests.integration.test_elastic_launcher import Harness, exit_events
from tests.unit.heturun.test_replan_policy import AB, training

ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered\nCompile with `TORCH_USE_CUDA_DSA`"
GONE = "w1:gpu1 does not exist: w1 has 1 GPUs"
BUG = Fault(Cause.SCRIPT_FAILED, "KeyError: ")


@pytest.mark.parametrize(
    ("status", "message", "is_restart", "fault"),
    [
        (1, ECC, False, Fault(Cause.DEVICE_FAILED)),
        (2, GONE, True, Fault(Cause.DEVICE_FAILED)),
        (2, GONE, False, Fault(Cause.USAGE_ERROR, "w:gpu does not exist: w has  GPUs")),
        (1, "CUDA error: device-side assert", True, Fault(Cause.SCRIPT_FAILED, "CUDA error: device-side assert")),
        (1, "Traceback\nKeyError: 17", True, BUG),
        (1, "OSError: [Errno 116] Stale file handle", True, Fault(Cause.SCRIPT_FAILED)),
        (1, f"TooFewReplicas: 0 of 2 pipelines are left: {ECC}", True, Fault(Cause.WORKER_LOST)),
        (137, None, True, Fault(Cause.WORKER_LOST)),
    ],
)
def test_failures_are_told_apart(status, message, is_restart, fault):
    assert classify(RootCause(0, status, message), is_restart=is_restart) == fault


def lose(job: Harness, pipeline: int, now: float, status: int = 137, message: str | None = None):
    """Let a pipeline's present incarnation fail, and return the actions."""
    incarnation = job.job_state.pipelines[pipeline].incarnation
    rank = 2 * pipeline
    report = [] if message is None else [Failed(rank, message, False, incarnation, status)]
    exits = [*exit_events(rank, status, incarnation), *exit_events(rank + 1, 143, incarnation, killed=True)]
    return job.at(now, *report, *exits)


def test_an_unreachable_host_is_tried_with_growing_delays_is_reported_once_and_uses_no_restart():
    job = Harness(max_restarts=1)
    lose(job, 1, 0.0)
    times = [0.0]
    for incarnation in range(1, 8):
        job.at(times[-1], Lost((2, 3), "ssh: Connection refused", incarnation))
        times.append(job.job_state.next_deadline(times[-1]))
        assert job.at(times[-1] - 0.1) == []
        assert job.at(times[-1]) == [RestartPipeline(1, incarnation + 1)]
    assert times == [0, 1, 3, 7, 15, 31, 61, 91]
    assert sum(isinstance(order, AbandonPipeline) and not order.is_repeat for order in job.orders) == 2
    job.at(92.0, Started(2, 8), Started(3, 8), Elastic(2, 1))
    lose(job, 1, 99.0)
    assert job.job_state.record_of(1).why_not == "--max-restarts 1 is used up"


@pytest.mark.parametrize(("message", "next_try"), [(GONE, 70.0), ("the model differs", 70.0), ("no such file", None)])
def test_a_restart_that_is_refused_costs_only_its_pipeline(message, next_try):
    job = Harness(max_restarts=1)
    lose(job, 1, 0.0)
    if "differs" in message:
        job.at(10.0, Published(2, DIFFERS, message))
    lose(job, 1, 10.0, 2, message)
    assert job.verdict(20.0) is None
    assert job.job_state.next_deadline(20.0) == next_try
    job.at(30.0, *exit_events(0), *exit_events(1))
    assert job.job_state.over


@pytest.mark.parametrize(
    ("first", "second", "ends"),
    [("KeyError: 1", "KeyError: 2", True), ("KeyError: 1", "ValueError", False), (ECC, ECC, False)],
)
def test_a_job_without_pipelines_resumes_unless_all_had_one_error(first, second, ends):
    job = Harness(max_restarts=9)
    lose(job, 0, 100.0, 1, first)
    lose(job, 1, 101.0, 1, second)
    job.at(101.0, Published(4, STOPPED, ""))  # it does not wait for the restarts, which have nothing to copy
    end = job.verdict(101.0)
    assert end.first.message == first
    assert [job.job_state.record_of(pipeline).restarts for pipeline in range(2)] == [1, 1]
    assert Recovery(9).failed(JOB, job.job_state.fault(end), 101.0, worked_s=100.0).of(JOB).is_final is ends


def test_a_loss_that_the_job_has_long_survived_is_not_blamed_for_its_end():
    job = Harness()
    lose(job, 0, 100.0, 1, "the loader was killed")
    lose(job, 1, 9000.0)
    assert job.verdict(9000.0).first == RootCause(2, 137, None)


def test_a_resumed_elastic_job_starts_without_a_pipeline_whose_gpu_is_gone():
    job = Harness(elastic=None, max_restarts=1)
    job.job_state = job.job_state.following(Harness(max_restarts=1).job_state, 0.0)
    lose(job, 0, 5.0, 2, GONE)
    assert job.verdict(9.0) is None
    assert job.at(65.0) == [RestartPipeline(0, 1)]


@pytest.mark.parametrize(
    ("fault", "worked_s", "saved", "delays"),
    [
        (Fault(Cause.WORKER_LOST), 1.0, False, [0, 0, 0, 0]),
        (BUG, 1.0, False, [0, 5]),
        (BUG, 1.0, True, [0, 5, 10, 20]),
        (BUG, 1000.0, True, [0, 0, 0, 0]),
        (Fault(Cause.UNREACHABLE), None, False, [1, 2, 4, 8, 16, 30, 30, 9]),
        (Fault(Cause.HOST_DIFFERS), None, False, []),
    ],
)
def test_a_job_that_keeps_failing_ends_after_these_delays(fault, worked_s, saved, delays):
    recovery = Recovery(max_restarts=4, wait_s=100.0)
    waited = []
    for _ in range(20):
        recovery = recovery.failed(JOB, fault, sum(waited), worked_s=worked_s, saved=saved)
        if recovery.of(JOB).is_final:
            break
        waited.append(recovery.of(JOB).delay_s)
    assert waited == delays


@pytest.mark.parametrize("cause", [Cause.DEVICE_FAILED, Cause.SCRIPT_FAILED])
def test_a_device_that_fails_twice_is_left_out_alone_and_later_tried_again(cause):
    ending = Ending(cause, "b", devices=(rgpu("b", 3),))
    state = training(max_restarts=2)
    for expected in (set(), {Part(Kind.DEVICE, rgpu("b", 3))}):
        state, decision = state.ended(ending, 1.0)
        assert decision.step is Step.RELAUNCH and state.recovery.left_out(2.0) == expected
    state = state.launched(AB, left_out=state.recovery.left_out(2.0)).training(AB, 60.0)
    _, decision = state.decide(Situation(AB, left_out=state.recovery.left_out(700.0)), 700.0)
    assert decision.reason == "device b:gpu3 can be tried again"
    assert state.repays(15, 16, restores=decision.restores) and not state.repays(15, 16)


def test_an_error_that_moves_between_devices_is_not_blamed_on_them():
    state = training()
    for index in (0, 1, 1, 1):
        ending = Ending(Cause.SCRIPT_FAILED, "a", error="KeyError", devices=(rgpu("a", index),))
        state = state.pipeline_lost(ending, 1.0)
    assert not state.recovery.left_out(2.0)


ALONE = Launch(Placement.of_pipelines("alone", [[rgpu("a", 0)]]), samples_per_s=50.0)
TOGETHER = Launch(Placement.of_pipelines("together", [[rgpu("a", 0)], [rgpu("b", 0)]]), samples_per_s=80.0)


def measured(speeds: list[int]) -> SpeedMeter:
    meter = SpeedMeter(window_s=30.0)
    for second in range(len(speeds) + 1):
        meter = meter.read({0: Reading(sum(speeds[:second]), second)})
    return meter


@pytest.mark.parametrize(
    ("speeds", "goes_back"), [([28] * 30, True), ([28] * 20, False), ([49] * 60, False), ([1] * 14 + [60] * 16, False)]
)
def test_a_relaunch_is_undone_only_if_the_job_stays_slower(speeds, goes_back):
    _, faster = SpeedTrials().begun(ALONE, measured([50] * 40), gain=1.6).judge(TOGETHER, measured(speeds))
    assert (faster is not None) is goes_back


def test_a_slower_layout_is_chosen_again_only_if_going_back_was_slower_still():
    trials, _ = SpeedTrials().begun(ALONE, measured([50] * 40), gain=1.6).judge(TOGETHER, measured([28] * 30))
    assert trials.expected(TOGETHER, ALONE) == pytest.approx(28)
    assert trials.better(TOGETHER, ALONE) is ALONE
    assert trials.judge(ALONE, measured([50] * 30))[1] is None

    trials, faster = trials.judge(ALONE, measured([15] * 30))
    assert faster.launch is TOGETHER is trials.better(TOGETHER, ALONE)
    assert trials.judge(TOGETHER, measured([1] * 30))[1] is None


def test_second_copies_go_to_the_hosts_that_have_the_frozen_weights():
    snapshot = SnapshotId(1, 10, 2)
    inventories = {"ann": {snapshot: {1}}, "hub": {}, "zoe": {snapshot: {0}}, "a server": {}}
    planned = copies(inventories, lacking_frozen={"ann": 0.0, "zoe": 0.0, "hub": 0.5})
    assert [(copy.part, copy.target) for copy in planned] == [(0, "ann"), (1, "zoe")]
