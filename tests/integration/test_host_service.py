"""The member list and real host services on this machine, with a command that only reports how it was started."""

import json
import secrets
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from heturun.commands.run import planned
from heturun.launch.console import Console
from heturun.launch.journal import Journal
from heturun.launch.process_plan import plan_job
from heturun.launch.supervisor.job import Job, fault_policy
from heturun.replan.host import requests
from heturun.replan.host.keys import read_key, write_key
from heturun.replan.host.state import StateDirectory
from heturun.replan.host.stored_job import key_digest, read_record, record_beside
from heturun.replan.members import Members
from heturun.replan.relay.hub import OPEN
from heturun.replan.saved_work import SavedWork
from pipeline.cluster.secure import channel as wire
from pipeline.cluster.snapshots.handlers import FETCH
from pipeline.core.attempt import VARIABLE, Attempt
from pipeline.core.named_directory import NamedDirectory
from pipeline.errors import UserError
from pipeline.placement import Placement, rcpu
from tests.conftest import thorough
from tests.helpers.heturun_jobs import HETURUN, LIMIT_S, clean_environment
from tests.helpers.local_hosts import wait_until, write_snapshot
from tests.helpers.local_relay import address_of
from tests.helpers.ports import free_port

SCRIPT = """
import json, os, pathlib, sys
if "HETURUN_PROBE" in os.environ:
    path = pathlib.Path(os.environ["HETURUN_PROBE"])
    asked = json.loads(path.read_text())
    problem = None if json.loads(asked["identity"])["model"] == sys.argv[1] else "the model differs"
    path.write_text(json.dumps({"problem": problem, "devices": [[2.0, 3.0]] * asked["workers"]}))
    sys.exit()
from pipeline.cluster.launcher_client import IDENTITY, LauncherClient
control = LauncherClient.from_environment()
control.publish(IDENTITY, json.dumps({"model": sys.argv[1], "schedule": "gpipe"}))
control.lookup(IDENTITY, timeout_s=60)
pathlib.Path("started.json").write_text(json.dumps({"argv": sys.argv, **os.environ}))
"""


class Site:
    """A launcher's directory, a second one for joining hosts, and their temporary directory."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.root = root
        self.stack = stack
        self.key_file = root / "job.key"
        self.notes = list[str]()
        self.port = free_port()

    def members(
        self, model: str = "llama", *, port: int | None = None, afresh: bool = False, **switches: Any
    ) -> Members:
        command = [sys.executable, "script.py", model, "--placement", "1x1"]
        _, self.plan = planned(["-w", "1", "--env", "HF_TOKEN=secret", *command])
        options: dict[str, Any] = {"identity": None, "timeout_s": LIMIT_S, "note": self.notes.append}
        saved_work = SavedWork(self.plan, Journal(), self.notes.append, afresh=afresh, key_file=self.key_file)
        saved_work.find()
        return Members(self.plan, saved_work, listen=port or self.port, **switches, **options)

    def join(self, model: str = "llama", *, key_file: Path | None = None, **variables: str) -> subprocess.Popen[str]:
        options = [f"127.0.0.1:{self.port}", "--key-file", str(key_file or self.key_file)]
        process = subprocess.Popen(
            [*HETURUN, "join", *options, "--", sys.executable, "other.py", model],
            cwd=self.root / "elsewhere",
            env=clean_environment(OWN="yes", **variables),
            stderr=subprocess.PIPE,
            text=True,
        )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def attempt(self, members: Members) -> int:
        """Run one pipeline through all members, and return the attempt's number."""
        number = members.begin_attempt()
        first = self.plan
        placement = Placement("all", tuple((rcpu(member.name, 0),) for member in members.alive()))
        env = {**first.env, VARIABLE: Attempt(number=number, job=1, partitions=((1,) * placement.size,)).to_json()}
        plan = plan_job(members.cluster(), placement, first.command, directory=first.directory, env=env)
        options: dict[str, Any] = {"mpirun": None, "folder": self.root, "rules": fault_policy(None, 0, None)}
        job = Job(plan, members.routes(), Console(plan.processes, None), members=members, **options)
        job.start()
        assert job.conclude(job.run_to_end()) == 0
        return number

    def started(self, directory: str) -> dict[str, Any]:
        return dict(json.loads((self.root / directory / "started.json").read_text()))


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    for name in ("launcher", "elsewhere", "tmp"):
        (tmp_path / name).mkdir()
    (tmp_path / "launcher" / "script.py").write_text(SCRIPT)
    (tmp_path / "elsewhere" / "other.py").write_text(SCRIPT)
    monkeypatch.chdir(tmp_path / "launcher")
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.delenv("HF_TOKEN", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", None)
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def ending(process: subprocess.Popen[str]) -> tuple[int, str]:
    return process.wait(LIMIT_S), process.communicate()[1].splitlines()[-1]


def test_a_host_joins_with_its_own_command_and_leaves_while_others_are_refused(site: Site) -> None:
    with site.members() as members:
        assert stat.S_IMODE(site.key_file.stat().st_mode) == 0o600
        (wrong := site.root / "wrong.key").write_text("ab" * 32)
        stranger = site.join(key_file=wrong)
        other = site.join("bert")
        guest = site.join(HETURUN_TUNNEL="lo")
        site.attempt(members)
        assert ending(other) == (2, "heturun: the launcher refused this host: the model differs")
        wait_until(lambda: len(members.alive()) == 2)
        joined = members.alive()[1]
        assert (joined.name, joined.speeds, joined.memory) == (socket.gethostname(), (2.0,), (3.0,))
        assert [node.tunnel for node in members.cluster().nodes] == [None, "lo"]

        number = site.attempt(members)
        own = site.started("launcher")
        theirs = site.started("elsewhere")
        assert (own["RANK"], own["HF_TOKEN"], own["argv"][0]) == ("0", "secret", "script.py")
        assert (theirs["RANK"], theirs["OWN"], theirs["argv"]) == ("1", "yes", ["other.py", "llama"])
        assert "HF_TOKEN" not in theirs and theirs["HETURUN_ATTEMPT"] == str(number)
        assert Attempt.from_json(theirs[VARIABLE]).schedule == "gpipe"
        link = members.ask("localhost", {"type": "link", "peer": joined.id}, timeout_s=LIMIT_S)
        assert link["latency_s"] > 0 and link["bytes_per_s"] > 1e5
        key = bytes.fromhex(site.key_file.read_text())
        with pytest.raises(requests.Superseded):
            requests.call(joined.address, key, {"type": "ping", "attempt": number - 1}, timeout_s=LIMIT_S)

        guest.send_signal(signal.SIGTERM)
        wait_until(lambda: joined.leaving)
        assert guest.poll() is None and [node.host for node in members.cluster().nodes] == ["localhost"]
        members.release(joined.name)
        assert ending(guest) == (0, "heturun: this host has left the job")
        status, line = ending(stranger)
        assert status == 2 and "rejected this job's key" in line
        members.finished = True
    assert list((site.root / "tmp").iterdir()) == []


@thorough
def test_a_launcher_that_gives_up_while_its_service_dials_leaves_nothing(site: Site) -> None:
    members = site.members()
    members._pending.close()
    thread = threading.Thread(target=members._starter.run, args=(members._own,), kwargs={"local_only": True})
    thread.start()
    wait_until(lambda: list((site.root / "tmp").glob("heturun.*/lock")))
    members._starter.close(5.0)
    thread.join(LIMIT_S)
    assert members._starter.run(members._own, local_only=True) == "the job has ended"
    assert list((site.root / "tmp").iterdir()) == []


def test_a_job_whose_launcher_answers_is_not_taken_over(site: Site) -> None:
    with site.members() as first:
        number = site.attempt(first)
        with pytest.raises(UserError, match="is still running"), site.members(port=free_port()):
            pass
        assert site.attempt(first) == number + 1 and not first.superseded


def test_a_start_waits_for_a_launcher_that_is_ending_and_then_continues_its_job(site: Site) -> None:
    is_asked = threading.Event()
    with ThreadPoolExecutor() as pool:
        with site.members(is_ending=lambda: is_asked.set() or True) as first:
            site.attempt(first)
            first.mark_saved(7)
            starting = pool.submit(site.members, port=free_port())
            assert is_asked.wait(LIMIT_S) and not starting.done()
        with starting.result() as second:
            assert second.saved_step == 7


def test_a_provisional_job_admits_no_host_and_leaves_the_key_files_job_as_it_was(site: Site) -> None:
    with site.members() as old:
        guest = site.join()
        site.attempt(old)
        assert any("joined the job" in line for line in guest.stderr)
        for member in old.alive():
            write_snapshot(Path(member.directory), 152)
        old.mark_saved(152)
        old.paused = True
    assert any("lost the launcher" in line for line in guest.stderr)
    records = [record_beside(site.key_file), *site.root.glob("tmp/heturun.*/job.json")]
    before = [record.read_text() for record in records]

    with site.members(is_provisional=True) as provisional:
        site.attempt(provisional)
        wait_until(lambda: len(provisional._connected) == 2)
        assert len(provisional.alive()) == 1 and not provisional.has_saved
        assert provisional.decide(NamedDirectory()).job.step == 152
    assert [record.read_text() for record in records] == before

    with site.members() as continued:
        assert [member.saved_step for member in continued.alive()] == [152, 152]


@thorough
def test_a_second_launcher_adopts_the_hosts_of_a_silent_one_unless_it_has_another_model(site: Site) -> None:
    thaws = threading.Event()
    site.stack.callback(thaws.set)
    with site.members(is_ending=thaws.wait) as first:  # it does not answer another launcher
        guest = site.join()
        number = site.attempt(first)
        first.remember({"batch": 32})
        wait_until(lambda: len(first.alive()) == 2)
        with (
            pytest.raises(UserError, match=r"unfinished job.*the model differs"),
            site.members("bert", port=free_port()),
        ):
            pass
        assert not first.superseded and len(first.alive()) == 2

        with site.members(port=free_port()) as second:
            assert second.adopted == {"batch": 32} and len(second.alive()) == 2
            wait_until(lambda: first.superseded and not first.alive())
            assert site.attempt(second) > number + 1000
            assert site.started("elsewhere")["HETURUN_ATTEMPT"] == str(second.attempt)
            first._starter.run(first._own, local_only=False)  # as when it tries a lost host again
            assert not first.alive()
            second.finished = True
        assert ending(guest) == (0, "heturun: the job has finished")
    assert list((site.root / "tmp").iterdir()) == []


def test_the_key_for_continuing_outlives_a_launcher_whose_host_has_no_snapshot(site: Site) -> None:
    _, plan = planned(["-w", "1", sys.executable, "script.py", "llama", "--placement", "1x1"])
    saved_work = SavedWork(plan, Journal(), print)
    with Members(plan, saved_work, listen=None, identity=None, timeout_s=LIMIT_S, note=print) as members:
        (line,) = members.how_to_continue()
        directory = Path(members.alive()[0].directory)
    wait_until(lambda: not directory.exists())
    assert f"{directory};" not in line
    site.key_file = Path(line.rpartition("--key-file ")[2])
    assert stat.S_IMODE(site.key_file.stat().st_mode) == 0o600
    with site.members() as members:
        assert Path(members.alive()[0].directory) == directory, "its name follows from the key"
        members.finished = True
    wait_until(lambda: not site.key_file.exists())


def test_a_host_that_starts_first_waits_for_the_launcher_and_asks_to_leave_when_its_terminal_closes(site: Site) -> None:
    write_key(site.key_file, secrets.token_bytes(32))
    site.stack.callback(signal.signal, signal.SIGHUP, signal.signal(signal.SIGHUP, signal.SIG_DFL))  # under nohup
    guest = site.join()
    assert "waiting 600 s" in guest.stderr.readline()
    with site.members(afresh=True) as members:
        site.attempt(members)
        assert any("joined the job" in line for line in guest.stderr)
        guest.stderr.close()
        guest.send_signal(signal.SIGHUP)
        joined = members.alive()[1]
        wait_until(lambda: joined.leaving)
        members.release(joined.name)
        assert guest.wait(LIMIT_S) == 0


def test_a_job_that_starts_afresh_refuses_the_hosts_of_the_old_one_and_keeps_its_snapshots(site: Site) -> None:
    with site.members() as old:
        guest = site.join()
        site.attempt(old)
        assert any("joined the job" in line for line in guest.stderr)
        snapshots = [write_snapshot(Path(member.directory), 152) for member in old.alive()]
        old.mark_saved()
        old.paused = True
    site.notes.clear()
    with site.members(afresh=True) as new:
        assert not new.has_saved
        assert any("starts at step 0" in note for note in site.notes)
        status, line = ending(guest)
        assert status == 2
        assert "it has step 152 of the unfinished job" in line
        new.finished = True
    assert [path.exists() for path in snapshots] == [True, True]


def test_a_waiting_launcher_with_an_old_record_admits_the_host_of_a_later_launcher(site: Site) -> None:
    with site.members() as first:
        site.attempt(first)
        first.mark_saved()
    key = read_key(site.key_file, remedy="")
    old_record = read_record(record_beside(site.key_file), key_digest(key))
    disk = site.root / "disk"
    state = StateDirectory(key, disk, warn=pytest.fail)
    state.store(replace(old_record, attempt=50_000))
    write_snapshot(state.path, 152, attempt=50_000)
    state.close(finished=False)

    with site.members() as third:
        assert third.begin_attempt() < 50_000
        third.awaits_snapshots = True
        site.join(TMPDIR=str(disk))
        wait_until(lambda: third.superseded or len(third.alive()) == 2, LIMIT_S)
        assert not third.superseded
        assert third.alive()[1].saved_step == 152
        assert third.begin_attempt() > 50_000


@pytest.mark.parametrize("relay", [False, True], ids=["direct", "relayed"])
def test_a_host_dials_members_but_no_address_that_a_request_names(site: Site, relay: bool) -> None:
    with site.members(relay=relay) as members, wire.listen(local_only=True) as decoy:

        def ask(kind: str, peer: str, **fields: Any) -> dict[str, Any]:
            request = {"type": kind, "peer": peer, "peers": [peer], "address": address_of(decoy), **fields}
            return members.ask("localhost", request, timeout_s=LIMIT_S)

        guest = site.join()
        site.attempt(members)
        assert any("joined the job" in line for line in guest.stderr)
        joined = members.alive()[1]
        part = {"snapshot": write_snapshot(Path(joined.directory), 7).parent.name, "part": 0}

        assert "not a host of this job" in ask("reach", address_of(decoy))["problem"]
        with pytest.raises(OSError, match="not a host of this job"):
            ask("link", address_of(decoy))
        with pytest.raises(OSError, match="no host has"):
            ask(FETCH, address_of(decoy), **part)

        assert ask("reach", joined.id) == {"problem": None}
        members.release(joined.name)
        assert "not a host of this job" in ask("reach", joined.id)["problem"]
        decoy.setblocking(False)
        with pytest.raises(BlockingIOError):
            decoy.accept()


@thorough
def test_a_relayed_host_waits_for_a_new_launcher_but_opens_no_port_for_one(site: Site) -> None:
    with site.members(relay=True) as first:
        assert f"public address and the port that is mapped to {site.port}" in site.notes[-1]
        assert "--relay" in first.how_to_continue()[0]
        guest = site.join()
        site.attempt(first)
        assert any("joined the job" in line for line in guest.stderr)
        key = read_key(site.key_file, remedy="")
        with closing(wire.connect(f"127.0.0.1:{site.port}", key, timeout_s=LIMIT_S)) as unadmitted:
            request = {"type": OPEN, "token": "", "member": first.alive()[1].id, "service": 0, "attempt": first.attempt}
            assert requests.request(unadmitted, request)["refused"]
        first.superseded = True  # so it ends no service, like a launcher that is killed
    with site.members(relay=True) as second:
        assert [bool(member.starter) for member in second.alive()] == [True, False]
        number = site.attempt(second)
        assert site.started("elsewhere")["HETURUN_ATTEMPT"] == str(number)
        second.paused = True
    with site.members():
        status, line = ending(guest)
        assert status == 2
        assert "start the launcher with --relay" in line
