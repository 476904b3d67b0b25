"""A job's journal: its file, what a later launcher learns from it, and the closing line and view that it gives."""

import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from queue import Queue

import pytest

from heturun.launch.journal import OUTPUT_LINES_PER_HOUR, Journal, Topic, check_no_twin
from heturun.launch.journal_file import NAME, STEP_NAME, JournalFile
from heturun.launch.supervisor.job import repeated_advice
from heturun.launch.supervisor.job_report import ALL_WORKERS, describe_losses
from heturun.launch.supervisor.job_view import JobView, with_journal
from heturun.top.table import render_lines
from pipeline.errors import UserError
from tests.helpers.heturun_jobs import ROOT
from tests.helpers.local_hosts import wait_until
from tests.unit.train.test_checkpoint_manager import small_disk as small_disk

COMMAND = "python3 train.py --checkpoint ck --resume"


def trained(directory: Path, command: str = COMMAND) -> Journal:
    journal = Journal(command, JournalFile(directory))
    journal.file.use_checkpoints()
    journal.add(Topic.TRAINING, "the first step is done")
    journal.add(Topic.SAVE, "ck/step-00000010")
    return journal


def test_a_journal_moves_to_a_named_directory_with_its_lines_and_learns_that_the_job_has_trained(tmp_path):
    trained(tmp_path).end(143, "ended by SIGTERM")
    journal = Journal(COMMAND, JournalFile(None, out=tmp_path / "out"))
    journal.file.start()
    journal.add(Topic.START, "1 worker on w0")
    journal.move_to(tmp_path, may_adopt=False)
    assert journal.continues
    journal.end(0, "the job succeeded")
    topics = [line.split()[2] for line in (tmp_path / NAME).read_text().splitlines()]
    assert " ".join(topics) == "command training save end command start end"


@pytest.mark.parametrize("found", [[], ["checkpoint-5"]])
def test_a_trainers_directory_gets_the_journal_only_if_it_has_files(found, tmp_path):
    for name in found:
        (tmp_path / name).mkdir()
    journal = Journal(COMMAND, JournalFile(None, out=tmp_path))
    journal.file.output_dir = tmp_path.resolve()
    journal.file.settle()
    journal.end(1, "the job has failed")
    assert (tmp_path / NAME).exists() == bool(found)


def test_the_file_has_a_dated_line_for_each_entry_and_continues_under_the_next_launcher(tmp_path):
    journal = trained(tmp_path)
    journal.add(Topic.FAULT, "KeyError: a\n2026-01-01 00:00:00+00:00 end      \x1b[2Jforged")
    journal.end(143, "ended by SIGTERM")
    trained(tmp_path).end(0, "the job succeeded")
    lines = (tmp_path / NAME).read_text().splitlines()
    assert " ".join(line.split()[2] for line in lines) == "command training save fault end command training save end"
    assert all(re.match(rf"{time.strftime('%Y')}-\d\d-\d\d \d\d:\d\d:\d\d[+-]", line) for line in lines)
    assert "\x1b" not in lines[3] and lines[-1].endswith("status 0: the job succeeded")


@pytest.mark.parametrize(
    ("end", "command", "continues"),
    [
        (None, COMMAND, True),
        ((143, "ended by SIGTERM"), COMMAND, True),
        ((143, "ended by SIGTERM"), f"{COMMAND} --epochs 9", False),
        ((130, "ended by SIGINT"), COMMAND, False),
        ((0, "the job succeeded"), COMMAND, False),
        ((1, "gave up"), COMMAND, False),
    ],
)
def test_the_same_command_continues_a_job_that_was_interrupted_or_lost_its_launcher(tmp_path, end, command, continues):
    journal = trained(tmp_path)
    if end is None:
        journal.file.close(is_eventful=False)
        with (tmp_path / NAME).open("a") as file:
            file.write("2026-03-0")
    else:
        journal.end(*end)
    later = Journal(command, JournalFile(tmp_path))
    later.end(0, "done")
    assert later.continues is continues and later.last_save.text == "ck/step-00000010"
    assert re.match(r"\S{10} \S+ command", (tmp_path / NAME).read_text().splitlines()[-2])


@pytest.mark.parametrize("has_trained", [False, True])
def test_another_command_in_between_changes_nothing_unless_it_has_trained(tmp_path, has_trained):
    trained(tmp_path).end(143, "ended by SIGTERM")
    other = f"{COMMAND} --seed 7"
    between = trained(tmp_path, other) if has_trained else Journal(other, JournalFile(tmp_path))
    between.end(2, "it cannot resume")
    later = Journal(COMMAND, JournalFile(tmp_path))
    later.end(0, "done")
    assert later.continues is not has_trained


def test_a_second_launcher_neither_continues_nor_writes_the_journal_of_one_that_lives(tmp_path):
    trained(tmp_path).end(143, "ended by SIGTERM")
    first = Journal(COMMAND, JournalFile(tmp_path))
    second = Journal(COMMAND, JournalFile(tmp_path))
    second.end(2, "another job is writing to it")
    first.end(0, "done")
    assert first.continues and not second.continues
    assert "another job" not in (tmp_path / NAME).read_text()


def texts(directory: Path, topic: str) -> list[str]:
    return re.findall(rf"^\S+ \S+ {topic} +(.*)", (directory / NAME).read_text(), re.MULTILINE)


def test_the_same_command_is_refused_while_its_launcher_lives_and_two_jobs_never_share_a_file(tmp_path, monkeypatch):
    monkeypatch.setattr("heturun.launch.journal.TWIN_S", 0.0)
    trained(tmp_path).end(143, "ended by SIGTERM")
    first = Journal(COMMAND, JournalFile(tmp_path))
    with pytest.raises(UserError, match="another job is writing to it"):
        check_no_twin(JournalFile(tmp_path), tmp_path, COMMAND)
    check_no_twin(JournalFile(tmp_path), tmp_path, f"{COMMAND} --evaluate")
    Journal("other", JournalFile(None, log_dir=tmp_path)).end(0, "done")
    first.end(0, "done")
    assert texts(tmp_path, "command") == [COMMAND] * 2 and "other" in (tmp_path / "journal-2.txt").read_text()


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_lost_launcher_and_the_steps_that_each_resume_repeats_are_recorded(tmp_path, is_lost):
    journal = trained(tmp_path)
    journal.add_training("the first step is done", program="5f")
    for steps in ([1, 14], [11, 12], [13, 17]):
        journal.add(Topic.START, "")
        for step in steps:
            journal.reach(step)
    if is_lost:
        journal.file.close(is_eventful=False)
        (tmp_path / STEP_NAME).write_text("17")
    else:
        journal.end(130, "ended by SIGINT")
    later = Journal(COMMAND, JournalFile(tmp_path))
    later.reach(13)
    later.end(0, "done")
    assert [re.findall(r"\d+", text) for text in texts(tmp_path, "repeat")] == [["4", "11", "14"], ["5", "13", "17"]]
    assert len(texts(tmp_path, "fault")) == is_lost and later.trained_program == "5f"


def test_every_loss_that_only_the_coordinator_sees_is_a_fault(tmp_path):
    journal = trained(tmp_path)
    journal.known_losses[1] = "a process ended"
    for why in ("a process ended", "silent", "silent"):
        journal.add_helper_output(f"coordinator: pipeline 1 was declared lost: {why}", where="w0")
    journal.end(0, "done")
    assert [text.split()[-1] for text in texts(tmp_path, "fault")] == ["silent", "silent"]


@pytest.mark.integration
@pytest.mark.parametrize("is_freed", [True, False])
def test_a_full_disk_cuts_and_loses_no_line(small_disk, is_freed):
    trained(small_disk).end(143, "ended by SIGTERM")
    (small_disk / "filler").write_bytes(bytes(shutil.disk_usage(small_disk).free))
    journal = Journal(COMMAND, JournalFile(small_disk))
    warnings = Queue()
    journal.file.warn = warnings.put
    journal.add(Topic.FAULT, "x" * 5000)
    journal.file.start()
    assert "No space left" in warnings.get(timeout=20)
    if is_freed:
        (small_disk / "filler").unlink()
    journal.end(0, "done")
    assert texts(small_disk, "fault") == ["x" * 5000] * is_freed
    if not is_freed:
        rescued = Path(warnings.get(timeout=20).split()[-1])
        assert "x" * 5000 in rescued.read_text()
        rescued.unlink()


@pytest.mark.integration
def test_a_job_that_stops_on_a_full_disk_has_lost_no_launcher_and_its_repeated_steps_are_counted(small_disk):
    journal = trained(small_disk)
    journal.reach(190)
    journal.file.start()
    wait_until(lambda: (small_disk / STEP_NAME).exists() and (small_disk / STEP_NAME).read_text())
    (small_disk / "filler").write_bytes(bytes(shutil.disk_usage(small_disk).free))
    warnings = []
    journal.file.warn = warnings.append
    journal.add(Topic.WARNING, "x" * 5000)
    journal.end(143, "ended by SIGTERM")
    Path(warnings[-1].split()[-1]).unlink()
    (small_disk / "filler").unlink()

    later = Journal(COMMAND, JournalFile(small_disk))
    assert later.continues
    later.reach(11)
    later.end(0, "done")
    assert texts(small_disk, "fault") == []
    assert texts(small_disk, "end") == ["status 143: ended by SIGTERM; training had reached step 190", "status 0: done"]
    assert texts(small_disk, "repeat") == ["at least 180 steps are trained again: 11 to 190"]


@pytest.mark.parametrize(("resumed", "saves"), [("step-00000010", 1), ("step-00000017", 2)])
def test_what_the_workers_of_a_lost_launcher_have_saved_gets_its_line_at_the_resume(tmp_path, resumed, saves):
    trained(tmp_path).file.close(is_eventful=False)
    (tmp_path / resumed).mkdir()
    later = Journal(COMMAND, JournalFile(tmp_path))
    later.add_resume(str(tmp_path / resumed))
    later.end(0, "done")
    assert len(texts(tmp_path, "save")) == saves and texts(tmp_path, "save")[-1].endswith(resumed)


def test_a_checkpoint_option_of_an_unknown_program_is_not_made_a_directory(tmp_path):
    journal = Journal(COMMAND, JournalFile(tmp_path / "model.pt", None, tmp_path / "out"))
    journal.add(Topic.RESTART, "again", part=ALL_WORKERS)
    journal.end(1, "gave up")
    assert [str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")] == ["out", f"out/{NAME}"]


def test_lines_wait_while_the_disk_is_not_mounted(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    trained(disk).end(143, "ended by SIGTERM")
    journal = Journal(COMMAND, JournalFile(disk))
    warnings = []
    journal.file.warn = warnings.append
    disk.rename(tmp_path / "unmounted")
    disk.mkdir()
    journal.file.start()
    deadline = time.monotonic() + 20
    while not warnings and time.monotonic() < deadline:
        time.sleep(0.01)
    disk.rmdir()  # nothing was written to the mount point
    (tmp_path / "unmounted").rename(disk)
    journal.end(0, "done")
    assert len(warnings) == 1 and (disk / NAME).read_text().count(COMMAND) == 2


def test_a_script_that_keeps_warning_does_not_flood_the_journal(tmp_path):
    journal = trained(tmp_path)
    for step in range(1000):
        journal.add_output(Topic.WARNING, f"warning: step {step // 2}", where="w0/0/0")
    journal.end(0, "done")
    warnings = re.findall(r"warning: step (\d+)", (tmp_path / NAME).read_text())
    assert warnings == [str(step) for step in range(OUTPUT_LINES_PER_HOUR)]


def test_the_closing_line_names_the_losses_of_all_attempts():
    journal = Journal()
    for topic, part, cause in [
        (Topic.FAULT, "pipeline 0", "killed"),
        (Topic.RESTART, "pipeline 0", ""),
        (Topic.TAKEOVER, "the coordinator", ""),
        (Topic.RESTART, ALL_WORKERS, "a leak"),
        (Topic.FAULT, "pipeline 1", "ECC"),
        (Topic.RESTART, "pipeline 1", ""),
        (Topic.WAIT, "pipeline 1", "no GPU"),
        (Topic.FAULT, "server1 (w1)", ""),
        (Topic.NOTE, "server1 (w1)", ""),
    ]:
        journal.add(topic, "", part=part, cause=cause)
    assert describe_losses(journal.about_parts()).split("; ") == [
        "pipeline 0 (killed), and started it again",
        "all workers (a leak), and started them again",
        "pipeline 1 (ECC)",
        "the coordinator, and replaced it",
    ]


def test_the_closing_line_counts_the_losses_that_it_does_not_list():
    journal = Journal()
    for number in range(11):
        journal.add(Topic.FAULT, "", part=f"pipeline {number}")
    line = describe_losses(journal.about_parts())
    assert line.startswith("pipeline 1; ") and line.endswith("pipeline 10; the journal lists 1 earlier failure")


def test_a_token_stays_out_of_every_entry_and_its_command_continues_also_an_unmasked_journal(tmp_path):
    command = f"{COMMAND} --hub_token hf_abc12345 --run_key step-00000010"
    journal = trained(tmp_path, command)
    journal.add(Topic.FAULT, "ValueError: invalid token hf_abc12345")
    journal.end(143, "ended by SIGTERM")
    text = (tmp_path / NAME).read_text()
    assert "hf_abc" not in text and "--hub_token '***'" in text and "ck/step-00000010" in text

    as_in_older_releases = text.replace("'***'", "hf_abc12345", 1).replace("'***'", "step-00000010")
    for earlier in (text, as_in_older_releases):
        (tmp_path / NAME).write_text(earlier)
        later = Journal(command, JournalFile(tmp_path))
        later.end(0, "done")
        assert later.continues


def test_top_shows_the_faults_and_the_age_of_the_last_checkpoint_also_of_an_earlier_launcher(tmp_path):
    journal = trained(tmp_path)
    journal.add(Topic.FAULT, "pipeline 1 is lost")
    journal.end(143, "ended by SIGTERM")
    later = Journal(COMMAND, JournalFile(tmp_path))
    empty = JobView(command=COMMAND, seconds=1.0, pipelines=(), workers=())
    lines = render_lines(with_journal(empty, later, now=later.last_save.time + 3725))
    later.end(0, "done")
    assert "last checkpoint: ck/step-00000010, 1:02:05 ago" in lines
    assert re.fullmatch(r"1:02:0\d ago: pipeline 1 is lost", lines[-2])


@pytest.mark.parametrize(("given", "repeated"), [("a", "a"), ("abc", "abc"), ("abcde", "ade")])
def test_only_advice_whose_checkpoint_is_still_kept_is_repeated(given, repeated):
    journal = Journal()
    journal.advice += given
    assert repeated_advice(journal) == [f"heturun: {letter}" for letter in repeated]


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd-analyze here")
def test_the_guides_unit_is_valid_waits_for_its_mounts_and_never_restarts_by_itself(tmp_path):
    (unit,) = re.findall(r"```ini\n(.*?)```", (ROOT / "docs/guides/fault-tolerance.md").read_text(), re.DOTALL)
    path = tmp_path / "resnet50.service"
    path.write_text(re.sub(r"ExecStart=\S+", f"ExecStart={sys.executable}", unit))
    done = subprocess.run(["systemd-analyze", "verify", str(path)], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and path.name not in done.stderr, done.stderr
    settings = dict(re.findall(r"^(\w+)=(.*)", unit.replace("\\\n", ""), re.MULTILINE))
    data, checkpoint = (re.search(rf"{flag} (\S+)", settings["ExecStart"])[1] for flag in ("--data", "--checkpoint"))
    assert {data, checkpoint} <= set(settings["RequiresMountsFor"].split())
    assert (settings["Restart"], settings["KillMode"], settings["WantedBy"]) == ("no", "mixed", "multi-user.target")
