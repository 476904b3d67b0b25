"""Sequences of starts, saves and accidents on real records, against a model that knows whose state is whose."""

import io
import json
import random
import shutil
import socket
from contextlib import contextmanager, redirect_stderr
from dataclasses import dataclass, field, replace
from functools import cache

import pytest

from heturun.commands.run import planned
from heturun.launch.journal import Journal
from heturun.replan.host import state as host_state
from heturun.replan.host.keys import write_key
from heturun.replan.host.state import StateDirectory, link_key_file
from heturun.replan.host.stored_job import Claim, key_digest
from heturun.replan.host.survey import local_claims
from heturun.replan.key_record import KeyRecord
from heturun.replan.saved_work import SavedWork, StartRefused, check_plain_start, warning_for_reader
from pipeline.checkpointing.job_link import check_link, warning_from_link
from pipeline.checkpointing.manifest import Manifest, to_text
from pipeline.core.extra_arguments import START_AFRESH
from pipeline.core.named_directory import NamedDirectory
from pipeline.errors import UserError
from tests.conftest import thorough
from tests.helpers.local_hosts import write_snapshot

HOSTS = ("w0", "w1")


@dataclass(frozen=True)
class Typed:
    """A command. `resume` is None without that option, "" if it is bare, else the name of a checkpoint.

    `host` is a machine with its disks, and `pod` changes its name. With the `script` "computed" or "trainer", the
    command shows no directory, and a worker names it.
    """

    project: str = "a"
    host: str = "w0"
    replan: bool = True
    key: str = ""
    resume: str | None = ""
    afresh: bool = False
    pod: str = ""
    script: str = "flags"

    @property
    def host_name(self):
        return self.host + self.pod


@dataclass(eq=False)
class Folder:
    """One --checkpoint directory, wherever it moves."""

    checkpoint_step: int = 0
    checkpoint: str = ""  # the name of the newest one
    job: Job | None = None  # has saved here last
    linked: Job | None = None  # has taken a snapshot here last
    given_up: frozenset = frozenset()  # the jobs after which another command has saved here


@dataclass(eq=False)
class Job:
    """What the model knows of a --replan job. `step` is that of its snapshots, and `holders` still have them."""

    run: str
    key: bytes
    typed: Typed  # its last command
    origin: str | None
    step: int = 0
    holders: frozenset = frozenset()
    checkpoint: str = ""  # the name of its last one
    is_ahead: bool = False  # whether its snapshots are newer than that
    projects: dict = field(default_factory=dict)  # what the record next to each of its key files says


@cache
def plan_with(resume):
    flags = [] if resume is None else ["--resume", *([f"ck/{resume}"] if resume else [])]
    return planned(["-w", "1", "--replan", "python3", "-c", "", "--placement", "1x1", "--checkpoint", "ck", *flags])[1]


@cache
def plan_without_directory():
    return planned(["-w", "1", "--replan", "python3", "-c", "", "--placement", "1x1"])[1]


def write_trainers_checkpoint(directory, step):
    path = directory / f"checkpoint-{step}"
    path.mkdir()
    (path / "trainer_state.json").write_text("{}")
    return path


class Site:
    """Two hosts with their own state directories. The projects lie on a shared disk, or each host has its own."""

    def __init__(self, root, monkeypatch, *, is_shared):
        self.root = root
        self.is_shared = is_shared
        self.folders = {}
        self.jobs = {}
        self.saves = 0
        self.running = None
        self.refusal = ""
        self.notes = ""
        self.pods = dict.fromkeys(HOSTS, "")
        self.tmpdir = "tmp"
        for name in ("projects", "projects.w1", "keys", *HOSTS):
            (root / name).mkdir()
        self.switch_to("w0")
        monkeypatch.setattr(socket, "gethostname", lambda: self.host + self.pods[self.host])
        monkeypatch.setattr(host_state, "state_roots", lambda environment: [root / "disk" / self.tmpdir])
        monkeypatch.setattr("os.fsync", lambda descriptor: None)

    def switch_to(self, host):
        """Both hosts have their own disk under the same path."""
        self.host = host
        (self.root / "disk").unlink(missing_ok=True)
        (self.root / "disk").symlink_to(host)

    def log_in(self, host):
        if host != self.host and not self.is_shared:
            (self.root / "projects").rename(self.root / f"projects.{self.host}")
            (self.root / f"projects.{host}").rename(self.root / "projects")
        self.switch_to(host)

    @contextmanager
    def visiting(self, host):
        home = self.host
        self.switch_to(host)
        yield
        self.switch_to(home)

    def place(self, project):
        return project, "" if self.is_shared else self.host

    def directory(self, project):
        return self.root / "projects" / project / "ck"

    def files(self):
        return {path: path.read_bytes() for path in self.root.rglob("*") if path.is_file()}

    def ask_hosts(self, request):
        (other,) = set(HOSTS) - {self.host}
        with self.visiting(other):
            text = json.dumps([claim.to_values() for claim in local_claims(**request)])
        return [Claim.from_values(values) for values in json.loads(text)]

    # --- a start

    def start(self, typed):
        """Give a command, check both rules, and return the step at which it goes on; None if it is refused."""
        self.log_in(typed.host)
        self.pods[typed.host] = typed.pod
        self.running = None
        folder = self.folders.setdefault(self.place(typed.project), Folder())
        plan = plan_with(typed.resume)
        named = None
        if typed.script != "flags" and typed.replan:
            plan = plan_without_directory()
            resume_from = f"ck/{typed.resume}" if typed.resume else None
            named = NamedDirectory("ck", typed.resume is not None, resume_from, is_trainer=typed.script == "trainer")
        plan = replace(plan, directory=str(self.directory(typed.project).parent))
        before = self.files()
        work = job = None
        self.refusal = ""
        printed = io.StringIO()
        try:
            if typed.replan:
                key_file = self.root / "keys" / typed.key if typed.key else None
                options = {"named": named, "afresh": typed.afresh, "key_file": key_file, "ask_hosts": self.ask_hosts}
                work = SavedWork(plan, Journal(), printed.write, **options)
                record = work.find().job
                work.accept()
                job = record and self.jobs[record.run]
            else:
                with redirect_stderr(printed):
                    check_plain_start(plan, afresh=typed.afresh)
        except StartRefused as error:
            self.refusal = str(error)
            assert self.files() == before
            assert not typed.afresh and "--start-afresh" in self.refusal
            assert " of step " in self.refusal and " on w" in self.refusal
            last = folder.job
            if last is not None and self.is_owner(folder, last) and last.holders:
                is_repeated = typed.replan and typed.key == last.typed.key and typed.resume == ""
                is_repeated = is_repeated and "another run has written" not in self.refusal
                assert not is_repeated, "a repeated command is refused, although its state has survived"
            if not typed.key:
                assert folder.linked is not None, "a directory without a link is refused"
            if not typed.key and typed.replan and folder.linked.holders:
                assert self.is_owner(folder, folder.linked), "a copy is refused"
            return None

        self.notes = printed.getvalue()
        self.check_rules(typed, folder, job)
        if typed.resume is None and job is None and folder.checkpoint_step:
            return None  # the workers refuse a directory with checkpoints
        step = folder.checkpoint_step if typed.resume is not None else 0
        if job is not None and (job.is_ahead or job.checkpoint != folder.checkpoint):
            step = job.step
        elif job is None and typed.resume:
            step = int(typed.resume.split("-")[1])
        self.launch(typed, folder, work, job, step)
        return step

    def is_named_elsewhere(self, folder, job):
        """Return whether a job's recorded directory is another one, is visible from this host, and still names it."""
        recorded = self.folders.get(self.place(job.typed.project), Folder())
        return recorded is not folder and recorded.linked is job

    def is_owner(self, folder, job):
        """Return whether a folder names a job, and is no copy of a recorded directory that still does."""
        return job is not None and folder.linked is job and not self.is_named_elsewhere(folder, job)

    def check_rules(self, typed, folder, job):
        newest = folder.job
        counts = self.is_owner(folder, newest) and folder.checkpoint == newest.checkpoint
        if counts and newest.is_ahead and newest.holders and not typed.afresh:
            is_new_roll_back = bool(typed.resume) and typed.resume != newest.origin
            if typed.script == "trainer" and (typed.key or typed.resume == folder.checkpoint):
                is_new_roll_back = False
            assert job is (None if is_new_roll_back else newest), "the start goes on below its directory's newest state"
        if job is None:
            self.check_warning(typed, folder)
            return
        assert not typed.afresh
        has_old_record = typed.key != job.typed.key and job.projects.get(typed.key) == typed.project
        if not self.is_owner(folder, job) and job.holders and not has_old_record:
            assert typed.key and folder.linked is None, "the start takes another directory's state"
            assert not self.is_named_elsewhere(folder, job), "the start takes the state of another experiment"
            if typed.project != job.typed.project:
                assert typed.host_name != job.typed.host_name and typed.resume is not None
                assert f"/{job.typed.project}/ck" in self.notes and f"/{typed.project}/ck" in self.notes
        if self.is_owner(folder, job) and self.place(job.typed.project) == self.place(typed.project):
            assert job not in folder.given_up or typed.host != job.typed.host, "the start takes up what was given up"

    def check_warning(self, typed, folder):
        """A new job in a copy or in a directory without a link names the newer snapshots that it could know of."""
        if typed.afresh or typed.resume or self.is_owner(folder, folder.linked):
            return
        for job in self.jobs.values():
            is_related = job is folder.linked or job.typed.project == typed.project
            is_visible = job.holders if typed.replan else typed.host in job.holders
            if is_related and is_visible and job.step > folder.checkpoint_step:
                assert "snapshots of step" in self.notes, "the start goes on below newer state without a warning"

    def launch(self, typed, folder, work, job, step):
        self.directory(typed.project).mkdir(parents=True, exist_ok=True)
        record = None
        if work is not None:
            key = work.key or work.start.key or random.Random(f"{self.saves} {len(self.jobs)}").randbytes(32)
            if work.key_file is not None and work.key is None:
                write_key(work.key_file, key)
            if job is None and not typed.key and not self.is_owner(folder, folder.linked):
                assert not work.start.abandoned, "the job would delete another directory's snapshots when it finishes"
            if job is None:
                record = work.new_job(f"{len(self.jobs):04d}")
                job = self.jobs[record.run] = Job(record.run, key, typed, typed.resume)
            else:
                assert key == job.key
                record = replace(work.placed(work.start.job), attempt=work.start.job.attempt + 1)
                job.typed = typed
                folder.given_up -= {job}
            job.projects[typed.key] = typed.project
        self.running = [typed, folder, work, job, record, step]
        if record is not None and record.saved:
            self.store(record)

    # --- saves

    def store(self, record, *, snapshot_on=()):
        _, _, work, job, _, _ = self.running
        self.running[4] = record
        for host in HOSTS:
            with self.visiting(host):
                state = StateDirectory(job.key, None, earlier_root=work.earlier_root, run=job.run, warn=pytest.fail)
                state.store(record)
                if host in snapshot_on:
                    shutil.rmtree(state.path / "snapshots", ignore_errors=True)
                    write_snapshot(state.path, record.step, attempt=record.attempt)
                if host == job.typed.host:
                    work.state_directory = str(state.path)
                if work.key_file is not None and host == job.typed.host:
                    link_key_file(state.path, work.key_file)
                state.close(finished=False)
        KeyRecord(work.key_file, key_digest(job.key), pytest.fail).write(record)

    def advance(self, steps):
        """Train, and let the running command take its directory over from any earlier job."""
        _, folder, _, job, _, _ = self.running
        self.saves += 1
        self.running[5] += steps
        if folder.job not in (None, job):
            folder.given_up |= {folder.job}
        folder.job = job
        return self.running[5]

    def snapshot(self, steps, holders=HOSTS):
        _, folder, work, job, record, _ = self.running
        job.step = self.advance(steps)
        folder.linked = job
        job.checkpoint = folder.checkpoint
        job.is_ahead = True
        job.holders = frozenset(holders)
        record = replace(record, saved=True, step=job.step)
        work.link(record, key_digest(job.key), waits=True)
        self.store(replace(record, has_link=work.is_written), snapshot_on=holders)

    def checkpoint(self, steps):
        typed, folder, work, job, record, _ = self.running
        folder.checkpoint_step = self.advance(steps)
        step = folder.checkpoint_step
        if typed.script == "trainer":
            path = write_trainers_checkpoint(self.directory(typed.project), step)
        else:
            path = self.directory(typed.project) / f"step-{step:08d}-{self.saves}"
            path.mkdir()
            (path / "checkpoint.json").write_text(to_text(Manifest(step, {}, {}, "r", "j", self.saves)))
        folder.checkpoint = path.name
        if job is not None:
            job.is_ahead = False
            job.checkpoint = path.name
            record = replace(record, description={"checkpoint": f"ck/{path.name}"})
            work.link(record, key_digest(job.key), waits=True)
            self.store(record)
        return path.name

    # --- what happens while no job runs

    def move(self, project, target):
        print(f"  move {project} to {target}")
        self.directory(project).parent.rename(self.directory(target).parent)
        self.folders[self.place(target)] = self.folders.pop(self.place(project))

    def copy(self, project, target):
        print(f"  copy {project} to {target}")
        shutil.copytree(self.directory(project).parent, self.directory(target).parent)
        self.folders[self.place(target)] = replace(self.folders[self.place(project)])

    def delete(self, project):
        print(f"  delete {project}")
        shutil.rmtree(self.directory(project).parent)
        del self.folders[self.place(project)]

    def wipe(self, host):
        print(f"  wipe {host}")
        shutil.rmtree(self.root / host)
        (self.root / host).mkdir()
        for job in self.jobs.values():
            job.holders -= {host}


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch, is_shared=True)


def stopped(site, typed=Typed(), *, has_checkpoint=False):
    """Leave a job with snapshots of step 147, and perhaps a checkpoint of step 100, whose name is returned."""
    assert site.start(typed) == 0
    site.snapshot(60)
    name = site.checkpoint(40) if has_checkpoint else None
    site.snapshot(47 if has_checkpoint else 87)
    return name


@pytest.mark.parametrize("key", ["", "job.key"])
def test_a_moved_project_continues_also_when_it_is_moved_back(site, key):
    stopped(site, Typed(key=key))
    site.move("a", "b")
    assert site.start(Typed("b", key=key)) == 147
    site.snapshot(3)
    site.move("b", "a")
    assert site.start(Typed(key=key)) == 150


def test_a_copy_resumes_its_checkpoint_even_after_the_original_has_moved_and_gone_on(site):
    stopped(site, has_checkpoint=True)
    site.copy("a", "copy")
    site.move("a", "b")
    assert site.start(Typed("b")) == 147
    assert site.start(Typed("copy")) == 100


@pytest.mark.parametrize("replan", [True, False])
def test_a_copy_is_warned_with_the_step_and_the_directory_that_continues(site, replan):
    stopped(site)
    site.copy("a", "copy")
    assert site.start(Typed("copy", replan=replan)) == 0
    assert "snapshots of step 147 on w0" in site.notes
    assert site.notes.strip().endswith(f"pass --replan and --resume with --checkpoint {site.directory('a')}")
    site.checkpoint(5)
    assert site.start(Typed()) == 147


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("key", ["", "job.key"])
def test_a_restored_backup_resumes_its_own_checkpoint_wherever_the_discarded_attempt_ran(site, key, host):
    stopped(site, Typed(key=key), has_checkpoint=True)
    site.copy("a", "backup")
    assert site.start(Typed(key=key, host=host)) == 147
    site.snapshot(1)
    site.checkpoint(53)
    site.snapshot(62)
    shutil.rmtree(site.directory("a").parent)
    site.move("backup", "a")
    assert site.start(Typed(key=key)) == 100


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_start_without_replan_is_refused_until_it_gives_the_snapshots_up(site, has_checkpoint):
    stopped(site, has_checkpoint=has_checkpoint)
    assert site.start(Typed(replan=False)) is None
    assert "step 147 on w0" in site.refusal and "add --replan" in site.refusal
    base = site.start(Typed(replan=False, afresh=True))
    assert base == (100 if has_checkpoint else 0)
    site.checkpoint(20)
    assert site.start(Typed(replan=False)) == site.start(Typed()) == base + 20


def test_a_new_key_file_gets_the_key_of_the_directorys_job_which_then_needs_it(site):
    stopped(site, has_checkpoint=True)
    write_key(site.root / "keys/other.key", bytes(32))
    assert site.start(Typed(key="other.key")) is None
    assert site.start(Typed(key="job.key")) == 147
    site.snapshot(3)
    assert site.start(Typed()) is None
    assert f"--key-file {site.root}/keys/job.key" in site.refusal
    assert site.start(Typed(key="job.key", resume=None)) == 150


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_launcher_that_has_lost_its_state_gets_the_job_from_another_host(site, has_checkpoint):
    stopped(site, has_checkpoint=has_checkpoint)
    site.wipe("w0")
    assert site.start(Typed()) == 147
    site.wipe("w0")
    site.wipe("w1")
    assert site.start(Typed()) == (100 if has_checkpoint else None)


@pytest.mark.parametrize("is_shared", [True, False], ids=["deleted", "another disk"])
def test_a_directory_without_a_link_starts_on_another_host_and_is_told_a_remedy_that_works(
    is_shared, tmp_path, monkeypatch
):
    site = Site(tmp_path, monkeypatch, is_shared=is_shared)
    stopped(site)
    site.delete("a")
    assert site.start(Typed(host="w1")) == 0
    assert "warning: " in site.notes and "step 147 on w1" in site.notes
    key_file = site.notes.partition("--key-file ")[2].partition(";")[0]
    site.snapshot(5)
    assert site.start(Typed(host="w1", key=key_file)) is None
    site.move("a", "aside")
    assert site.start(Typed(host="w1", key=key_file)) == 147


@pytest.mark.parametrize(("key", "step"), [("", 0), ("job.key", 147)])
def test_a_missing_link_means_a_deleted_directory_unless_the_job_has_a_key_file(site, key, step):
    stopped(site, Typed(key=key))
    site.delete("a")
    assert site.start(Typed(key=key)) == step


def test_a_key_files_job_does_not_block_its_deleted_directory_for_a_command_without_the_file(site):
    stopped(site, Typed(key="job.key"))
    site.delete("a")
    assert site.start(Typed()) == 0
    assert "step 147" in site.notes and f"--key-file {site.root}/keys/job.key" in site.notes


@pytest.mark.parametrize("key", ["", "job.key"])
def test_the_link_leads_to_the_snapshots_under_another_tmpdir(site, key):
    stopped(site, Typed(key=key))
    site.tmpdir = "of-systemd"
    assert site.start(Typed(key=key)) == 147
    site.snapshot(3, holders=["w0"])
    assert len(list(site.root.glob("w0/*/heturun.*"))) == 1
    site.tmpdir = "of-a-shell"
    assert site.start(Typed(key=key)) == 150


@pytest.mark.parametrize("key", ["", "job.key"])
def test_a_roll_back_applies_and_its_repetition_continues_its_own_snapshots(site, key):
    name = stopped(site, Typed(key=key), has_checkpoint=True)
    site.checkpoint(53)
    site.snapshot(63)
    roll_back = Typed(key=key, resume=name)
    assert site.start(roll_back) == 100
    site.snapshot(27)
    assert site.start(Typed(replan=False)) is None
    assert site.start(roll_back) == site.start(Typed(key=key)) == 127
    site.move("a", "b")
    assert site.start(replace(roll_back, project="b")) == 127


@pytest.mark.parametrize(
    ("host", "resume", "step"), [("w0", None, None), ("w0", "", None), ("w1", None, None), ("w1", "", 147)]
)
def test_a_key_file_continues_a_vanished_directory_only_on_another_host_with_resume(site, host, resume, step):
    stopped(site, Typed(key="job.key"))
    site.delete("a")
    assert site.start(Typed("b", host=host, key="job.key", resume=resume)) == step
    assert ("add --resume" in site.refusal) == ((host, resume) == ("w1", None))


@pytest.mark.parametrize("script", ["flags", "computed", "trainer"])
@pytest.mark.parametrize("host", HOSTS)
def test_a_sweep_with_one_key_file_is_refused_on_any_host_and_its_first_task_continues(site, host, script):
    first = Typed(key="job.key", script=script)
    stopped(site, first, has_checkpoint=script == "trainer")
    assert site.start(replace(first, project="b", host=host)) is None
    assert "one key file per experiment" in site.refusal and "time stamp" in site.refusal
    assert site.start(replace(first, host=host, pod="-requeued")) == 147


def test_a_directory_that_names_another_job_resumes_its_checkpoint_rather_than_the_key_files_job(site):
    stopped(site, Typed(key="job.key"), has_checkpoint=True)
    site.wipe("w0")
    site.wipe("w1")
    assert site.start(Typed("b", key="job.key", afresh=True)) == 0
    site.snapshot(300)
    site.delete("b")
    assert site.start(Typed(host="w1", key="job.key")) == 100
    assert "repeats steps 101 to 147" in site.notes and "snapshots of step 300" in site.notes


TRAINER = Typed(script="trainer")


def stopped_trainer(site, *steps):
    """Leave a Trainer's job with a checkpoint of each of these steps, and with snapshots of step 147."""
    assert site.start(replace(TRAINER, resume=None)) == 0
    for step in (*steps, 147):
        site.snapshot(step - site.running[5])
        if step in steps:
            site.checkpoint(0)
    site.snapshot(0)


@pytest.mark.parametrize(
    ("steps", "resume", "step"),
    [
        ((), None, 147),
        ((50, 100), "", 147),
        ((50, 100), "checkpoint-100", 147),
        ((50, 100), "checkpoint-50", 50),
        ((50, 100), None, None),
        ((50, 100), "../other/checkpoint-100", None),
    ],
)
def test_a_trainer_continues_its_snapshots_unless_it_rolls_back_and_is_otherwise_refused(site, steps, resume, step):
    stopped_trainer(site, *steps)
    assert site.start(replace(TRAINER, resume=resume)) == step
    assert ("resume_from_checkpoint=True" in site.refusal) == (step is None)


@pytest.mark.parametrize("host", HOSTS)
def test_a_trainers_empty_directory_gets_no_link_and_only_the_same_script_continues_its_job(site, host):
    stopped_trainer(site)
    assert list(site.directory("a").iterdir()) == []
    assert site.start(replace(TRAINER, resume=None, host=host, pod="-requeued")) == 147
    work = site.running[2]
    assert work.start.must_match
    assert "but the data differ; restore" in work.find(difference="the data differ").refusal


def test_a_trainer_is_refused_once_another_run_has_saved_and_its_key_continues_the_job(site):
    stopped_trainer(site, 50)
    write_trainers_checkpoint(site.directory("a"), 60)
    assert site.start(TRAINER) is None
    assert "another run has written checkpoint-60" in site.refusal
    key_file = site.refusal.partition("--key-file ")[2].partition(",")[0]
    assert site.start(replace(TRAINER, key=key_file, resume="checkpoint-50")) == 147


def test_a_trainer_resumes_a_checkpoint_that_is_newer_than_its_snapshots(site):
    stopped_trainer(site, 100)
    site.checkpoint(53)
    assert site.start(TRAINER) == 200
    assert site.running[2].start.job is None


@pytest.mark.parametrize("script", ["computed", "trainer"])
def test_a_worker_without_replan_refuses_a_directory_whose_snapshots_are_newer(site, script):
    stopped(site, Typed(script=script), has_checkpoint=True)
    with pytest.raises(UserError, match=r"step 147 on w0 .*--replan.*--start-afresh"):
        check_link(site.directory("a"), {})
    check_link(site.directory("a"), {START_AFRESH: "1"})
    site.copy("a", "copy")
    check_link(site.directory("copy"), {})
    site.checkpoint(1)
    check_link(site.directory("a"), {})


def test_two_experiments_with_one_key_file_each_continue_their_own_job(site):
    stopped(site, Typed(key="job.key"))
    assert site.start(Typed("b", key="job.key", afresh=True)) == 0
    site.snapshot(9)
    assert [site.start(Typed(project, key="job.key")) for project in "aba"] == [147, 9, 147]


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_reader_of_checkpoints_is_warned_while_snapshots_are_newer(site, has_checkpoint, capsys):
    stopped(site, has_checkpoint=has_checkpoint)
    directory = site.directory("a")
    assert "step 147 on w0" in warning_for_reader(directory) and "step 147 on w0" in warning_from_link(directory)
    command = ["python3", "-c", "", "--placement", "1x1", "--checkpoint", str(site.root / "new"), "--resume"]
    check_plain_start(planned(["-w", "1", *command, str(directory)])[1], afresh=False)
    assert "step 147 on w0" in capsys.readouterr().err
    site.checkpoint(1)
    assert warning_for_reader(directory) is warning_from_link(directory) is None


def changed(site, typed, rng):
    """Return a command with one of its parts drawn anew."""
    site.log_in(typed.host)
    checkpoints = sorted(path.name for path in site.directory(typed.project).glob("step-*"))
    choices = [
        {},
        {"project": rng.choice("abc")},
        {"host": rng.choice(HOSTS)},
        {"replan": not typed.replan, "key": ""},
        {"replan": True, "key": rng.choice(["", "one.key", "two.key"])},
        {"resume": None},
        {"resume": rng.choice(checkpoints or [""])},
        {"afresh": True},
        {"project": rng.choice("abc"), "host": rng.choice(HOSTS), "replan": True, "key": "one.key"},  # a sweep's task
    ]
    return replace(rescheduled(typed, rng), **{"afresh": False, "resume": "", **rng.choice(choices)})


def rescheduled(typed, rng):
    return replace(typed, pod=rng.choice([typed.pod, f"-{rng.randrange(1000)}"]))


def play(site, rng, *, starts):
    typed = Typed(key=rng.choice(["", "one.key"]), script=rng.choice(["flags", "computed"]))
    for _ in range(starts):
        print(typed)  # a failure shows the sequence
        step = site.start(typed)
        if step is not None:
            saves = rng.choices(["snapshot", "checkpoint"], [3 * typed.replan, 1], k=rng.randrange(4))
            print(f"  job {site.running[3] and site.running[3].run} goes on at {step}, and saves {saves}")
            for save in saves:
                if save == "snapshot":
                    site.snapshot(rng.randrange(1, 30) * 100 + site.saves, rng.choice([HOSTS, HOSTS[:1], HOSTS[1:]]))
                else:
                    site.checkpoint(rng.randrange(1, 30) * 100)
            is_unattended = typed.resume is not None and not typed.afresh
            if saves and is_unattended:  # the job is killed, and a scheduler repeats its command
                assert site.start(rescheduled(typed, rng)) is not None, site.refusal

        project = typed.project
        target = rng.choice("abc")
        accident = rng.choice(["none", "none", "move", "copy", "wipe", "delete"])
        can_rename = site.directory(project).exists() and not site.directory(target).exists()
        if accident == "wipe":
            site.wipe(rng.choice(HOSTS))
        elif accident == "delete" and site.directory(project).exists():
            site.delete(project)
        elif accident == "move" and can_rename:
            site.move(project, target)
            typed = replace(typed, project=target)
        elif accident == "copy" and can_rename:
            site.copy(project, target)
            typed = replace(typed, project=rng.choice([project, target]))
        typed = changed(site, typed, rng)


@thorough(except_cases=[str(seed) for seed in range(6)])
@pytest.mark.parametrize("seed", range(200))
def test_random_sequences_keep_both_rules(seed, tmp_path, monkeypatch):
    play(Site(tmp_path, monkeypatch, is_shared=seed % 2 == 0), random.Random(seed), starts=12)
