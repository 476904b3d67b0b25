"""The launcher's part in recovery: whole-job restarts, and ending a silent coordinator."""

from dataclasses import replace
from math import inf
from pathlib import Path
from unittest.mock import create_autospec

import pytest

from heturun.launch.events import Failed, JobEvent, Published
from heturun.launch.roles import ROLES, Helper
from heturun.launch.supervisor.control_server import ControlServer
from heturun.launch.supervisor.coordinator_monitor import PROBE_S, REPLACEMENT_START_S, CoordinatorMonitor
from heturun.launch.supervisor.elastic_policy import HelperState
from heturun.launch.supervisor.root_cause import RankStates
from pipeline.cluster.launcher_client import COORDINATOR, COORDINATOR_ALIVE, COORDINATOR_SILENT
from tests.conftest import thorough
from tests.helpers.heturun_jobs import heturun, program

READY = HelperState(
    Helper(name=COORDINATOR, role=ROLES[COORDINATOR], rank=2, host="here", workers=2), RankStates((2,)), ready=True
)


@pytest.mark.parametrize(
    ("reported", "answers", "host_silent_s", "killed"),
    [("0", False, 1.9, True), ("0", True, 0.0, False), ("0", False, 5.0, False), ("7", False, 0.0, False)],
)
def test_a_coordinator_is_killed_only_if_it_ignores_a_probe_that_reached_its_host(
    reported: str, answers: bool, host_silent_s: float, killed: bool
) -> None:
    control = create_autospec(ControlServer, instance=True)
    events = list[JobEvent]()
    control.silent_s.return_value = host_silent_s
    monitor = CoordinatorMonitor(control, 2, events.append)
    monitor.handle(Published(2, COORDINATOR, "x:1"), READY, 0.0)
    monitor.handle(Published(0, COORDINATOR_SILENT, reported), READY, 10.0)
    if answers:
        monitor.handle(Published(2, COORDINATOR_ALIVE, ""), READY, 10.1)
    monitor.check(READY, 10.0 + PROBE_S)
    assert (control.abandon.called, len(events), monitor.deadline) == (killed, killed, inf)


def test_a_replacement_that_hangs_at_its_start_is_killed_and_the_next_one_is_announced() -> None:
    control = create_autospec(ControlServer, instance=True)
    events = list[JobEvent]()
    monitor = CoordinatorMonitor(control, 2, events.append)
    starting = replace(READY, incarnation=1, ready=False)
    monitor.handle(Published(2, COORDINATOR, "x:1"), READY, 0.0)
    monitor.remember({"type": "lost", "pipeline": 1})
    monitor.check(starting, 1.0)
    monitor.check(starting, 1.0 + REPLACEMENT_START_S)
    assert events == [Failed(2, "not ready after 30 s", secondary=False, incarnation=1)]
    control.abandon.assert_called_once_with([2], 1, "kill")
    monitor.handle(Published(2, COORDINATOR, "x:2"), replace(starting, incarnation=2), 40.0)
    control.publish.assert_called_once_with("coordinator after 0", "1 x:2")
    control.push.assert_called_once_with(2, {"type": "lost", "pipeline": 1})


FAILS = """
from pipeline.cluster.launcher_client import LauncherClient
control = LauncherClient.from_environment()
print('STARTED', os.environ.get('HETURUN_RESTART'), flush=True)
if 'saves' in sys.argv:
    control.publish('first step', '')
    control.publish('checkpoint directory', 'ck'); control.publish('last save', '["ck/7", 7, "", false]')
    control.host_clock()
sys.exit(int(sys.argv[1]))
"""


@thorough(except_cases=["words0-*", "words3-*"])
@pytest.mark.integration
@pytest.mark.parametrize(
    ("words", "restarts", "text"),
    [
        (["3", "saves"], ['["ck"]'] * 2, "the job starts again from ck/7 or a later checkpoint (2 of 2 restarts)"),
        (["3", "--checkpoint", "ck"], ["[]"] * 2, "the job starts again from the beginning (1 of 2 restarts)"),
        (["3"], [], "gave up, since --max-restarts needs a --checkpoint"),
        (["2", "--checkpoint", "ck"], [], "exited with status 2"),
    ],
)
def test_a_job_with_checkpoints_starts_again_as_often_as_allowed_but_not_after_a_usage_error_at_its_start(
    tmp_path: Path, words: list[str], restarts: list[str], text: str
) -> None:
    options = ["-w", "1", "--launcher", "local", "--max-restarts", "2", "--log-dir", str(tmp_path)]
    done = heturun(*options, *program(FAILS), *words, cwd=tmp_path)
    assert done.returncode == int(words[0]) and text in done.stderr, done.stderr
    (log,) = tmp_path.glob("*.log")
    assert [line.removeprefix("STARTED ") for line in log.read_text().splitlines()] == ["None", *restarts]
