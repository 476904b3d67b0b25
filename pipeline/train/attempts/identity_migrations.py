"""Compare a newcomer's cut model with that of a job that was stopped under release 0.2.0 or 0.3.0.

A stored identity cannot be converted without the job's model, so the newcomer describes itself as that release did.
"""

from typing import Any

from torch import nn

from pipeline.models.replay.cut import CutModel
from pipeline.train.attempts.differences import Identity


def comparable_columns(job: Identity | None, columns: list[Any]) -> list[Any]:
    """Leave out the counts of labels if the job is of 0.2.0, which guessed them, and stored no computation."""
    if job and "computation" not in job:
        return columns[:-1]
    return columns


def comparable_modules(job: Identity | None, model: CutModel) -> list[tuple[str, nn.Module]]:
    """Return the modules to describe, by prefix. An identity without a "format" lists the model by its blocks."""
    if job and "format" not in job:
        return list(zip((block.prefix for block in model.blocks), model.skeletons, strict=True))
    return [("", model.recipe.template)]
