"""Which job a command finds through its --checkpoint directory, and what a finished job deletes."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from heturun.commands.run import planned
from heturun.launch.journal import Journal, Topic
from heturun.launch.journal_file import NAME as JOURNAL_NAME
from heturun.launch.journal_file import JournalFile
from heturun.replan import checkpoint_link
from heturun.replan.checkpoint_link import CheckpointLink
from heturun.replan.host.state import StateDirectory, saved_states
from heturun.replan.host.stored_job import LINK_FILE, StoredJob, key_digest
from pipeline.checkpointing.manifest import Manifest, to_text
from pipeline.cluster.version_check import version_info
from pipeline.errors import UserError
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
    (folder / "checkpoint.json").write_text(
        json.dumps({"format": 3, "run": "", "job": "", "number": 1, "step": step, "values": {}})
    )


def link_of(flags, notes):
    _, plan = planned(["-w", "1", "--replan", "python3", "my.py", *flags.split()])
    return CheckpointLink.of(plan, notes.append)


def running_job(flags=FLAGS, *, has_snapshot=True, **fields):
    """Return the state directory of a job that has saved, with its service's lock."""
    link = link_of(flags, [])
    job = StoredJob(run="aaaa", saved=True, version=version_info()["edition"], description={"inputs": link.inputs})
    job = replace(job, **{"is_linked": True, "directory": str(link.directory), **fields})
    state = StateDirectory(KEY, None, run=job.run, warn=pytest.fail)
    state.store(job)
    if has_snapshot:
        write_snapshot(state.path, 175)
    link.write(key_digest(KEY), job.run)
    return state


def searched(flags, notes, *, afresh=False):
    link = link_of(flags, notes)
    journal = Journal(flags, JournalFile(Path("ck")))
    try:
        link.find(journal, afresh=afresh)
    finally:
        journal.file.close(is_eventful=False)
    return link


def found(flags=FLAGS, *, afresh=False):
    """Return the name of the job that a command continues, whether it has the key, and what it says."""
    notes = []
    link = searched(flags, notes, afresh=afresh)
    return link.job and link.job.run, link.key == KEY, " ".join(notes)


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
    link = searched(flags, [])
    assert (link.job.run, link.job.step, link.keeps_plan) == ("aaaa", 175, keeps_plan)


@pytest.mark.parametrize(
    ("flags", "difference"), [(FLAGS.removesuffix(" --resume"), "no --resume"), (f"{FLAGS} other", "names .*other")]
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
    assert (run, has_key) == (None, False) and "costs steps 101 to 180" in notes


def test_a_host_with_neither_the_job_nor_a_checkpoint_refuses_unless_the_user_has_deleted_the_job():
    shutil.rmtree("ck/step-00000100")
    running_job().close(finished=False)
    (state,) = saved_states(KEY)
    state.path.rename("elsewhere")
    with pytest.raises(UserError, match=r"has no checkpoint.*--start-afresh"):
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


@pytest.mark.parametrize(("last_written", "run"), [(None, None), ("ck/step-00000100", "aaaa")])
def test_a_repeated_roll_back_goes_back_again_until_it_has_written_a_checkpoint(last_written, run):
    flags = f"{FLAGS} ck/step-00000050"
    running_job(flags, description={"checkpoint": last_written}).close(finished=False)
    assert found(flags)[0] == run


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


def test_a_copy_of_the_directory_has_no_claim_on_the_job():
    running_job().close(finished=False)
    shutil.copytree("ck", "copy")
    assert found(FLAGS.replace("ck ", "copy ")) == (None, False, "")


@pytest.mark.parametrize("text", ["", "[]", "7", json.dumps({"run": "aaaa"})])
def test_a_damaged_file_names_no_job(text):
    Path("ck", LINK_FILE).write_text(text)
    assert found() == (None, False, "")


@pytest.mark.parametrize(("is_linked", "left"), [(True, []), (False, ["aaaa"])])
def test_a_finished_job_deletes_the_snapshots_of_its_directorys_earlier_jobs(is_linked, left):
    running_job(is_linked=is_linked).close(finished=False)
    running_job(run="bbbb", is_linked=is_linked).close(finished=True)
    assert [state.run for state in saved_states(KEY)] == left
