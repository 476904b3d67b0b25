"""Whole-job restarts (`heturun --max-restarts` under all-reduce): which checkpoint a restarted job resumes from.

Workers publish the --checkpoint directory once it is theirs, and each checkpoint that they write. heturun passes both
to the restarted job, so it never resumes from a directory that holds another run.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

VARIABLE = "HETURUN_RESTART"  # JSON: checkpoint directory -> whether this job has written a checkpoint there
CHECKPOINT_DIRECTORY = "checkpoint directory"  # key under which the workers publish it


def resumes_own_checkpoint(environment: Mapping[str, str], checkpoint: str | None, resume: str | None) -> bool:
    """Return whether a restarted job acts as if a bare --resume were given.

    A job that resumes from another directory keeps that option, and finds its own checkpoints as a requeued job does.

    >>> resumes_own_checkpoint({VARIABLE: '{"ck": false}'}, "ck", None)
    True
    >>> resumes_own_checkpoint({VARIABLE: '{"ck": false}'}, "ck", "older"), resumes_own_checkpoint({}, "ck", None)
    (False, False)
    """
    saved = json.loads(environment.get(VARIABLE, "{}")).get(str(checkpoint))
    return saved is not None and (resume is None or (saved and resume == checkpoint))
