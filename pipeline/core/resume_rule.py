"""What an attempt resumes, under --max-restarts and --replan, for `fit`, the scripts and Trainer.

    the first condition that holds                                     the attempt resumes
    a snapshot, and an intact checkpoint that was written after it     OWN_CHECKPOINT
    a snapshot                                                         SNAPSHOT
    checkpoints that are this job's, unless --resume names others      OWN_CHECKPOINT
    otherwise                                                          AS_ASKED

A job never resumes by itself from a directory that holds another run. The launcher chooses among snapshots
(`cluster/snapshots/plan.py`), and `checkpointing/selection.py` among the checkpoints of a directory.
"""

import json
import re
from collections.abc import Mapping
from enum import Enum, auto
from pathlib import PurePath
from typing import NamedTuple

from pipeline.core.attempt import current_attempt

CHECKPOINT_DIRECTORY = "checkpoint directory"  # key under which the workers publish a directory that they own
RESTART_VARIABLE = "HETURUN_RESTART"  # under --max-restarts: JSON list of earlier attempts' checkpoint directories
LAST_SAVE = "last save"  # key of the latest `Save`
ADVICE = "advice"  # key of a warning that names a checkpoint to go back to; that checkpoint is kept
KEPT_FOR_ADVICE = 3  # most checkpoints kept for such warnings in a directory: the first and the latest
SHARED_DIRECTORY = "shared directory"  # key that is set once all hosts have seen the same --checkpoint directory
# The remedy of every refused bare --resume. The launcher goes by it, since an error loses its class between ranks.
START_NEW_RUN = "to start a new run, use a new --checkpoint directory"


class Save(NamedTuple):
    """A checkpoint that a job has written or, with `is_resumed`, resumes. `run` is "" for a Trainer's checkpoint."""

    path: str
    step: int
    run: str = ""
    is_resumed: bool = False

    def is_among(self, runs: Mapping[str, str]) -> bool:
        """Return whether the checkpoint is in its directory, was set aside as damaged, or was replaced by a later one.

        Args:
            runs: the names in the directory, each with the run of its manifest; "" if it has none that can be read.

        >>> save = Save("ck/step-00000040", 40, "7a")
        >>> save.is_among({"step-00000030": "7a"}), save.is_among({"damaged-step-00000040": ""})
        (False, True)
        """
        kind, _, _ = PurePath(self.path).name.partition("-")  # "step", or a Trainer's "checkpoint"
        for name, run in runs.items():
            match = re.match(rf"(?:damaged-)?{re.escape(kind)}-(\d+)", name)
            is_same_run = not self.run or run in ("", self.run)
            if match is not None and int(match[1]) >= self.step and is_same_run:
                return True
        return False

    def to_json(self) -> str:
        return json.dumps(self)

    @classmethod
    def from_json(cls, text: str) -> Save:
        path, step, run, is_resumed = json.loads(text)
        return cls(str(path), int(step), str(run), bool(is_resumed))


class Resume(Enum):
    """Where an attempt takes its state from."""

    AS_ASKED = auto()  # what the script names, if anything
    OWN_CHECKPOINT = auto()  # the job's newest checkpoint, if it has written any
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
        names_other_directory: --resume names another directory. The run then finds its checkpoints like a requeued job.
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
        is_owned = attempt.is_relaunch and attempt.resumes  # not decided by the path, which may differ between hosts
    return choose_resume(
        owns_checkpoints=checkpoint is not None and is_owned, names_other_directory=resume not in (None, "", checkpoint)
    )


def restart_directories(environment: Mapping[str, str]) -> list[str]:
    """Return the value of `RESTART_VARIABLE`."""
    return list(json.loads(environment.get(RESTART_VARIABLE, "[]")))
