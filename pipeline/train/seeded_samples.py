"""Seed the samples of a script's own `Task` if they draw from the global random generators."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace

import torch

from pipeline.data.loader import Samples
from pipeline.datasets.seeding import TRAIN, VALIDATION, SeededSamples, seeded_for_sample
from pipeline.errors import UserError
from pipeline.stage.rng import python_and_numpy_states
from pipeline.train.plan import Split, Task


@dataclass(frozen=True)
class _SeededSplit:
    inputs: Samples
    targets: Samples
    size: int


def with_seeded_samples(task: Task, seed: int) -> Task:
    """Return `task` with seeded samples in each split whose first sample draws from a global generator.

    This covers scripts that build their own `Task`. What `--dataset FILE.py:NAME` gives is seeded already.
    """
    train = _seeded_if_random(task.train, seed, TRAIN)
    val = None if task.val is None else _seeded_if_random(task.val, seed, VALIDATION)
    return task if train is task.train and val is task.val else replace(task, train=train, val=val)


def _seeded_if_random(data: Split, seed: int, split: int) -> Split:
    if not data.size:
        return data
    with seeded_for_sample(seed, split, 0):
        before = _generator_states()
        with suppress(UserError):  # a damaged sample is reported by the stage that needs it
            data.inputs[0, 0]
            data.targets[0, 0]
        if _generator_states() == before:
            return data
    return _SeededSplit(SeededSamples(data.inputs, seed, split), SeededSamples(data.targets, seed, split), data.size)


def _generator_states() -> tuple[object, ...]:
    return torch.default_generator.get_state().tolist(), python_and_numpy_states()
