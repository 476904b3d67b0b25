"""Which checkpoint a Trainer resumes from: the one that the script names, or that of this job's earlier attempts."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from transformers.trainer import TRAINER_STATE_NAME

from pipeline.core import job_restart
from pipeline.core.attempt import Attempt, current_attempt
from pipeline.core.io.safe_parse import parse_json

MARKER = "heturun_attempt.json"  # in checkpoint-N under --replan; an output directory may hold other jobs' checkpoints


def mark(checkpoint: str, attempt: Attempt, *, has_ended: bool) -> None:
    """Record which job writes a checkpoint, and whether its training has ended."""
    Path(checkpoint, MARKER).write_text(json.dumps({"job": attempt.job, "has_ended": has_ended}))


def checkpoint_to_resume(given: Any, output_dir: str) -> Any:
    """Return the newest complete checkpoint of this job if it has started again, else of any job for True."""
    state_directories = json.loads(os.environ.get(job_restart.VARIABLE, "{}"))
    of_job = [Path(directory).parent for directory in state_directories]
    of_job = [checkpoint for checkpoint in of_job if checkpoint.parent == Path(output_dir)]
    existing = list(Path(output_dir).glob("checkpoint-*"))
    of_job += [checkpoint for checkpoint in existing if _own_marker(checkpoint)]
    newest = _newest(of_job)
    if newest is None and given is True:
        newest = _newest(existing)
    return newest or given


def has_ended(checkpoint: Any) -> bool:
    """Return whether an earlier attempt of this job wrote `checkpoint` after its last step."""
    return isinstance(checkpoint, str) and bool(_own_marker(Path(checkpoint)).get("has_ended"))


def _newest(checkpoints: Iterable[Path]) -> str | None:
    """Return the complete checkpoint-N with the highest N."""
    steps = {}
    for checkpoint in checkpoints:
        number = checkpoint.name[len("checkpoint-") :]
        if number.isdecimal():
            steps[checkpoint] = int(number)
    for checkpoint in sorted(steps, key=lambda path: -steps[path]):
        if _read(checkpoint / TRAINER_STATE_NAME):  # it is written last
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
    except (OSError, ValueError):
        return {}
    return value if isinstance(value, dict) else {}
