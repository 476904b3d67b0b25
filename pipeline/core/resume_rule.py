"""What an attempt resumes, under --max-restarts and --replan, for `fit`, the scripts and Trainer.

    the first that applies                                             it resumes
    a snapshot, and an intact checkpoint that was written after it     OWN_CHECKPOINT
    a snapshot                                                         SNAPSHOT
    checkpoints that are this job's, unless --resume names others      OWN_CHECKPOINT
    otherwise                                                          AS_ASKED

A job never resumes by itself from a directory that holds another run. The launcher chooses among snapshots
(`cluster/snapshots/plan.py`), and `checkpointing/selection.py` among the checkpoints of a directory.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from enum import Enum, auto

from pipeline.core.attempt import current_attempt

CHECKPOINT_DIRECTORY = "checkpoint directory"  # key under which the workers publish one, once it is theirs
RESTART_VARIABLE = "HETURUN_RESTART"  # under --max-restarts: those of the earlier attempts, as a JSON list


class Resume(Enum):
    """Where an attempt takes its state from."""

    AS_ASKED = auto()  # what the script names, if anything
    OWN_CHECKPOINT = auto()  # the job's newest, if it has written any
    SNAPSHOT = auto()


def choose_resume(
    *,
    has_snapshot: bool = False,
    has_later_checkpoint: bool = False,
    owns_checkpoints: bool = False,
    names_other_directory: bool = False,
) -> Resume:
    """Apply the module's table.

    Args:
        owns_checkpoints: an earlier attempt has saved in the job's directory, or has found it free of other runs.
        names_other_directory: --resume does. The run then finds its own checkpoints as a requeued job does.
    """
    if has_snapshot:
        return Resume.OWN_CHECKPOINT if has_later_checkpoint else Resume.SNAPSHOT
    if owns_checkpoints and not names_other_directory:
        return Resume.OWN_CHECKPOINT
    return Resume.AS_ASKED


def resume_without_snapshot(environment: Mapping[str, str], *, checkpoint: str | None, resume: str | None) -> Resume:
    """Choose for a run with these values of --checkpoint and --resume, from what the launcher says of its attempt."""
    attempt = current_attempt(environment)
    if attempt is None:
        is_owned = str(checkpoint) in restart_directories(environment)
    else:
        is_owned = attempt.is_relaunch and attempt.resumes  # not by its path, which may differ between hosts
    return choose_resume(
        owns_checkpoints=checkpoint is not None and is_owned, names_other_directory=resume not in (None, "", checkpoint)
    )


def restart_directories(environment: Mapping[str, str]) -> list[str]:
    """Return the value of `RESTART_VARIABLE`."""
    return list(json.loads(environment.get(RESTART_VARIABLE, "[]")))
