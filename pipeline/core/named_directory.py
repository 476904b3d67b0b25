"""How a worker names its checkpoint directory to the launcher of --replan (`heturun/replan/naming.py`)."""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

from pipeline.core.attempt import current_attempt
from pipeline.core.config.output import CheckpointConfig
from pipeline.core.limits import MAX_TIMEOUT_S
from pipeline.core.progress import ProgressDeadline
from pipeline.errors import PeerLost

NAMING_RANK = "naming rank"  # key: the rank that the launcher asks for the directory
NAMED = "named directory"  # key: that rank's `NamedDirectory`
MAY_BEGIN = "may begin"  # key: the launcher has no earlier job to continue in place of this one
OUTPUT_DIR = "output dir"  # key: a Trainer's directory, which any launcher's journal must not be the first to enter


class NamedDirectory(NamedTuple):
    """A run's --checkpoint or a Trainer's output_dir, whether the run resumes, and the path given with --resume."""

    path: str | None = None
    resumes: bool = False
    resume_from: str | None = None
    is_trainer: bool = False


class _Launcher(Protocol):
    def publish(self, key: str, value: str) -> None: ...
    def lookup(self, key: str, *, timeout_s: float) -> str: ...
    def peek(self, keys: Sequence[str]) -> list[str]: ...


class _Worker(Protocol):
    """The part of `World` that naming needs."""

    rank: int
    timeout_s: float

    @property
    def control(self) -> _Launcher | None: ...


def name_checkpoint(config: CheckpointConfig, world: _Worker, *, evaluates: bool) -> None:
    """Name the directory of a run of `fit` or of a script; see `_name`. An evaluation has no directory."""
    named = NamedDirectory()
    if not evaluates:
        named = NamedDirectory(config.checkpoint, config.resume is not None, config.resume)
    _name(named, world)


def name_output_dir(args: Any, resume_from_checkpoint: object, world: _Worker) -> None:
    """Name the directory of a Trainer with these `TrainingArguments` and this argument of `train`; see `_name`."""
    if world.rank == 0 and world.control is not None:
        world.control.publish(OUTPUT_DIR, os.path.realpath(args.output_dir))
    resume = resume_from_checkpoint or args.resume_from_checkpoint
    resume_from = os.fspath(resume) if isinstance(resume, str | os.PathLike) else None
    _name(NamedDirectory(args.output_dir, bool(resume), resume_from, is_trainer=True), world)


def _name(named: NamedDirectory, world: _Worker) -> None:
    """Answer the launcher if it asks this rank, and wait until it lets the run begin. All ranks call it.

    Raises:
        PeerLost: the rank that is asked has not answered in time.
    """
    control = world.control
    if control is None or current_attempt(os.environ) is None:
        return
    naming_rank, may_begin = control.peek([NAMING_RANK, MAY_BEGIN])
    if naming_rank == str(world.rank):
        path, resume_from = (os.path.abspath(each) if each else None for each in (named.path, named.resume_from))
        control.publish(NAMED, json.dumps(named._replace(path=path, resume_from=resume_from)))
    if may_begin or not naming_rank:
        return
    deadline = ProgressDeadline(world.timeout_s)
    while not _is_published(control, NAMED, within_s=deadline.poll_s):
        if deadline.expired():
            raise PeerLost(
                f"rank {naming_rank} has not started training within {world.timeout_s:g} s; use a longer --timeout"
            )
    control.lookup(MAY_BEGIN, timeout_s=MAX_TIMEOUT_S)  # each of the launcher's waits for hosts has its own deadline


def _is_published(control: _Launcher, key: str, *, within_s: float) -> bool:
    with suppress(TimeoutError):
        return bool(control.lookup(key, timeout_s=within_s))
    return False
