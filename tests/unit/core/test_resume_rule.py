"""The rule for what an attempt resumes."""

import pytest

from pipeline.checkpointing.manifest import ManifestHeader
from pipeline.core.attempt import VARIABLE, Attempt
from pipeline.core.resume_rule import RESTART_VARIABLE, Resume, choose_resume, resume_without_snapshot

LAUNCHES = {
    "first": {},
    "first under --replan": {VARIABLE: Attempt(number=1, job=7).to_json()},
    "restart": {RESTART_VARIABLE: '["ck"]'},
    "early restart": {RESTART_VARIABLE: "[]"},  # before the directory was checked for other runs
    "relaunch": {VARIABLE: Attempt(number=2, job=7, first_pipelines=1).to_json()},
    "early relaunch": {VARIABLE: Attempt(number=2, job=7, first_pipelines=1, resumes=False).to_json()},
}


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ("", Resume.AS_ASKED),
        ("names_other_directory", Resume.AS_ASKED),
        ("owns_checkpoints", Resume.OWN_CHECKPOINT),
        ("owns_checkpoints names_other_directory", Resume.AS_ASKED),
        ("has_snapshot", Resume.SNAPSHOT),
        ("has_snapshot owns_checkpoints", Resume.SNAPSHOT),
        ("has_snapshot names_other_directory", Resume.SNAPSHOT),
        ("has_snapshot has_later_checkpoint", Resume.OWN_CHECKPOINT),
        ("has_snapshot has_later_checkpoint names_other_directory", Resume.OWN_CHECKPOINT),
    ],
)
def test_the_job_s_own_progress_comes_before_what_was_asked(facts, expected):
    assert choose_resume(**dict.fromkeys(facts.split(), True)) is expected


@pytest.mark.parametrize(
    ("checkpoint", "resume", "continuing"),
    [
        ("ck", None, ["restart", "relaunch"]),
        ("ck", "", ["restart", "relaunch"]),
        ("ck", "ck", ["restart", "relaunch"]),
        ("ck", "older", []),
        ("ck", "ck/step-00000002", []),
        ("elsewhere", None, ["relaunch"]),  # a restarted script's second training, or a joined host's own path
        (None, None, []),
    ],
)
def test_only_a_later_attempt_that_owns_its_directory_continues_there(checkpoint, resume, continuing):
    for name, environment in LAUNCHES.items():
        expected = Resume.OWN_CHECKPOINT if name in continuing else Resume.AS_ASKED
        assert resume_without_snapshot(environment, checkpoint=checkpoint, resume=resume) is expected, name


@pytest.mark.parametrize(
    ("run", "number", "step", "is_later"),
    [("a", 4, 10, True), ("a", 5, 20, True), ("a", 3, 20, False), ("a", 4, 9, False), ("b", 5, 20, False)],
)
def test_a_checkpoint_follows_a_snapshot_only_within_its_run_and_not_from_before_a_roll_back(
    run, number, step, is_later
):
    assert ManifestHeader(run, "job", number, step).follows(ManifestHeader("a", "job", 4, 10)) == is_later
