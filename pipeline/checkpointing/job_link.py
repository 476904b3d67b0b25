"""DIR/replan-job.json, by which a --checkpoint directory names its unfinished --replan job. Does not import torch.

The launcher writes the file after each snapshot and checkpoint; `heturun/replan/start_rule.py` says what it decides.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from pipeline.checkpointing.directory import find_latest, head_of
from pipeline.checkpointing.visibility import is_listed
from pipeline.core.extra_arguments import START_AFRESH, is_switched_on
from pipeline.core.io.safe_parse import parse_json
from pipeline.errors import UserError

LINK_FILE = "replan-job.json"
# File in checkpoint-N that names the job under --replan, since an output directory may hold other jobs' checkpoints.
MARKER = "heturun_attempt.json"
TRAINER_STATE = "trainer_state.json"  # the file that a Trainer writes last


@dataclass(frozen=True)
class JobLink:
    """The content of replan-job.json, which holds no secret. Release 0.9.0 wrote only the first five fields, once.

    Attributes:
        key_digest, run: the job's identity.
        directory: the real path of the --checkpoint directory when the file was written.
        checkpoint: the name of the directory's newest checkpoint at that time; "" if it had none.
        origin: the real path that the job's first command gave to --resume, or ""; None if release 0.8.0 wrote it.
        step: the step of the job's newest snapshot; 0 if it is unknown.
        host: the launcher's host name.
        key_file: the path of the job's --key-file, or "".
        started_at: when the job began, in seconds since the epoch.
        state_directory: where the launcher's host keeps the job, whatever TMPDIR is at a later start; "" up to 0.10.0.
    """

    key_digest: str
    run: str
    directory: str
    checkpoint: str
    origin: str | None = None
    step: int = 0
    host: str = ""
    key_file: str = ""
    started_at: float = 0.0
    state_directory: str = ""


def read_link(directory: Path) -> JobLink | None:
    """Return the link in a directory; None if it has none, or a damaged one."""
    with suppress(OSError, ValueError):
        return msgspec.convert(parse_json((directory / LINK_FILE).read_bytes()), JobLink)
    return None


def newest_checkpoint(directory: Path) -> Path | None:
    """Return a directory's newest checkpoint, which may be a Trainer's; None if it has none, or cannot be read."""
    with suppress(OSError):  # the workers report a directory that cannot be read
        of_trainer = [path.parent for path in directory.glob(f"checkpoint-*/{TRAINER_STATE}")]
        return find_latest(directory) or max(of_trainer, key=step_of, default=None)
    return None


def step_of(checkpoint: Path) -> int:
    """Return the step of a checkpoint, which for a Trainer's checkpoint-N is N; 0 if it is unknown."""
    kind, _, number = checkpoint.name.partition("-")
    return int(number) if kind == "checkpoint" and number.isdecimal() else head_of(checkpoint).step


def unused_snapshots_warning(directory: Path, snapshots: str) -> str:
    """Return the warning for a command that reads a directory's checkpoint, although `snapshots` are newer."""
    return (
        f"warning: {snapshots} are newer than any checkpoint in {directory}, but this command reads only checkpoints; "
        "to use the snapshots, first continue that job with heturun --replan"
    )


def warning_from_link(directory: Path) -> str | None:
    """Return `unused_snapshots_warning`, if due, for a process without heturun's launcher; it knows only the link."""
    link = _link_to_newer_snapshots(directory)
    if link is None:
        return None
    if not link.step:
        return unused_snapshots_warning(directory, "the snapshots listed by heturun jobs")
    return unused_snapshots_warning(directory, f"the snapshots of step {link.step} on {link.host}")


def check_link(directory: Path, environment: Mapping[str, str]) -> None:
    """Raise `UserError` if a run without --replan would save in a directory whose job has newer snapshots."""
    link = _link_to_newer_snapshots(directory)
    if link is None or not link.step or is_switched_on(environment, START_AFRESH):
        return
    if link.directory == os.path.realpath(directory):  # a copy of the directory has no claim on the job
        raise UserError(
            f"the snapshots of step {link.step} on {link.host} are the newest state of {directory}, but only --replan "
            "reads snapshots; run the command under heturun --replan to resume from them; to train without them, pass "
            f"--start-afresh to heturun, or delete {directory / LINK_FILE}"
        )


def _link_to_newer_snapshots(directory: Path) -> JobLink | None:
    if not is_listed(directory):  # another host may be about to create it
        return None
    link = read_link(directory)
    newest = newest_checkpoint(directory)
    if link is None or link.checkpoint != ("" if newest is None else newest.name):
        return None
    if link.step and newest is not None and step_of(newest) >= link.step:
        return None
    return link
