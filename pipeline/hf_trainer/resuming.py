"""Find a Trainer's checkpoints, and distinguish this job's from other jobs', for `core/resume_rule.py`."""

import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from transformers.trainer import TRAINER_STATE_NAME

from pipeline.checkpointing.job_link import MARKER, check_link
from pipeline.checkpointing.visibility import is_listed
from pipeline.core.attempt import Attempt, current_attempt
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.resume_rule import Resume, choose_resume, restart_directories


def mark(checkpoint: str, attempt: Attempt, *, has_ended: bool) -> None:
    """Record which job writes a checkpoint, and whether its training has ended."""
    Path(checkpoint, MARKER).write_text(json.dumps({"job": attempt.job, "has_ended": has_ended}))


def checkpoint_to_resume(given: Any, output_dir: str, snapshot: str | None) -> Any:
    """Return the checkpoint that `train` resumes. `given` is `train`'s argument; True means the newest checkpoint."""
    existing = list(Path(output_dir).glob("checkpoint-*")) if is_listed(output_dir) else []  # rank 0 may yet create it
    rolls_back = 0 < step_of(given) < step_of(_newest(existing))
    if current_attempt(os.environ) is None and not rolls_back:
        check_link(Path(output_dir), os.environ)
    before_restart = {Path(state_directory).parent for state_directory in restart_directories(os.environ)}
    newest_of_job = _newest(path for path in existing if path in before_restart or _own_marker(path))

    # A snapshot is not compared with the checkpoints, since the hosts may not see the same ones.
    source = choose_resume(has_snapshot=snapshot is not None, owns_checkpoints=newest_of_job is not None)
    if source is Resume.SNAPSHOT:
        return snapshot
    if source is Resume.OWN_CHECKPOINT:
        return newest_of_job
    if given is True:
        return _newest(existing) or given
    return given


def has_ended(checkpoint: Any) -> bool:
    """Return whether an earlier attempt of this job wrote `checkpoint` after its last step."""
    return isinstance(checkpoint, str) and bool(_own_marker(Path(checkpoint)).get("has_ended"))


def step_of(checkpoint: Any) -> int:
    """Return the N of a path to checkpoint-N; 0 for any other argument of `train`."""
    if not isinstance(checkpoint, str | os.PathLike):
        return 0
    kind, _, number = Path(checkpoint).name.partition("-")
    return int(number) if kind == "checkpoint" and number.isdecimal() else 0


def is_complete(checkpoint: Path) -> bool:
    """Return whether a checkpoint-N has the file that is written last."""
    return bool(_read(checkpoint / TRAINER_STATE_NAME))


def _newest(checkpoints: Iterable[Path]) -> str | None:
    """Return the complete checkpoint-N with the highest N."""
    steps = {}
    for checkpoint in checkpoints:
        number = checkpoint.name[len("checkpoint-") :]
        if number.isdecimal():
            steps[checkpoint] = int(number)
    for checkpoint in sorted(steps, key=lambda path: -steps[path]):
        if is_complete(checkpoint):
            return str(checkpoint)
    return None


def _own_marker(checkpoint: Path) -> dict[str, Any]:
    """Return a checkpoint's marker if this is a relaunch of the job that wrote it, else {}."""
    attempt = current_attempt(os.environ)
    if attempt is None or not attempt.is_relaunch:
        return {}
    marker = _read(checkpoint / MARKER)
    if marker.get("job") != attempt.job:
        return {}
    return marker


def _read(path: Path) -> dict[str, Any]:
    """Return a JSON object; {} if the file is missing, or its writer was killed."""
    try:
        value = parse_json(path.read_bytes())
    except OSError, ValueError:
        return {}
    return value if isinstance(value, dict) else {}
