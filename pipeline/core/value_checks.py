"""Whether each option has a value that it can have, and the files that it needs."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

from pipeline.core.limits import MAX_NUMBER_IN_MODEL_NAME, shorten
from pipeline.core.options.flags import Flag, option
from pipeline.core.plugins import is_plugin
from pipeline.errors import UserError


def check_values(settings: Any, flags: Iterable[Flag], *, tasks: Sequence[str]) -> None:
    """Raises `UserError`; `flags` and `tasks` are all there are."""
    if settings.task not in tasks:
        raise UserError(f"--task {settings.task}: choose from {', '.join(tasks)}")
    model = settings.model
    if not is_plugin(model) and any(float(each) > MAX_NUMBER_IN_MODEL_NAME for each in re.findall(r"\d+", model)):
        limit = f"{MAX_NUMBER_IN_MODEL_NAME:,}"
        raise UserError(f"--model {shorten(model)}: a depth or width past the limit of {limit}; give a smaller one")
    for each in flags:
        each.check(getattr(settings, each.field), settings.task)
    if settings.test_io not in (0, 1):
        raise UserError(f"--test-io {settings.test_io}: give 0 (train) or 1 (only read, and print samples/s)")
    if settings.pooling is not None and settings.model != "mxnet-googlenet":
        raise UserError(f"--pooling with --model {settings.model}: only mxnet-googlenet has it; leave it out")
    for name, share in (("momentum", settings.momentum), ("dropout", settings.dropout)):
        if share >= 1:
            raise UserError(f"{option(name)} {share:g}: expected a number from 0 to below 1")


def check_files(settings: Any) -> None:
    """Raises `UserError` for an option without the file that it is about."""
    if settings.init_partial and settings.init is None:
        raise UserError("--init-partial needs --init FILE: what should the training start from?")
    if settings.checkpoint_every and settings.checkpoint is None:
        raise UserError("--checkpoint-every needs --checkpoint DIR: where should the checkpoints go?")
    if settings.resume == "" and settings.checkpoint is None:
        raise UserError("--resume without a folder resumes from --checkpoint DIR, which was not given")
