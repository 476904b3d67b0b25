"""Isolate a trial of `heturun compare` from the state of the run whose command it measures."""

from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

from pipeline.core.extra_arguments import TRIAL, TRIAL_TARGET, is_switched_on

CHECKPOINT = "checkpoint"  # name of the checkpoint directory inside a trial's directory
OWN_PATHS = {"checkpoint": CHECKPOINT, "export": "model.safetensors", "trace": "trace"}  # settings field -> path


def with_own_state(options: Mapping[str, Any], environment: Mapping[str, str]) -> dict[str, Any]:
    """Return a run's options; in a trial, every path that the run writes or resumes from is moved below its --out.

    The workers do this, since the launcher cannot know what a script computes.

    >>> with_own_state({"out": "trials/1", "checkpoint": "real", "resume": ""}, {TRIAL: "1"})
    {'out': 'trials/1', 'checkpoint': 'trials/1/checkpoint'}
    """
    own = dict(options)
    if is_switched_on(environment, TRIAL):
        own.pop("resume", None)
        for field, name in OWN_PATHS.items():
            if own.get(field) is not None:
                own[field] = str(PurePath(own.get("out", "out"), name))
        if environment.get(TRIAL_TARGET) and own.get("checkpoint") is not None:
            own["resume"] = ""
    return own
