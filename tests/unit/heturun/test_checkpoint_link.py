"""Which job the same command finds through its --checkpoint directory, and what a finished job deletes."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from heturun.commands.run import planned
from heturun.launch.journal_file import NAME as JOURNAL_NAME
from heturun.launch.journal_file import JournalFile
from heturun.replan import checkpoint_link
from heturun.replan.checkpoint_link import NAME, CheckpointLink
from heturun.replan.host.state import StateDirectory, saved_states
from heturun.replan.host.stored_job import StoredJob, key_digest
from pipeline.cluster.version_check import version_info
from tests.helpers.local_hosts import write_snapshot

KEY = bytes(range(32))
FLAGS = "--placement 1x1 --checkpoint ck --resume"


@pytest.fixture(autouse=True)
def _site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(checkpoint_link, "ENDING_S", 0.0)
    Path("my.py").write_text("import heturun\nheturun.fit(model, data)")
    write_checkpoint(100)


def write_checkpoint(step):
    folder = Path(f"ck/step-{step:08d}")
    folder.mkdir(parents=True)
    (folder / "checkpoint.json").write_text("{}")


def link_of(flags, notes):
    _, plan = planned(["-w", "1", "--replan", "python3", "my.py", *flags.split()])
    return CheckpointLink.of(plan, notes.append)


def running_job(flags=FLAGS, *, has_snapshot=True, **fields):
    """Return the state directory of a job that has saved, with its service's lock."""
    job = StoredJob(run="aaaa", saved=True, version=version_info()["edition"], is_linked=True, description={})
    job = replace(job, **fields)
    state = StateDirectory(KEY, None, run=job.run, warn=pytest.fail)
    state.store(job)
    if has_snapshot:
        write_snapshot(state.path, 175)
    link_of(flags, []).write(key_digest(KEY), job.run)
    return state


def found(flags=FLAGS, *, afresh=False):
    """Return the name of the job that a command continues, whether it has the key, and what it says."""
    notes = []
    link = link_of(flags, notes)
    link.find(JournalFile(Path("ck")), afresh=afresh)
    return link.job and link.job.run, link.key == KEY, " ".join(notes)


@pytest.mark.parametrize("has_snapshot", [True, False], ids=["here", "only on other hosts"])
@pytest.mark.parametrize("first", [FLAGS, FLAGS.removesuffix(" --resume")])
def test_the_same_command_finds_a_stopped_job_and_no_secret_lies_beside_the_checkpoints(first, has_snapshot):
    running_job(first, has_snapshot=has_snapshot).close(finished=False)
    assert found() == ("aaaa", True, "")
    assert KEY.hex() not in Path("ck", NAME).read_text()


def test_keywords_of_fit_count_as_flags():
    Path("my.py").write_text("import heturun\nheturun.fit(model, data, checkpoint='ck', resume=True)")
    running_job("--placement 1x1").close(finished=False)
    assert found("--placement 1x1") == ("aaaa", True, "")


@pytest.mark.parametrize(
    ("flags", "fields", "reason"),
    [
        (FLAGS, {"version": "0.0.1"}, "another version"),
        (f"{FLAGS} --pipeline gpipe", {}, "options or hosts differ"),
        (f"{FLAGS} ck/step-00000100", {}, "options or hosts differ"),
        (FLAGS, {"description": {"checkpoint": "ck/step-00000150"}}, "have changed"),  # it was removed by hand
    ],
)
def test_another_command_resumes_the_checkpoint_says_why_and_keeps_the_snapshots(flags, fields, reason):
    running_job(**fields).close(finished=False)
    run, has_key, notes = found(flags)
    assert (run, has_key) == (None, True) and reason in notes
    assert [state.snapshot.step for state in saved_states(KEY)] == [175]


def test_a_checkpoint_that_another_run_has_written_since_holds():
    running_job().close(finished=False)
    write_checkpoint(120)
    assert found()[0] is None


@pytest.mark.parametrize(("last_written", "run"), [(None, None), ("ck/step-00000100", "aaaa")])
def test_a_repeated_roll_back_goes_back_again_until_it_has_written_a_checkpoint(last_written, run):
    flags = f"{FLAGS} ck/step-00000050"
    running_job(flags, description={"checkpoint": last_written}).close(finished=False)
    assert found(flags)[0] == run


def test_without_resume_or_with_start_afresh_the_job_is_new():
    running_job().close(finished=False)
    assert found(FLAGS.removesuffix(" --resume")) == found(afresh=True) == (None, True, "")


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


def test_a_copy_of_the_directory_has_no_claim_on_the_job():
    running_job().close(finished=False)
    shutil.copytree("ck", "copy")
    assert found(FLAGS.replace("ck ", "copy ")) == (None, False, "")


@pytest.mark.parametrize("text", ["", "[]", "7", json.dumps({"run": "aaaa"})])
def test_a_damaged_file_names_no_job(text):
    Path("ck", NAME).write_text(text)
    assert found() == (None, False, "")


@pytest.mark.parametrize(("is_linked", "left"), [(True, []), (False, ["aaaa"])])
def test_a_finished_job_deletes_the_snapshots_of_its_directorys_earlier_jobs(is_linked, left):
    running_job(is_linked=is_linked).close(finished=False)
    running_job(run="bbbb", is_linked=is_linked).close(finished=True)
    assert [state.run for state in saved_states(KEY)] == left
