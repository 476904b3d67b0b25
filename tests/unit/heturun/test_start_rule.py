"""Sequences of starts, saves and accidents on real records, against a model that knows whose state is whose."""

import json
import random
import shutil
import socket
from contextlib import contextmanager
from dataclasses import dataclass, replace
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
from pipeline.checkpointing.job_link import warning_from_link
from pipeline.checkpointing.manifest import Manifest, to_text
from tests.conftest import thorough
from tests.helpers.local_hosts import write_snapshot

HOSTS = ("w0", "w1")


@dataclass(frozen=True)
class Typed:
    """A command. `resume` is None without that option, "" if it is bare, else the name of a checkpoint."""

    project: str = "a"
    host: str = "w0"
    replan: bool = True
    key: str = ""
    resume: str | None = ""
    afresh: bool = False


@dataclass(eq=False)
class Folder:
    """One --checkpoint directory, wherever it moves."""

    checkpoint_step: int = 0
    checkpoint: str = ""  # the name of the newest one
    job: "Job | None" = None  # has saved here last
    linked: "Job | None" = None  # has taken a snapshot here last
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


@cache
def plan_with(resume):
    flags = [] if resume is None else ["--resume", *([f"ck/{resume}"] if resume else [])]
    return planned(["-w", "1", "--replan", "python3", "-c", "", "--placement", "1x1", "--checkpoint", "ck", *flags])[1]


class Site:
    """Two hosts with their own state directories. The projects lie on a shared disk, or each host has its own."""

    def __init__(self, root, monkeypatch, *, is_shared):
        self.root = root
        self.is_shared = is_shared
        self.host = "w0"
        self.folders = {}
        self.jobs = {}
        self.saves = 0
        self.running = None
        self.refusal = ""
        for name in ("projects", "projects.w1", "keys"):
            (root / name).mkdir()
        monkeypatch.setattr(socket, "gethostname", lambda: self.host)
        monkeypatch.setattr(host_state, "state_roots", lambda environment: [root / self.host])
        monkeypatch.setattr("os.fsync", lambda descriptor: None)

    def log_in(self, host):
        if host != self.host and not self.is_shared:
            (self.root / "projects").rename(self.root / f"projects.{self.host}")
            (self.root / f"projects.{host}").rename(self.root / "projects")
        self.host = host

    @contextmanager
    def visiting(self, host):
        home = self.host
        self.host = host
        yield
        self.host = home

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
        self.running = None
        folder = self.folders.setdefault(self.place(typed.project), Folder())
        plan = replace(plan_with(typed.resume), directory=str(self.directory(typed.project).parent))
        before = self.files()
        work = job = None
        self.refusal = ""
        try:
            if typed.replan:
                key_file = self.root / "keys" / typed.key if typed.key else None
                work = SavedWork(
                    plan, Journal(), print, afresh=typed.afresh, key_file=key_file, ask_hosts=self.ask_hosts
                )
                record = work.find().job
                work.accept()
                job = record and self.jobs[record.run]
            else:
                check_plain_start(plan, afresh=typed.afresh)
        except StartRefused as error:
            self.refusal = str(error)
            assert self.files() == before
            assert not typed.afresh and "--start-afresh" in self.refusal
            assert " of step " in self.refusal and " on w" in self.refusal
            return None

        self.check_rules(typed, folder, job)
        if typed.resume is None and job is None and folder.checkpoint_step:
            return None  # the workers refuse a directory with checkpoints
        step = folder.checkpoint_step if typed.resume is not None else 0
        if job is not None and job.is_ahead:
            step = job.step
        elif job is None and typed.resume:
            step = int(typed.resume.split("-")[1])
        self.launch(typed, folder, work, job, step)
        return step

    def is_owner(self, folder, job):
        """Return whether a folder names a job, and is no copy of a recorded directory that still does."""
        recorded = self.folders.get(self.place(job.typed.project), Folder())
        return folder.linked is job and (recorded is folder or recorded.linked is not job)

    def check_rules(self, typed, folder, job):
        newest = folder.job
        counts = newest is not None and self.is_owner(folder, newest) and folder.checkpoint == newest.checkpoint
        if counts and newest.is_ahead and newest.holders and not typed.afresh:
            is_new_roll_back = bool(typed.resume) and typed.resume != newest.origin
            assert job is (None if is_new_roll_back else newest), "the start goes on below its directory's newest state"
        if job is None:
            return
        has_same_path = typed.project == job.typed.project
        is_asked_for = typed.host != job.typed.host and typed.resume is not None
        is_by_key = bool(typed.key) and (has_same_path or is_asked_for)
        assert self.is_owner(folder, job) or is_by_key, "the start takes another directory's state"
        is_known_here = self.place(job.typed.project) == self.place(typed.project) and typed.host == job.typed.host
        if is_known_here or not is_by_key:
            assert job not in folder.given_up, "the start takes up what was given up"
        assert not typed.afresh

    def launch(self, typed, folder, work, job, step):
        self.directory(typed.project).mkdir(parents=True, exist_ok=True)
        record = None
        if work is not None:
            key = work.key or work.start.key or random.Random(f"{self.saves} {len(self.jobs)}").randbytes(32)
            if work.key_file is not None and work.key is None:
                write_key(work.key_file, key)
            if job is None:
                record = work.new_job(f"{len(self.jobs):04d}")
                job = self.jobs[record.run] = Job(record.run, key, typed, typed.resume)
            else:
                assert key == job.key
                record = replace(work.placed(work.start.job), attempt=work.start.job.attempt + 1)
                job.typed = typed
                folder.given_up -= {job}
        self.running = [typed, folder, work, job, record, step]
        if record is not None and record.saved:
            self.store(record)

    # --- saves

    def store(self, record, *, snapshot_on=()):
        _, _, work, job, _, _ = self.running
        self.running[4] = record
        for host in HOSTS:
            with self.visiting(host):
                state = StateDirectory(job.key, None, run=job.run, warn=pytest.fail)
                state.store(record)
                if host in snapshot_on:
                    shutil.rmtree(state.path / "snapshots", ignore_errors=True)
                    write_snapshot(state.path, record.step, attempt=record.attempt)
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
        self.store(replace(record, has_link=True), snapshot_on=holders)

    def checkpoint(self, steps):
        typed, folder, work, job, record, _ = self.running
        folder.checkpoint_step = self.advance(steps)
        path = self.directory(typed.project) / f"step-{folder.checkpoint_step:08d}-{self.saves}"
        path.mkdir()
        folder.checkpoint = path.name
        (path / "checkpoint.json").write_text(to_text(Manifest(folder.checkpoint_step, {}, {}, "r", "j", self.saves)))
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

    def wipe(self, host):
        print(f"  wipe {host}")
        shutil.rmtree(self.root / host, ignore_errors=True)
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


def test_a_restored_backup_resumes_its_own_checkpoint(site):
    stopped(site, has_checkpoint=True)
    site.copy("a", "backup")
    site.checkpoint(53)
    site.snapshot(62)
    shutil.rmtree(site.directory("a").parent)
    site.move("backup", "a")
    assert site.start(Typed()) == 100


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


def test_an_equal_path_on_another_host_is_refused_with_a_remedy_that_works(tmp_path, monkeypatch):
    site = Site(tmp_path, monkeypatch, is_shared=False)
    stopped(site)
    site.wipe("w0")
    assert site.start(Typed(host="w1")) is None
    assert "step 147 on w1" in site.refusal and "launcher ran on w0" in site.refusal
    key_file = site.refusal.partition("--key-file ")[2].partition(",")[0]
    assert site.start(Typed(host="w1", key=key_file)) == 147


@pytest.mark.parametrize(("key", "step"), [("", 0), ("job.key", 147)])
def test_a_missing_link_means_a_deleted_directory_unless_the_job_has_a_key_file(site, key, step):
    stopped(site, Typed(key=key))
    shutil.rmtree(site.directory("a"))
    site.folders.clear()
    assert site.start(Typed(key=key)) == step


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
def test_a_key_file_continues_under_another_path_only_on_another_host_with_resume(site, host, resume, step):
    stopped(site, Typed(key="job.key"))
    assert site.start(Typed("b", host=host, key="job.key", resume=resume)) == step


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
    ]
    return replace(typed, **{"afresh": False, "resume": "", **rng.choice(choices)})


def play(site, rng, *, starts):
    typed = Typed(key=rng.choice(["", "one.key"]))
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
                assert site.start(typed) is not None, site.refusal

        project = typed.project
        target = rng.choice("abc")
        accident = rng.choice(["none", "none", "move", "copy", "wipe"])
        can_rename = site.directory(project).exists() and not site.directory(target).exists()
        if accident == "wipe":
            site.wipe(rng.choice(HOSTS))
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
