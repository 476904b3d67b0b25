"""The hang report: one table shows what every worker was doing, and the rank that hangs is the one to blame."""

from dataclasses import replace
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from heturun.launch.events import Elastic, Exited, Failed, HangReport, Started
from heturun.launch.process_plan import Process
from heturun.launch.supervisor.elastic_policy import FaultPolicy, SupervisorState
from heturun.launch.supervisor.faults import Cause
from heturun.launch.supervisor.hang_report import HangReporter, Places, Standstill, format_hang_report
from heturun.launch.supervisor.hangs import Hang, diagnose
from heturun.launch.supervisor.recovery import JOB, Recovery
from heturun.launch.supervisor.status_poll import StatusPoller
from pipeline.core.actions import parse
from pipeline.core.error_report import ErrorReport
from pipeline.core.worker_status import RECENT_ACTIONS, Activity, WorkerStatus
from pipeline.schedules.pipeline_spec import PipelineSpec
from pipeline.stage.flight_recorder import FlightRecorder
from tests.conftest import ROOT, thorough
from tests.helpers.heturun_jobs import job
from tests.helpers.scripts.tiny_task import even_cut


def flight_recorder(text: str, worker: int = 0) -> FlightRecorder:
    """Return the recorder of one of two workers that has started these actions, one per second."""
    recorder = FlightRecorder(worker, PipelineSpec(stages=2))
    recorder.started.extend((action, float(second)) for second, action in enumerate(parse(text)))
    return recorder


def test_status_is_the_last_started_action_and_the_recent_ones() -> None:
    assert flight_recorder("F0 SA0 RG0").status(32.0) == WorkerStatus("RG0", 30.0, "stage 1", ("F0", "SA0"))
    many = " ".join(f"F{i}" for i in range(40))
    assert flight_recorder(many).status(39.0).before == tuple(f"F{i}" for i in range(39 - RECENT_ACTIONS, 39))
    assert FlightRecorder(0, PipelineSpec(stages=2)).status(5.0).doing == "getting ready"


def test_awaited_peer_follows_from_the_action_and_the_pipeline_spec() -> None:
    whom = {
        text: flight_recorder(text, worker=1).status(0.0).waits_for for text in ("RA3", "SG3", "F3", "N3", "R3", "W3")
    }
    assert whom == {
        "RA3": "stage 0", "SG3": "stage 0", "F3": "", "N3": "the other stages", "R3": "other pipelines",
        "W3": "other pipelines",
    }  # fmt: skip


def process(rank: int) -> Process:
    return Process(rank=rank, pipeline=0, stage=rank, host="w0", device="cpu0", local_rank=rank, env={})


def test_table_has_a_row_for_every_worker_including_unresponsive_ones() -> None:
    report = HangReport(1, {0: WorkerStatus("RG0", 30.0, "stage 1", ("F0", "SA0")), 1: None})
    assert format_hang_report(report, [process(0), process(1), process(2)]) == [
        "timeout on rank 1; status of all workers:",
        "rank  where   action                          for     waiting for  previous actions",
        "0     w0/0/0  RG0                             30.0 s  stage 1      F0 SA0",
        "1     w0/1/0  no reply (hung or unreachable)  -       -            -",
        "2     w0/2/0  not yet training                -       -            -",
    ]


def test_concurrent_timeouts_share_one_poll_and_one_report() -> None:
    reports: list[HangReport] = []
    poller = StatusPoller()
    asked = list[int]()
    reporter = HangReporter(poller, reports.append)

    class FakeChannel:
        def __init__(self, rank: int) -> None:
            self.rank = rank

        def send(self, message: Any) -> None:
            asked.append(self.rank)
            poller.record_reply(self.rank, [{"rank": self.rank, "standing": ["F0", 1.0, "", []]}])

    for rank in (0, 1):
        poller.connected(rank, FakeChannel(rank))  # type: ignore[arg-type]
    noted = [Event(), Event()]
    for rank, event in enumerate(noted):
        reporter.begin(rank, then=event.set)
    assert all(event.wait(60) for event in noted)
    assert (
        asked == [0, 1]
        and len(reports) == 1
        and reports[0].statuses == dict.fromkeys((0, 1), WorkerStatus("F0", 1.0, "", ()))
    )


def still(activity: Activity, seconds: float = 300.0) -> WorkerStatus:
    return WorkerStatus("F7", seconds, "", (), activity, "my.py:8")


def busy_gpu(activity: Activity = Activity.COMPUTES, **begun: int) -> WorkerStatus:
    return still(activity)._replace(is_gpu_busy=True, begun=begun)


WAITS = still(Activity.WAITS)
COMPUTES = still(Activity.COMPUTES)


@pytest.mark.parametrize(
    ("statuses", "blamed"),
    [
        ([WAITS, COMPUTES, WAITS], {1: True}),
        ([COMPUTES, WAITS, COMPUTES], {0: True, 2: True}),
        ([WAITS, None], {1: True}),
        ([WAITS, None, COMPUTES], {2: True}),  # a busy host may be late with one reply
        ([WAITS, still(Activity.LOADS)], {1: False}),
        ([still(Activity.SAVES), WAITS], {0: False}),
        ([WAITS, still(Activity.CALLS_BACK)], {1: False}),
        ([WAITS, WAITS], {}),
        ([COMPUTES, COMPUTES], {}),
        ([None, None], {}),
        ([WAITS, still(Activity.COMPUTES, 2.0)], {}),  # it is working
        ([COMPUTES], {0: True}),
        # Under NCCL, every host waits for its own GPU, wherever that happens to be.
        ([busy_gpu(all=9), busy_gpu(Activity.WAITS, all=7), busy_gpu(Activity.CALLS_BACK, all=9)], {1: True}),
        ([busy_gpu(all=9), busy_gpu(all=9)], {}),
        ([busy_gpu(all=9), None], {1: True}),
        ([busy_gpu(all=9), still(Activity.LOADS)._replace(begun={"all": 8})], {1: False}),
        ([busy_gpu(all=9), still(Activity.SAVES)._replace(begun={"all": 9})], {1: False}),
        ([busy_gpu(a=5), busy_gpu(a=4, b=5), busy_gpu(b=4)], {2: True}),  # stage 1 is behind only since it waits too
        ([WAITS._replace(begun={"a": 4}), busy_gpu(a=4)], {1: True}),
    ],
)
def test_the_ranks_that_keep_the_others_waiting_are_named_and_only_some_devices_are_at_fault(statuses, blamed) -> None:
    hang = diagnose(dict(enumerate(statuses)))
    assert {suspect.rank: suspect.is_device_at_fault for suspect in hang.suspects} == blamed


def two_ranks_after(*events: Any) -> SupervisorState:
    state = SupervisorState.of([[0], [1]], helpers=[], rules=FaultPolicy())
    for event in (Started(0), Started(1), *events):
        state = state.after(event, 400.0)
    return state


ABORT = ["[rank0]: Watchdog caught collective operation timeout: WorkNCCL(SeqNum=9, OpType=ALLREDUCE) ran for 300 s"]
ABORT_OF_2_16 = [
    "[rank0]:[E102 19:16:42.6 WorkNCCL.cpp:379] [TC][rank=0][name=3] Operation timed out after 12568 ms",
    "[rank0]:[E102 19:16:42.6 ProcessGroupNCCL.cpp:720] [TC][rank=0][name=3] Aborting process on rank 0 due to "
    "timeout - timeout watchdog detected operation timeout",
    "Fatal Python error: Aborted",
]
LOST_PEER = Failed(0, "...", secondary=True, status=1, error=ErrorReport("Connection closed", ("RuntimeError",)))
GPU_1_HANGS = HangReport(None, {0: busy_gpu(all=9), 1: busy_gpu(all=8)})


@pytest.mark.parametrize(
    ("events", "output", "ranks"),
    [
        ([GPU_1_HANGS, Exited(0, 134, killed=False)], ABORT, [1]),
        ([Exited(0, 134, killed=False)], ABORT, []),
        ([GPU_1_HANGS, Exited(0, 134, killed=False)], ABORT_OF_2_16, [1]),
        ([Exited(0, 134, killed=False)], ABORT_OF_2_16, []),
        ([LOST_PEER, HangReport(1, {0: still(Activity.OTHER), 1: COMPUTES})], [], [1]),
        ([GPU_1_HANGS, Exited(0, 134, killed=False), HangReport(None, {1: WAITS})], ABORT, [1]),
    ],
)
def test_a_healthy_rank_that_gives_up_is_not_blamed(events, output, ranks) -> None:
    state = two_ranks_after(*events)
    verdict = state.with_hang(state.verdict(410.0), 410.0, lambda rank: output)
    assert verdict.hang.ranks == ranks
    assert state.fault(verdict, lambda rank: output).cause is Cause.WORKER_LOST


@pytest.mark.parametrize(("other", "ranks"), [(Activity.WAITS, [0]), (Activity.COMPILES, [0, 1])])
def test_a_rank_that_compiles_is_named_with_the_option_and_its_device_is_not_at_fault(other, ranks):
    compiling = WorkerStatus("F0", 60.0, "", (), Activity.COMPILES, "subprocess.py:1196")
    hang = diagnose({0: compiling, 1: compiling._replace(activity=other)}, timed_out=1)
    assert hang.ranks == ranks
    for suspect in hang.suspects:
        assert (
            "is still compiling" in suspect.finding
            and "--timeout" in suspect.finding
            and not suspect.is_device_at_fault
        )


def test_a_rank_that_is_killed_or_raises_during_a_standstill_is_still_the_cause() -> None:
    error = Failed(0, "...", secondary=False, status=1, error=ErrorReport("Read timed out", ("TimeoutError",)))
    for failure in (Exited(0, 137, killed=False), error):
        state = two_ranks_after(GPU_1_HANGS, failure)
        assert state.with_hang(state.verdict(410.0), 410.0).hang is None


def test_another_pipelines_loss_does_not_charge_a_device_again() -> None:
    hang = diagnose({0: WAITS, 1: COMPUTES})
    assert hang.seen_by([1]) == hang != Hang()
    assert [(suspect.rank, suspect.is_device_at_fault) for suspect in hang.seen_by([0]).suspects] == [(1, False)]


def reported_after(standstill: Standstill, since: float, *activities: Activity) -> list[int]:
    """Return after how many seconds without a step there are reports."""
    times = []
    for seconds in range(1, 300):
        statuses = {rank: still(activity, seconds) for rank, activity in enumerate(activities)}
        if standstill.to_report(statuses, since + seconds) is not None:
            times.append(seconds)
    return times


@pytest.mark.parametrize(("step_s", "reports"), [(0.01, [20]), (4.0, [120]), (60.0, [])])
def test_a_standstill_is_reported_once_after_many_usual_steps(step_s: float, reports: list[int]) -> None:
    standstill = Standstill(0.0)
    for step in range(1, 11):
        standstill.stepped(step, step * step_s)
    assert reported_after(standstill, 10 * step_s, Activity.WAITS, Activity.COMPUTES) == reports


def test_a_start_a_validation_the_scripts_own_work_and_a_pause_that_has_passed_before_get_no_report() -> None:
    standstill = Standstill(0.0)
    assert reported_after(standstill, 0.0, Activity.WAITS, Activity.COMPUTES) == []
    for step in range(1, 11):
        standstill.stepped(step, 400.0)
    assert standstill.to_report({0: WAITS, 1: still(Activity.UNKNOWN, 0.1)}, 700.0) is None
    assert reported_after(standstill, 400.0, Activity.OTHER, Activity.OTHER) == []
    assert standstill.to_report({0: still(Activity.OTHER), 1: None}, 425.0) is None
    assert standstill.to_report({0: None, 1: None}, 425.0) is None
    assert standstill.to_report({0: still(Activity.SAVES), 1: WAITS}, 425.0) == 25
    standstill.stepped(1000, 430.0)
    assert reported_after(standstill, 430.0, Activity.SAVES, Activity.WAITS) == [60]


STUCK = """
from pipeline.cluster.launcher_client import LauncherClient
from pipeline.core.worker_status import WorkerStatus
control = LauncherClient.from_environment()
control.add_status_provider(lambda: {"rank": rank, "standing": WorkerStatus("RG7", 3.0, "stage 1", ("F7", "SA7"))})
control.publish(str(rank), "here")
control.lookup(str(1 - rank), timeout_s=60)
if rank == 0:
    control.overdue()
    control.failed("PeerLost: stage 1 does not answer", secondary=True)
    sys.exit(1)
time.sleep(600)
"""


@pytest.mark.integration
def test_the_table_is_printed_before_the_job_ends() -> None:
    with job("-w", "2", "--launcher", "local", code=STUCK) as running:
        assert running.finish(within_s=60) == 1
        text = "\n".join(running.lines)
    assert text.index("status of all workers") < text.index("stage 1 does not answer")
    rows = [line for line in running.lines if "RG7" in line]
    assert [row.split()[1] for row in rows] == ["0", "1"] and all(row.endswith("stage 1      F7 SA7") for row in rows)


@pytest.mark.integration
@thorough
def test_frozen_stage_is_reported_as_not_replying(tmp_path: Path) -> None:
    """The previous stage reports that it is waiting for the frozen one."""
    timeout_s = 30.0  # also limits the wait for a rank that is still importing torch
    values = f'{{"placement": "2x1", "epochs": 500, "timeout": {timeout_s}, "partition": "{even_cut(2)}"}}'
    code = f"""
sys.path.insert(0, {str(ROOT)!r})
from tests.helpers.scripts import tiny_task as tiny
from pipeline.train.loop.fit_loop import FitLoop
if rank == 1:
    updated = FitLoop.after_update
    def freeze(self, microbatch):
        updated(self, microbatch)
        if microbatch > 20:
            os.kill(os.getpid(), signal.SIGSTOP)
    FitLoop.after_update = freeze
sys.argv = ["tiny.py", {str(tmp_path)!r}, {values!r}, "{{}}"]
tiny.main()
"""
    with job("-w", "2", "--launcher", "local", code=code, more=("--placement", "2x1")) as running:
        assert running.finish(within_s=240) != 0
    rows = {line.split()[1]: line for line in running.lines if line.startswith("heturun: ") and "localhost/" in line}
    assert rows.keys() == {"0", "1"}, "\n".join(running.lines)
    assert "stage 1" in rows["0"] and "no reply" in rows["1"], running.lines


def test_ranks_that_move_on_between_polls_do_not_stand_still_unless_they_spin() -> None:
    def unchanged(activity: Activity, lines: str) -> list[bool]:
        places = Places()
        polls = [{0: WorkerStatus("U3", 30.0, "", (), activity, line), 1: None} for line in lines]
        return [places.are_unchanged(statuses) for statuses in polls]

    assert unchanged(Activity.OTHER, "abbcccc") == [False] * 5 + [True] * 2
    assert unchanged(Activity.WAITS, "abc") == unchanged(Activity.COMPUTES, "abc") == [False, False, True]


@pytest.mark.parametrize(
    ("waited_s", "computed_s", "blamed"),
    [(30, 12, []), (30, 28, [1]), (75, 30, [1]), (75, 12, [])],  # 75: other ranks' progress has extended the wait
)
def test_only_a_rank_that_has_been_still_for_about_the_timeout_is_blamed(waited_s, computed_s, blamed) -> None:
    statuses = [still(Activity.WAITS, waited_s), still(Activity.COMPUTES, computed_s)]
    assert diagnose({rank: s._replace(timeout_s=30) for rank, s in enumerate(statuses)}, timed_out=0).ranks == blamed


CALLS_BACK = still(Activity.CALLS_BACK)
WATCHDOG = Failed(0, "no progress for 3000 s (10 times --timeout) at the line above", secondary=False, status=1)


def failed_attempts(statuses: list[WorkerStatus], saves: list[bool]) -> list[bool]:
    """Return whether each attempt is the last, if all time out before their first step and some have saved."""
    recovery = Recovery(max_restarts=20).trains()
    are_final = []
    for attempt, saved in enumerate(saves):
        now = 4000.0 * attempt
        state = SupervisorState.of([[0], [1]], helpers=[], rules=FaultPolicy(max_restarts=20))
        state = replace(state, recovery=recovery.without_timeouts() if saved else recovery)
        for event in (Started(0), Started(1), HangReport(0, dict(enumerate(statuses))), WATCHDOG):
            state = state.after(event, now)
        fault = state.fault(state.with_hang(state.verdict(now + 10), now + 10))
        recovery = state.ended_by(fault, now / 100, saved=saved).recovery
        are_final.append("raise --timeout" in recovery.of(JOB).why_not)
    return are_final


@pytest.mark.parametrize("statuses", [[CALLS_BACK, WAITS], [CALLS_BACK, CALLS_BACK]])
def test_the_third_timeout_in_the_users_code_since_a_save_ends_the_job(statuses) -> None:
    assert failed_attempts(statuses, [True, False, True, False, False]) == [False, False, False, False, True]


def test_other_timeouts_let_an_outage_pass() -> None:
    assert not any(failed_attempts([still(Activity.LOADS), WAITS], [False] * 6))


def test_the_timeouts_of_an_elastic_jobs_pipelines_count_together_and_those_of_one_moment_once() -> None:
    state = SupervisorState.of([[rank] for rank in range(6)], helpers=[], rules=FaultPolicy())
    for event in (*map(Started, range(6)), Elastic(0, 1)):
        state = state.after(event, 0.0)
    for now, ranks in [(3000.0, [0, 1, 2]), (6000.0, [3]), (9000.0, [4])]:
        assert state.verdict(now) is None
        statuses = {rank: CALLS_BACK if rank in ranks else WAITS for rank in range(ranks[0], 6)}
        for event in (HangReport(ranks[0], statuses), *(WATCHDOG._replace(rank=rank) for rank in ranks)):
            state = state.after(event, now)
        state, _ = state.orders(now + 10, lambda rank: ())
    verdict = state.verdict(9010.0)
    assert "raise --timeout" in state.ended_by(state.fault(verdict), 9010.0, saved=False).recovery.of(JOB).why_not
