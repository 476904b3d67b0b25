"""Which job a command finds in the records and links of earlier releases, and what a finished job deletes."""

import fcntl
import json
import os
import shutil
import socket
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from heturun.commands.run import planned
from heturun.launch import journal_file
from heturun.launch.journal import Journal, Topic
from heturun.launch.journal_file import NAME as JOURNAL_NAME
from heturun.launch.journal_file import JournalFile
from heturun.replan import saved_work
from heturun.replan.host.keys import write_key
from heturun.replan.host.state import StateDirectory, saved_states
from heturun.replan.host.stored_job import StoredJob, key_digest
from heturun.replan.saved_work import SavedWork, check_plain_start
from pipeline.checkpointing.job_link import LINK_FILE
from pipeline.checkpointing.manifest import Manifest, to_text
from pipeline.cluster.version_check import version_info
from pipeline.core.named_directory import NamedDirectory
from pipeline.errors import UserError
from tests.helpers.local_hosts import wait_until, write_snapshot

KEY = bytes(range(32))
FLAGS = "--placement 1x1 --checkpoint ck --resume"


@pytest.fixture(autouse=True)
def _site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(saved_work, "ENDING_S", 0.0)
    Path("my.py").write_text("import heturun\nheturun.fit(model, data)")
    write_checkpoint(100)


def write_checkpoint(step):
    folder = Path(f"ck/step-{step:08d}")
    folder.mkdir(parents=True)
    (folder / "checkpoint.json").write_text(
        json.dumps({"format": 3, "run": "", "job": "", "number": 1, "step": step, "values": {}})
    )


def plan_of(flags):
    return planned(["-w", "1", "--replan", "python3", "my.py", *flags.split()])[1]


def running_job(flags=FLAGS, *, has_snapshot=True, **fields):
    """Return the state directory of a job that has saved, with its service's lock."""
    work = SavedWork(plan_of(flags), Journal(), print)
    directory = work.command.directory
    job = StoredJob(run="aaaa", saved=True, version=version_info()["edition"], description={"inputs": work.inputs})
    job = replace(job, **{"is_linked": True, "directory": directory, **fields})
    state = StateDirectory(KEY, None, run=job.run, warn=pytest.fail)
    state.store(job)
    if has_snapshot:
        write_snapshot(state.path, 175)
    newest = max((path.name for path in Path("ck").glob("step-*")), default="")
    link = {"key_digest": key_digest(KEY), "run": job.run, "directory": directory, "checkpoint": newest}
    Path("ck", LINK_FILE).write_text(json.dumps({**link, "origin": work.command.origin}))
    return state


def searched(flags, notes, **options):
    journal = Journal(flags, JournalFile(Path("ck")))
    work = SavedWork(plan_of(flags), journal, notes.append, **options)
    try:
        work.find()
        work.accept()
    finally:
        journal.file.close(is_eventful=False)
    return work


def found(flags=FLAGS, *, afresh=False):
    """Return the name of the job that a command continues, whether it has or abandons that job's key, and its notes."""
    notes = []
    start = searched(flags, notes, afresh=afresh).start
    return start.job and start.job.run, start.key == KEY or key_digest(KEY) in start.abandoned, " ".join(notes)


@pytest.mark.parametrize("has_snapshot", [True, False], ids=["here", "only on other hosts"])
@pytest.mark.parametrize("first", [FLAGS, FLAGS.removesuffix(" --resume")])
def test_the_same_command_finds_a_stopped_job_and_no_secret_lies_beside_the_checkpoints(first, has_snapshot):
    running_job(first, has_snapshot=has_snapshot).close(finished=False)
    assert found() == ("aaaa", True, "")
    assert KEY.hex() not in Path("ck", LINK_FILE).read_text()


def test_keywords_of_fit_count_as_flags():
    Path("my.py").write_text("import heturun\nheturun.fit(model, data, checkpoint='ck', resume=True)")
    running_job("--placement 1x1").close(finished=False)
    assert found("--placement 1x1") == ("aaaa", True, "")


@pytest.mark.parametrize(
    ("flags", "fields", "keeps_plan"),
    [
        (FLAGS, {}, True),
        (f"{FLAGS} --timeout 600 --disp-batches 5 --workers 2", {}, True),
        (f"{FLAGS} ck", {}, True),
        (FLAGS, {"version": "0.0.1"}, False),
        (f"{FLAGS} --pipeline gpipe", {}, False),
        (f"{FLAGS} --compressor int8 --epochs 9", {}, False),
    ],
)
def test_another_command_continues_the_job_and_plans_anew_if_its_layout_may_differ(flags, fields, keeps_plan):
    running_job(**fields).close(finished=False)
    work = searched(flags, [])
    assert (work.start.job.run, work.start.job.step, work.keeps_plan) == ("aaaa", 175, keeps_plan)


@pytest.mark.parametrize(
    ("flags", "difference"), [(FLAGS.removesuffix(" --resume"), "no --resume"), (f"{FLAGS} other", "points to .*other")]
)
def test_a_command_that_would_give_up_newer_snapshots_is_refused_and_changes_nothing(flags, difference):
    running_job().close(finished=False)
    with pytest.raises(UserError, match=f"step 175 .*{difference}.*--start-afresh"):
        found(flags)
    assert found(flags, afresh=True) == (None, True, "")
    assert found() == ("aaaa", True, "")


def test_snapshots_that_are_no_newer_than_the_checkpoint_refuse_nothing():
    write_checkpoint(175)
    running_job().close(finished=False)
    assert found(FLAGS.removesuffix(" --resume")) == (None, True, "")


def test_a_job_that_began_from_another_run_continues_with_that_resume_or_a_bare_one():
    running_job(f"{FLAGS} other").close(finished=False)
    assert found(f"{FLAGS} other") == found() == ("aaaa", True, "")


def test_a_host_without_the_job_resumes_the_checkpoint_and_says_which_steps_that_costs():
    running_job().close(finished=False)
    shutil.rmtree(saved_states(KEY)[0].path)
    journal = Journal(FLAGS, JournalFile(Path("ck")))
    journal.file.use_checkpoints()
    journal.add(Topic.FAULT, "training had reached step 180")
    journal.end(1, "training had reached step 180")
    run, has_key, notes = found()
    assert (run, has_key) == (None, False) and "repeats steps 101 to 180" in notes


def test_a_host_with_neither_the_job_nor_a_checkpoint_refuses_unless_the_user_has_deleted_the_job():
    shutil.rmtree("ck/step-00000100")
    running_job().close(finished=False)
    (state,) = saved_states(KEY)
    state.path.rename("elsewhere")
    with pytest.raises(UserError, match=r"contains no checkpoint.*--start-afresh"):
        found()
    Path("elsewhere").rename(state.path)
    state.delete()
    assert found() == (None, False, "")


@pytest.mark.parametrize(
    ("flags", "fields", "reason"),
    [
        (f"{FLAGS} ck/step-00000100", {"description": {"checkpoint": "ck/step-00000100"}}, "goes back"),
        (FLAGS, {"description": {"checkpoint": "ck/step-00000150"}}, "have changed"),  # it was removed by hand
    ],
)
def test_a_chosen_checkpoint_is_resumed_and_the_snapshots_stay(flags, fields, reason):
    running_job(**fields).close(finished=False)
    run, has_key, notes = found(flags)
    assert (run, has_key) == (None, True) and reason in notes and "step 175" in notes
    assert [state.snapshot.step for state in saved_states(KEY)] == [175]


def test_a_checkpoint_that_another_run_has_written_since_holds():
    running_job().close(finished=False)
    write_checkpoint(120)
    assert found()[0] is None


@pytest.mark.parametrize("last_written", [None, "ck/step-00000100"])
def test_a_repeated_roll_back_continues_its_snapshots(last_written):
    flags = f"{FLAGS} ck/step-00000050"
    running_job(flags, description={"checkpoint": last_written}).close(finished=False)
    assert found(flags)[0] == "aaaa"


@pytest.mark.parametrize(("origin", "run"), [("ck/step-00000050", "aaaa"), ("ck/step-00000020", None), ("", None)])
def test_for_a_job_of_0_8_0_the_newest_checkpoint_tells_a_repeated_roll_back_from_a_new_one(origin, run):
    flags = f"{FLAGS} ck/step-00000050"
    manifest = Manifest(100, {"settings": {"resume": origin}}, {}, "", "", 1)
    Path("ck/step-00000100/checkpoint.json").write_text(to_text(manifest))
    running_job(flags, description={"checkpoint": "ck/step-00000100"}).close(finished=False)
    link = json.loads(Path("ck", LINK_FILE).read_text())
    del link["origin"]
    Path("ck", LINK_FILE).write_text(json.dumps(link))
    assert found(flags)[0] == run


@pytest.mark.parametrize("what_runs", ["service", "launcher"])
def test_a_job_that_still_runs_is_not_taken_over(what_runs):
    state = running_job()
    launcher = JournalFile(Path("ck"))
    if what_runs == "launcher":
        state.close(finished=False)
        Path("ck", JOURNAL_NAME).touch()
        assert launcher.take_over()
    run, has_key, notes = found()
    assert (run, has_key) == (None, False) and "is not taken over" in notes
    state.close(finished=False)
    launcher.close(is_eventful=False)


@pytest.mark.parametrize(("touched", "run"), [(None, "aaaa"), (JOURNAL_NAME, None), (".lock", None)])
def test_another_hosts_lock_on_the_journal_counts_only_while_its_job_shows_life(touched, run, monkeypatch):
    def sleep(seconds):
        clock.now += seconds
        if touched is not None:
            os.utime(Path("ck", touched), (clock.now, clock.now))

    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, sleep=sleep)
    monkeypatch.setattr(journal_file, "time", clock)
    monkeypatch.setattr(journal_file, "is_written_on_this_host", lambda path: False)
    running_job().close(finished=False)
    Path("ck/.lock").touch()
    with Path("ck", JOURNAL_NAME).open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert found()[0] == run
        with nullcontext() if touched else pytest.raises(UserError, match="add --replan"):
            check_plain_start(plan_of(FLAGS), afresh=False)


def test_a_launcher_touches_its_journal_while_it_has_nothing_to_write(monkeypatch):
    monkeypatch.setattr(journal_file, "RETRY_S", 0.01)
    path = Path("ck", JOURNAL_NAME)
    path.touch()
    os.utime(path, (0, 0))
    launcher = JournalFile(Path("ck"))
    assert launcher.take_over()
    launcher.start()
    wait_until(lambda: path.stat().st_mtime > 0)
    launcher.close(is_eventful=False)


@pytest.mark.parametrize(
    ("path", "run_of_checkpoint", "run", "warns"),
    [("ck", "77", "aaaa", False), ("ck", "88", None, True), ("other", "77", None, False)],
)
def test_a_job_of_0_10_0_with_a_computed_directory_is_known_by_its_snapshots(path, run_of_checkpoint, run, warns):
    state = running_job(is_linked=False, directory="", origin="", checkpoint="", has_link=False)
    state.store(replace(state.job, description={"checkpoint": "ck/step-00000100"}))
    (snapshot,) = state.path.glob("snapshots/attempt-*")
    (snapshot / "part-0.manifest").write_text(to_text(Manifest(175, {"settings": {"checkpoint": path}}, {}, "77")))
    state.close(finished=False)
    Path("ck", LINK_FILE).unlink()
    Path("ck/step-00000100/checkpoint.json").write_text(to_text(Manifest(100, {}, {}, run_of_checkpoint)))
    notes = []
    start = searched("--placement 1x1", notes, named=NamedDirectory("ck", True)).start
    assert (start.job and start.job.run, "step 175" in "".join(notes)) == (run, warns)


def test_a_copy_of_the_directory_has_no_claim_on_the_job():
    running_job().close(finished=False)
    shutil.copytree("ck", "copy")
    run, has_key, notes = found(FLAGS.replace("ck ", "copy "))
    assert (run, has_key) == (None, False) and "step 175" in notes and "is a copy of" in notes


def test_a_job_that_was_killed_before_it_wrote_its_link_continues_on_its_host():
    running_job(host=socket.gethostname(), origin="", checkpoint="step-00000100", has_link=False).close(finished=False)
    Path("ck", LINK_FILE).unlink()
    assert found() == ("aaaa", True, "")


def test_a_running_job_is_left_to_the_workers_lock_without_replan():
    running_job().close(finished=False)
    with pytest.raises(UserError, match=r"step 175 .*add --replan"):
        check_plain_start(plan_of(FLAGS), afresh=False)
    Path("ck", JOURNAL_NAME).touch()
    launcher = JournalFile(Path("ck"))
    assert launcher.take_over()
    check_plain_start(plan_of(FLAGS), afresh=False)
    launcher.close(is_eventful=False)


@pytest.mark.parametrize("words", ["--start-afresh python3 my.py", "python3 my.py --start-afresh"])
def test_a_start_without_replan_takes_start_afresh(words):
    options, plan = planned(["-w", "1", *words.split(), *FLAGS.split()])
    assert options.start_afresh and "--start-afresh" not in plan.command


def stopped_job_with_key_file(**fields):
    """Leave a job of release 0.9.0 with a key file: it has no link, and only the journal names it."""
    state = running_job(is_linked=False, members=("127.0.0.1:1",), **fields)
    state.close(finished=False)
    write_key(Path("job.key"), KEY)
    Path("ck", LINK_FILE).unlink()
    journal = Journal(FLAGS, JournalFile(Path("ck")))
    journal.file.use_checkpoints()
    journal.add(Topic.NOTE, f"job {saved_states(KEY)[0].name} is new: it starts at step 0")
    journal.end(1, "failed")


@pytest.mark.parametrize("fields", [{}, {"directory": ""}], ids=["0.9.0", "0.8.0"])
def test_an_earlier_releases_job_with_a_key_file_continues_in_its_moved_directory(fields):
    stopped_job_with_key_file(**fields)
    Path("ck").rename("moved")
    flags = FLAGS.replace("ck ", "moved ")
    assert searched(flags, [], key_file=Path("job.key")).start.job.run == "aaaa"


def test_the_job_of_a_key_file_of_0_9_0_is_neither_taken_by_another_directory_nor_forgotten_without_the_file():
    stopped_job_with_key_file(description={"checkpoint": "ck/step-00000100"})
    with pytest.raises(UserError, match=r"step 175 .*belong to --checkpoint \S+/ck, not \S+/other"):
        searched(FLAGS.replace("ck ", "other "), [], key_file=Path("job.key"))
    with pytest.raises(UserError, match=r"step 175 .*does not pass their key file"):
        found()


@pytest.mark.parametrize(("step", "run"), [(180, "aaaa"), (120, None)])
def test_a_key_files_job_goes_on_after_a_checkpoint_that_its_lost_launcher_has_not_recorded(step, run):
    stopped_job_with_key_file(description={"checkpoint": "ck/step-00000100", "attempt": '{"resumes": true}'})
    write_checkpoint(step)
    job = searched(FLAGS, [], key_file=Path("job.key")).start.job
    assert (job and job.run) == run


@pytest.mark.parametrize("text", ["", "[]", "7", json.dumps({"run": "aaaa"})])
def test_a_damaged_file_names_no_job(text):
    Path("ck", LINK_FILE).write_text(text)
    assert found() == (None, False, "")


@pytest.mark.parametrize(
    ("is_linked", "other", "left"), [(True, {}, []), (False, {}, ["aaaa"]), (True, {"directory": "/copy"}, ["aaaa"])]
)
def test_a_finished_job_deletes_the_snapshots_of_its_directorys_earlier_jobs(is_linked, other, left):
    running_job(is_linked=is_linked, **other).close(finished=False)
    running_job(run="bbbb", is_linked=is_linked).close(finished=True)
    assert [state.run for state in saved_states(KEY)] == left


@pytest.mark.parametrize(
    ("flags", "afresh", "left"), [(FLAGS, True, []), ("--placement 1x1 --checkpoint new", False, ["aaaa"])]
)
def test_a_finished_job_with_a_key_of_its_own_deletes_only_the_job_that_it_has_abandoned(flags, afresh, left):
    running_job().close(finished=False)
    job = searched(flags, [], afresh=afresh).new_job("bbbb")
    state = StateDirectory(bytes(32), None, run=job.run, warn=pytest.fail)
    state.store(job)
    state.close(finished=True)
    assert [state.run for state in saved_states(KEY)] == left


def test_a_key_files_job_refuses_a_resume_of_another_run():
    stopped_job_with_key_file(origin="", description={"checkpoint": "ck/step-00000100"})
    with pytest.raises(UserError, match=r"step 175 .*points to \S+/other.*--start-afresh"):
        searched(f"{FLAGS} other", [], key_file=Path("job.key"))


def test_a_key_files_job_that_was_killed_before_it_had_a_directory_is_not_continued():
    state = StateDirectory(KEY, None, warn=pytest.fail)
    state.store(StoredJob(run="aaaa"))
    write_key(Path("job.key"), KEY)
    assert searched(FLAGS, [], key_file=Path("job.key")).start.job is None
    state.close(finished=False)
