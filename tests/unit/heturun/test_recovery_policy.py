"""The recovery policy: kinds of failure, single decisions, and its use for pipelines, devices and slower layouts."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from heturun.launch.events import Elastic, Failed, Lost, Published, Started
from heturun.launch.supervisor.elastic_policy import AbandonPipeline, FaultPolicy, RestartPipeline, SupervisorState
from heturun.launch.supervisor.faults import Cause, Fault, classify
from heturun.launch.supervisor.program_files import program_digest
from heturun.launch.supervisor.recovery import JOB, Kind, Part, Recovery
from heturun.launch.supervisor.root_cause import RootCause
from heturun.launch.supervisor.saved_progress import SavedProgress
from heturun.replan.policy import Decision, Ending, Situation, Step
from heturun.replan.replanner import Launch
from heturun.replan.speed_trial import Reading, SpeedMeter, SpeedTrials
from pipeline.cluster.launcher_client import DIFFERS, FIRST_STEP, STOPPED, VALIDATES
from pipeline.cluster.snapshots.plan import SnapshotId, copies
from pipeline.core.error_report import report_of
from pipeline.core.resume_rule import Save
from pipeline.errors import TrainingDiverged
from pipeline.placement import Placement, rgpu
from tests.integration.test_elastic_launcher import Harness, exit_events
from tests.unit.heturun.test_replan_policy import AB, training

ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered\nCompile with `TORCH_USE_CUDA_DSA`"
GONE = "w1:gpu1 does not exist: w1 has 1 GPUs"
BUG = Fault(Cause.SCRIPT_FAILED, "KeyError: ")


@pytest.mark.parametrize(
    ("status", "message", "is_restart", "cause"),
    [
        (1, ECC, False, Cause.DEVICE_FAILED),
        (2, GONE, True, Cause.DEVICE_FAILED),
        (2, GONE, False, Cause.USAGE_ERROR),
        (1, "CUDA error: device-side assert", True, Cause.SCRIPT_FAILED),
        (137, None, True, Cause.WORKER_LOST),
    ],
)
def test_failures_are_told_apart(status, message, is_restart, cause):
    assert classify(RootCause(0, status, message), is_restart=is_restart).cause is cause


def training_job(**rules: int) -> Harness:
    job = Harness(**rules)
    job.at(0.0, *(Published(rank, FIRST_STEP, "") for rank in range(4)))
    return job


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
    ("first", "second"), [("KeyError: 1", "KeyError: 2"), ("KeyError: 1", "ValueError"), (ECC, ECC)]
)
def test_a_job_without_pipelines_resumes_also_if_all_had_one_error(first, second):
    job = training_job(max_restarts=9)
    lose(job, 0, 100.0, 1, first)
    lose(job, 1, 101.0, 1, second)
    job.at(101.0, Published(4, STOPPED, ""))  # it does not wait for the restarts, which have nothing to copy
    end = job.verdict(101.0)
    assert end.first.message == first
    assert [job.job_state.record_of(pipeline).restarts for pipeline in range(2)] == [1, 1]
    record = job.job_state.ended_by(job.job_state.fault(end), 101.0, saved=True).recovery.of(JOB)
    assert (record.restarts, record.retry_at) == (1, 101.0)


@pytest.mark.parametrize(("status", "message"), [(137, None), (2, "no folder data/train"), (1, "MemoryError")])
def test_a_pipeline_that_cannot_make_its_first_step_is_tried_with_growing_delays_and_uses_no_restart(status, message):
    job = training_job(max_restarts=1)
    lose(job, 1, 0.0)
    times = [0.0]
    for incarnation in range(1, 6):
        job.at(times[-1], Started(2, incarnation), Started(3, incarnation), Elastic(2, 1), Published(3, FIRST_STEP, ""))
        lose(job, 1, times[-1], status, message)
        times.append(job.job_state.next_deadline(times[-1]))
        assert job.at(times[-1]) == [RestartPipeline(1, incarnation + 1)]
    assert times == [0, 5, 15, 35, 75, 155] and job.verdict(155.0) is None
    assert sum(isinstance(order, AbandonPipeline) and not order.is_repeat for order in job.orders) == 2


def test_a_diverged_loss_ends_even_a_job_that_has_resumed():
    job = Harness(elastic=None, max_restarts=9)
    job.job_state = job.job_state.following(training_job(max_restarts=9).job_state, 0.0)
    error = report_of(TrainingDiverged("the loss is not finite"))
    job.at(1.0, Failed(0, error.line, False, 0, 2, error), *exit_events(0, 2), *exit_events(1, 143, killed=True))
    fault = job.job_state.fault(job.verdict(1.0))
    assert job.job_state.ended_by(fault, 1.0, saved=True).recovery.of(JOB).why_not == "the loss has diverged"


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


OTHER_BUG = Fault(Cause.SCRIPT_FAILED, "ValueError: ")
KILL = Fault(Cause.WORKER_LOST)
OUTAGE = Fault(Cause.SCRIPT_FAILED, may_pass=True)
NO_FILE = Fault(Cause.USAGE_ERROR, "no folder", may_pass=True)
BAD_GPU = Fault(Cause.DEVICE_FAILED, "ECC")
BAD_SAMPLE = Fault(Cause.SCRIPT_FAILED, "sample 3", is_bad_sample=True)
FRESH = Recovery(max_restarts=6, wait_s=100.0)
AT_START = {"worked_s": None}
IN_TRAINING = {"worked_s": 1.0}
AFTER_PROGRESS = {"worked_s": 1.0, "saved": True}


@pytest.mark.parametrize(
    ("recovery", "faults", "when", "delays", "restarts", "why_not"),
    [
        # obstacles
        (FRESH.trains(), [KILL], AT_START, [5, 10, 20, 40, 25], 0, "--wait-for-hosts 100"),
        (FRESH.trains(), [NO_FILE], AT_START, [5, 10, 20, 40, 25], 0, "--wait-for-hosts 100"),
        (FRESH.trains(), [BAD_GPU], AT_START, [5, 10, 20, 40, 25], 0, "--wait-for-hosts 100"),
        (FRESH.trains(), [Fault(Cause.UNREACHABLE)], AT_START, [1, 2, 4, 8, 16, 30, 30, 9], 0, "--wait-for-hosts 100"),
        (Recovery(wait_s=10.0, replans=True).trains(), [KILL], AT_START, [5, 5], 0, "--wait-for-hosts 10"),
        (Recovery(max_restarts=6, wait_s=0.0).trains(), [KILL], AT_START, [], 0, "--wait-for-hosts 0"),
        (Recovery().trains(), [KILL], AT_START, [], 0, ""),
        # bad samples
        (FRESH.progressed(), [BAD_SAMPLE], AT_START, [0, 5], 2, "replaced or removed"),
        (FRESH, [BAD_SAMPLE], AFTER_PROGRESS, [0, 0], 2, "replaced or removed"),
        (FRESH, [BAD_SAMPLE, BAD_SAMPLE._replace(error="sample 4")], AFTER_PROGRESS, [0] * 4, 4, "replaced or removed"),
        # failures after progress
        (FRESH, [BUG], AFTER_PROGRESS, [0] * 6, 6, "is used up"),
        (FRESH, [NO_FILE], AFTER_PROGRESS, [0] * 6, 6, "is used up"),
        (FRESH, [Fault(Cause.DIVERGED, "nan")], AFTER_PROGRESS, [], 0, "has diverged"),
        (FRESH.progressed(), [Fault(Cause.HOST_DIFFERS)], AT_START, [], 0, "since the job started"),
        # failures without progress
        (FRESH, [BUG], AT_START, [0, 5], 2, "without progress"),
        (FRESH, [BAD_GPU], AT_START, [0, 5], 2, "without progress"),
        (FRESH.progressed(), [BUG], AT_START, [0, 5], 2, "without progress"),
        (FRESH.progressed(), [NO_FILE], IN_TRAINING, [0, 5], 2, "without progress"),
        (FRESH, [BUG, OTHER_BUG], IN_TRAINING, [0, 5, 10, 20], 4, "without progress"),
        (FRESH, [KILL], IN_TRAINING, [0, 5, 10, 20, 40, 80], 6, "is used up"),
        (FRESH, [OUTAGE], IN_TRAINING, [0, 5, 10, 20, 40, 80], 6, "is used up"),
        (FRESH, [KILL], AT_START, [0] * 6, 6, "is used up"),
        (FRESH, [NO_FILE], AT_START, [], 0, ""),
    ],
)
def test_a_job_that_keeps_failing_ends_after_these_delays(recovery, faults, when, delays, restarts, why_not):
    waited = []
    for fault in 20 * faults:
        recovery = recovery.failed(JOB, fault, sum(waited), **when)
        if recovery.of(JOB).is_final:
            break
        waited.append(recovery.of(JOB).delay_s)
    record = recovery.of(JOB)
    assert (waited, record.restarts) == (delays, restarts)
    assert record.why_not.endswith(why_not) and bool(record.why_not) == bool(why_not)


@pytest.mark.parametrize(
    ("changes", "first_error", "waits"),
    [
        ({}, "ValueError: empty", True),
        ({"is_edited": True}, "KeyError: 1", False),
        ({"has_own_loop": True}, "KeyError: 1", True),
        ({"has_own_loop": True}, "ValueError: empty", False),
    ],
)
def test_any_error_at_the_start_is_waited_for_unless_it_may_be_the_programs(changes, first_error, waits):
    def ended(state, error, *, saved):
        state = state.after(Started(0), 0.0).after(Failed(0, error, secondary=False, status=1), 0.0)
        return state.ended_by(state.fault(RootCause(0, 1, error)), 0.0, saved=saved)

    new = replace(SupervisorState.of([[0]], helpers=[], rules=FaultPolicy(max_restarts=9)), **changes)
    first = ended(replace(new, began_at=0.0), first_error, saved=True)
    second = ended(new.following(first, 0.0), "ValueError: empty", saved=False)
    assert second.recovery.of(JOB).is_free == waits


@pytest.mark.parametrize(
    ("error", "has_begun_validation", "ends"),
    [
        (KeyError("label"), True, True),
        (FileNotFoundError("labels.json"), True, True),
        (KeyError("label"), False, False),
        (MemoryError(), True, False),
        (ConnectionResetError("the metric's server"), True, False),
    ],
)
def test_a_validation_that_fails_at_every_restart_ends_the_job_after_three_tries(error, has_begun_validation, ends):
    def ended(state, *events, saved):
        report = report_of(error)
        for event in (Started(0), *events, Failed(0, report.line, secondary=False, status=1, error=report)):
            state = state.after(event, 0.0)
        return state.ended_by(state.fault(state.verdict(10.0)), 10.0, saved=saved)

    new = SupervisorState.of([[0]], helpers=[], rules=FaultPolicy(max_restarts=9))
    first = ended(new, Published(0, FIRST_STEP, ""), saved=True)
    events = [Published(0, VALIDATES, "")] if has_begun_validation else []
    second = ended(new.following(first, 0.0), *events, saved=False)
    third = ended(new.following(second, 0.0), *events, saved=False)
    assert not second.recovery.of(JOB).is_final
    assert (third.recovery.of(JOB).is_final, third.recovery.of(JOB).is_free) == (ends, not ends)


def test_an_edit_of_the_script_its_modules_or_its_config_changes_the_program_and_its_output_does_not(tmp_path):
    files = {"train.py": "import model", "model.py": "import layers", "layers.py": "", "a.yml": "", "log.json": ""}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    plan = SimpleNamespace(command=["python3", "train.py", "--config=a.yml", "log.json"], directory=tmp_path)
    for name, text in files.items():
        before = program_digest(plan)
        (tmp_path / name).write_text(f"{text}\nrate = 2")
        assert (program_digest(plan) == before) == (name == "log.json")


def test_progress_clears_the_errors_and_a_step_clears_the_wait():
    recovery = Recovery(max_restarts=20, wait_s=100.0)
    for night in range(3):
        now = 86400.0 * night
        for fault, when in [(BUG, AFTER_PROGRESS), (BUG, IN_TRAINING), (KILL, AT_START), (BUG, IN_TRAINING)]:
            recovery = recovery.failed(JOB, fault, now, **when)
            assert not recovery.of(JOB).is_final


def test_a_try_that_began_before_the_deadline_is_not_the_last_and_a_new_obstacle_is_waited_for_afresh():
    recovery = FRESH.trains().failed(JOB, KILL, 0.0, worked_s=None).failed(JOB, KILL, 500.0, worked_s=None)
    assert recovery.of(JOB).retry_at == 500.0
    assert recovery.failed(JOB, KILL, 501.0, worked_s=None).of(JOB).is_final
    assert recovery.failed(JOB, NO_FILE, 501.0, worked_s=None).of(JOB).retry_at == 506.0


def test_only_a_save_at_a_later_step_is_progress():
    saves = SavedProgress().after(Save("ck/step-50", 50, is_resumed=True), is_restart=False)
    advances = []
    for path, step, is_resumed in [
        ("ck/50-2", 50, False),
        ("ck/60", 60, False),
        ("ck/70", 70, True),
        ("b/5", 5, False),
    ]:
        saves = saves.after(Save(path, step, is_resumed=is_resumed), is_restart=True)
        advances.append(saves.advances)
    assert advances == [0, 1, 2, 3]


@pytest.mark.parametrize("earlier", [None, Save("ck/step-50", 50)], ids=["failed-before-resuming", "from-the-journal"])
def test_a_restart_that_only_resumes_has_made_no_progress(earlier):
    resumed = SavedProgress(last=earlier).after(Save("ck/step-50", 50, is_resumed=True), is_restart=True)
    assert resumed.advances == 0
    assert resumed.after(Save("ck/step-51", 51), is_restart=True).advances == 1


NO_DATA = Ending(Cause.USAGE_ERROR, "b", is_alone=True, error="no folder", may_pass=True, trained_hosts=AB)


@pytest.mark.parametrize("ending", [NO_DATA._replace(is_alone=False), Ending(Cause.WORKER_LOST, "a")])
def test_replan_waits_for_an_obstacle_without_any_restart(ending):
    state = training()
    now = 0.0
    while True:
        state, decision = state.launched(AB).ended(ending, now)
        if decision.step is not Step.RELAUNCH:
            break
        now += decision.delay_s
    assert (decision.step, now) == (Step.END, state.rules.wait_s)


def test_a_newcomer_that_lacks_memory_is_not_tried_again_at_once():
    full = NO_DATA._replace(host="c", is_borrowed=True, out_of_memory=True)
    state, decision = training().launched(frozenset("abc")).ended(full, 10.0)
    assert decision.step is Step.LEAVE_OUT and not state.recovery.blocked(11.0)


def test_replan_goes_on_without_a_host_whose_disk_is_late_and_tries_it_again():
    added = NO_DATA._replace(new_layout=True, trained_hosts=frozenset("a"))
    state, decision = training().launched(AB).ended(added, 10.0)
    assert decision == Decision(Step.LEAVE_OUT) and state.recovery.blocked(11.0) == {Part(Kind.HOST, "b")}
    state = state.launched(AB, left_out=state.recovery.left_out(11.0)).training(frozenset("a"), 20.0)
    _, decision = state.decide(Situation(AB, left_out=state.recovery.left_out(71.0)), 71.0)
    assert decision.reason == "host b can be retried"
    assert state.launched(AB).ended(added, 9000.0)[1].step is Step.LEAVE_OUT


@pytest.mark.parametrize("cause", [Cause.DEVICE_FAILED, Cause.SCRIPT_FAILED])
def test_a_device_that_fails_twice_is_left_out_alone_and_later_tried_again(cause):
    ending = Ending(cause, "b", devices=(rgpu("b", 3),))
    state = training(max_restarts=2)
    for expected in (set(), {Part(Kind.DEVICE, rgpu("b", 3))}):
        state, decision = state.ended(ending, 1.0)
        assert decision.step is Step.RELAUNCH and state.recovery.left_out(2.0) == expected
    state = state.launched(AB, left_out=state.recovery.left_out(2.0)).training(AB, 60.0)
    _, decision = state.decide(Situation(AB, left_out=state.recovery.left_out(700.0)), 700.0)
    assert decision.reason == "device b:gpu3 can be retried"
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
