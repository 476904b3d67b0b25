"""Helper processes that run beside the workers, such as the coordinator and servers: planning and supervision."""

import signal
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from heturun.launch.cluster_config import this_machine
from heturun.launch.events import Closed, Elastic, Exited, Failed, JobEvent, Lost, Published, Started
from heturun.launch.process_plan import plan_job
from heturun.launch.roles import ROLES, Helper, Role
from heturun.launch.supervisor.elastic_policy import (
    DropServer,
    FaultPolicy,
    RestartHelper,
    SupervisorAction,
    SupervisorState,
)
from heturun.launch.supervisor.root_cause import SETTLE_S, RootCause
from pipeline.cluster.launcher_client import SERVER_LOST, SERVER_RETURNED
from pipeline.errors import UserError
from tests.conftest import thorough
from tests.helpers.heturun_jobs import MARKER, clean_environment, job, program, with_roles
from tests.helpers.netns import two_hosts


def state_with(*helpers: Role, elastic: bool = False) -> SupervisorState:
    """Return the state of a started job with two workers and these helpers, from rank 2 on."""
    made = [Helper(name=f"toy{i}", role=role, rank=2 + i, host="h", workers=2) for i, role in enumerate(helpers)]
    job_state = SupervisorState.of([[0], [1]], helpers=made, rules=FaultPolicy())
    return after(job_state, *map(Started, range(2 + len(helpers))), *([Elastic(0, 1)] if elastic else []), now=0.0)


def after(job_state: SupervisorState, *events: JobEvent, now: float) -> SupervisorState:
    for event in events:
        job_state = job_state.after(event, now)
    return job_state


def exit_events(rank: int, status: int, incarnation: int = 0) -> tuple[JobEvent, JobEvent]:
    return Exited(rank, status, False, incarnation), Closed(rank, incarnation)


def test_failed_helper_ends_the_job_after_its_roles_grace_period() -> None:
    hasty = Role(command=("x",))
    patient = Role(command=("x",), grace_s=9.0)
    job_state = after(state_with(hasty, patient), *exit_events(2, 3), now=1.0)
    assert job_state.verdict(1.0) == RootCause(2, 3, None)
    job_state = after(state_with(hasty, patient), Published(3, "toy1", "here"), *exit_events(3, 3), now=1.0)
    assert (job_state.verdict(9.9), job_state.next_deadline(1.0)) == (None, 10.0)
    assert job_state.verdict(10.0) == RootCause(3, 3, None)


@pytest.mark.parametrize("elastic", [False, True])
def test_lost_helper_is_the_root_cause_of_secondary_worker_failures(elastic: bool) -> None:
    job_state = after(state_with(Role(command=("x",)), elastic=elastic), Published(2, "toy0", "here"), now=0.0)
    lost = [Failed(rank, "toy0 went away", secondary=True) for rank in (0, 1)]
    job_state = after(job_state, *lost, now=1.0)
    assert job_state.verdict(1.1) is None
    assert after(job_state, *exit_events(2, 137), now=1.2).verdict(1.2) == RootCause(2, 137, None)


def test_earlier_worker_failure_is_the_root_cause() -> None:
    job_state = after(state_with(Role(command=("x",))), *exit_events(1, 5), now=1.0)
    assert after(job_state, *exit_events(2, 1), now=1.1).verdict(1.1) == RootCause(1, 5, None)


def orders(job_state: SupervisorState, now: float) -> tuple[SupervisorState, list[SupervisorAction]]:
    return job_state.orders(now)


def test_helper_restarts_up_to_its_roles_limit() -> None:
    job_state = state_with(Role(command=("x",), restarts=1))
    job_state, actions = orders(after(job_state, Exited(2, 137, False), now=1.0), 1.0)
    assert actions == [] and job_state.verdict(1.0) is None
    job_state, actions = orders(after(job_state, Closed(2), now=1.1), 1.1)
    assert actions == [RestartHelper(2, 1, RootCause(2, 137, None))]
    assert orders(after(job_state, *exit_events(2, 1), now=1.2), 1.2)[1] == []  # late events of the first incarnation
    job_state = after(job_state, Started(2, 1), *exit_events(2, 137, 1), now=2.0)
    assert orders(job_state, 2.0)[1] == []
    assert job_state.verdict(2.0) == RootCause(2, 137, None)


def test_helper_is_not_restarted_after_a_usage_error() -> None:
    job_state = after(state_with(Role(command=("x",), restarts=9)), *exit_events(2, 2), now=1.0)
    assert job_state.verdict(1.0) == RootCause(2, 2, None)


def test_helper_restart_waits_for_the_cause_of_its_loss() -> None:
    gone = Lost((2,), "the agent went away", explained=False)
    job_state = after(state_with(Role(command=("x",), restarts=1)), gone, now=1.0)
    assert orders(job_state, 1.0)[1] == []
    assert job_state.next_deadline(1.0) == 1.0 + SETTLE_S
    assert orders(job_state, 1.0 + SETTLE_S)[1] == [RestartHelper(2, 1, RootCause(2, None, "the agent went away"))]


def with_servers(*, copies: int) -> SupervisorState:
    """Return the state of a running job with two workers and three servers, from rank 2 on."""
    made = [Helper(name=f"server{n}", role=ROLES["server"], rank=2 + n, host="h", workers=2) for n in range(3)]
    job_state = SupervisorState.of([[0], [1]], helpers=made, rules=FaultPolicy(), server_copies=copies)
    published = [Published(2 + n, f"server{n}", "here") for n in range(3)]
    return after(job_state, *map(Started, range(5)), *published, Elastic(0, 1), now=0.0)


def test_job_survives_server_losses_while_copies_remain() -> None:
    job_state, actions = orders(after(with_servers(copies=2), *exit_events(3, 137), now=1.0), 1.0)
    assert actions == [DropServer(3, RootCause(3, 137, None))] and job_state.verdict(1.0) is None
    assert orders(job_state, 2.0) == (job_state, [])
    assert after(job_state, *exit_events(0, 0), *exit_events(1, 0), now=2.0).over
    job_state, actions = orders(after(job_state, *exit_events(4, 1), now=2.0), 2.0)
    assert actions == [] and job_state.verdict(2.0) == RootCause(4, 1, None)
    job_state, actions = orders(after(with_servers(copies=3), *exit_events(2, 9), *exit_events(4, 9), now=1.0), 1.0)
    assert [order.rank for order in actions if isinstance(order, DropServer)] == [2, 4] and job_state.verdict(
        1.0
    ) is None


def test_server_declared_lost_counts_although_its_process_lives() -> None:
    """Its process may still exist, frozen. The next server to fail then holds the last copy of some shard."""
    job_state = after(with_servers(copies=2), Published(9, SERVER_LOST, "server0"), now=0.5)
    assert job_state.verdict(0.5) is None
    job_state, actions = orders(after(job_state, *exit_events(3, 137), now=1.0), 1.0)
    assert actions == [] and job_state.verdict(1.0) == RootCause(3, 137, None)


def test_server_restarts_once_declared_lost_and_counts_only_after_rejoining() -> None:
    job_state = replace(with_servers(copies=2), rules=FaultPolicy(max_restarts=1))
    job_state, actions = orders(after(job_state, *exit_events(3, 137), now=1.0), 1.0)
    assert actions == [DropServer(3, RootCause(3, 137, None))]
    job_state, actions = orders(after(job_state, Published(9, SERVER_LOST, "server1"), now=1.2), 1.2)
    assert actions == [RestartHelper(3, 1, RootCause(3, 137, None))]
    job_state = after(job_state, Started(3, 1), Published(3, "server1", "there"), now=2.0)
    assert after(job_state, *exit_events(4, 1), now=2.1).orders(2.1)[0].verdict(2.1) == RootCause(4, 1, None), (
        "it has nothing yet"
    )
    job_state = after(job_state, Published(9, SERVER_RETURNED, "server1"), now=3.0)
    job_state, actions = orders(after(job_state, *exit_events(4, 1), now=3.1), 3.1)
    assert actions == [DropServer(4, RootCause(4, 1, None))] and job_state.verdict(3.1) is None


def test_more_copies_than_servers_are_refused_before_anything_starts() -> None:
    words = ["run", "--kvstore", "dist_async", "--server-replicas", "3"]
    plan = plan_job(this_machine(workers=2, servers=3), None, words, directory="/", env={})
    assert plan.server_copies == 3
    with pytest.raises(UserError, match=r"--server-replicas 3: .* has 2 servers; pass -s 3"):
        plan_job(this_machine(workers=2, servers=2), None, words, directory="/", env={})


def test_helpers_of_all_roles_have_names_and_ranks_of_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(ROLES, "toy", Role(command=("x",), places=lambda cluster, here: [here, "w9"]))
    plan = plan_job(this_machine(workers=3, servers=0), None, ["run"], directory="/", env={})
    assert [(helper.rank, str(helper), helper.where) for helper in plan.helpers] == [
        (3, "the coordinator (localhost)", "localhost/coordinator"),
        (4, "toy0 (localhost)", "localhost/toy0"),
        (5, "toy1 (w9)", "w9/toy1"),
    ]
    assert [node.host for node in plan.all_nodes] == ["localhost", "w9"]


# --- real processes

TOY = """
from pipeline.cluster.launcher_client import LauncherClient
control, name = LauncherClient.from_environment(), os.environ['HETURUN_HELPER']
print('HELPS', os.environ['HETURUN_INCARNATION'], flush=True)
control.publish(name, 'here')
"""
WAIT = "time.sleep(100)"
WORK = """
from pipeline.cluster.launcher_client import LauncherClient
control = LauncherClient.from_environment()
for name in ('toy0', 'toy1'): control.lookup(name, timeout_s=30)
print('WORKS', flush=True)
"""


def toys(code: str, *, places: str = "[here, here]", **rules: object) -> list[str]:
    """Return a heturun command with an extra role of two helpers that run `code`."""
    said = "".join(f", {name}={value!r}" for name, value in rules.items())
    places = f"lambda cluster, here: {places}"
    return with_roles(f"ROLES['toy'] = Role(command={(*program(TOY + code), MARKER)}, places={places}{said})")


@pytest.mark.integration
@pytest.mark.parametrize("on_demand", [False, True])
def test_helpers_start_and_end_with_the_job_and_their_output_is_prefixed(on_demand: bool) -> None:
    with job("-w", "2", "--launcher", "local", code=WORK, starter=toys(WAIT, on_demand=on_demand)) as running:
        assert running.finish(within_s=30) == 0, running.lines
        assert running.left() == []
    assert sorted(running.lines) == sorted(
        ["[localhost/0/0] WORKS", "[localhost/0/1] WORKS", "[localhost/toy0] HELPS 0", "[localhost/toy1] HELPS 0"]
    )


@pytest.mark.integration
def test_a_helper_that_fails_ends_the_job_with_one_line() -> None:
    code = f"if name == 'toy1': sys.exit(3)\n{WAIT}"
    with job("-w", "2", "--launcher", "local", code="time.sleep(100)", starter=toys(code)) as running:
        assert running.finish(within_s=30) == 1, running.lines
        assert running.left() == []
    assert [line for line in running.lines if "HELPS" not in line] == ["heturun: toy1 (localhost) exited with status 3"]


@pytest.mark.integration
def test_restartable_helper_restarts_and_the_job_continues() -> None:
    code = (
        "if name == 'toy1' and os.environ['HETURUN_INCARNATION'] == '0': os.kill(os.getpid(), signal.SIGKILL)\n"
        f"control.publish(name + ' stays', 'yes'); {WAIT}"
    )
    work = f"{WORK}\ncontrol.lookup('toy1 stays', timeout_s=30)"
    with job("-w", "1", "--launcher", "local", code=work, starter=toys(code, restarts=2)) as running:
        assert running.finish(within_s=30) == 0, running.lines
        assert running.left() == []
    assert "[localhost/toy1] HELPS 1" in running.lines
    killed = f"was ended by signal {int(signal.SIGKILL)} (SIGKILL)"
    assert f"heturun: toy1 (localhost) {killed}; it starts again (1 of 2 restarts)" in running.lines


@thorough
@pytest.mark.integration
def test_helpers_run_on_several_hosts_and_end_there(tmp_path: Path) -> None:
    (tmp_path / "two.yml").write_text("nodes: [{host: w0, workers: 1, chief: true}, {host: w1, workers: 1}]")
    starter = toys(WAIT, places="[node.host for node in cluster.nodes]")
    with two_hosts() as hosts:
        command = [*starter, "-c", "two.yml", "-i", str(hosts.key), "--launcher", "ssh", *program(WORK)]
        process = hosts.run_in(
            "w0",
            command,
            cwd=tmp_path,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=clean_environment(),
        )
        try:
            said, _ = process.communicate(timeout=40)
        finally:
            process.kill()
        assert process.returncode == 0, said
        assert {"[w0/toy0] HELPS 0", "[w1/toy1] HELPS 0"} <= set(said.splitlines())
        assert hosts.wait_until_empty() == {}
