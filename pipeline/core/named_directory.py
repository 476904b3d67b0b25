"""How a worker names its checkpoint directory to the launcher of --replan (`heturun/replan/naming.py`)."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.core.config.output import CheckpointConfig
from pipeline.core.extra_arguments import NAMES_DIRECTORY


class NamedDirectory(NamedTuple):
    """A run's --checkpoint or a Trainer's output_dir, whether the run resumes, and the path given with --resume."""

    path: str | None = None
    resumes: bool = False
    resume_from: str | None = None
    is_trainer: bool = False


def _name(named: NamedDirectory) -> None:
    """If the launcher has started this process only to learn its directory, answer and raise `SystemExit`."""
    answer = os.environ.get(NAMES_DIRECTORY)
    if not answer:
        return
    path, resume_from = (each and os.path.abspath(each) for each in (named.path, named.resume_from))
    Path(answer).write_text(json.dumps(named._replace(path=path or None, resume_from=resume_from or None)))
    raise SystemExit(1)  # not 0, since a shell script would go on as after a training


def name_checkpoint(config: CheckpointConfig, *, evaluates: bool) -> None:
    """Answer the launcher, if it asks, for a run of `fit` or of a script. An evaluation has no directory."""
    if evaluates:
        _name(NamedDirectory())
    _name(NamedDirectory(config.checkpoint, config.resume is not None, config.resume))


def name_output_dir(args: Any, resume_from_checkpoint: object = None) -> None:
    """Answer the launcher, if it asks, for a Trainer with these `TrainingArguments` and this argument of `train`."""
    resumes = bool(resume_from_checkpoint or args.resume_from_checkpoint)
    _name(NamedDirectory(args.output_dir, resumes, is_trainer=True))
