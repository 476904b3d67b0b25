"""The hang report: after a timeout, one table shows what every worker was doing."""

from __future__ import annotations

from pathlib import Path
from threading import Event
from typing import Any

import pytest

from heturun.launch.events import HangReport
from heturun.launch.process_plan import Process
from heturun.launch.supervisor.hang_report import HangReporter, format_hang_report
from heturun.launch.supervisor.status_poll import StatusPoller
from pipeline.core.actions import parse
from pipeline.core.worker_status import RECENT_ACTIONS, WorkerStatus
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
