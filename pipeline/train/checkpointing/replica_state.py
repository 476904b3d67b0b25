"""What a replica has for itself, in checkpoints of its own beside those that are written for all.

    DIR/step-00000100/              written by one pipeline: everything, with the mean of the weights
    DIR/replica-2/step-00000100/    by pipeline 2 alone, before that, at the same stop: what the mean does not tell

A run that goes on with as many pipelines gives each its own again. With any other number all begin from the mean, and
so does a pipeline that has none, because it was lost at that stop.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import torch

from pipeline.train.checkpointing.directory import checkpoints, head_of, replica_folder
from pipeline.train.stateful import kind_of

if TYPE_CHECKING:
    from pipeline.train.trainer import Trainer


def save_own(trainer: Trainer) -> None:
    """Writes what this replica has for itself, if anything; called by all stages of its pipeline.

    Raises:
        Fenced: this pipeline was declared lost.
    """
    kinds = trainer.replicas.own
    if not kinds or trainer.settings.checkpoint is None:
        return
    with trainer.replicas.local_weights():
        trainer.archive.save_own(
            trainer.calendar.updates_after(trainer.batches),
            tensors={name: own for name, own in trainer.states.tensors().items() if kind_of(name).startswith(kinds)},
            values={"states": trainer.states.values()},
            group=trainer.world.pipeline_group(),
            ask=trainer.replicas.may_write,
        )


def recall(trainer: Trainer, checkpoint: Path, *, pipelines: int) -> bool:
    """Takes up again what this replica had for itself when so many pipelines wrote this checkpoint; False: nothing.

    Raises:
        UserError: it is there, and cannot be read.
    """
    from pipeline.train.checkpointing.dcp import load, read_shapes, read_values

    kinds, pipeline = trainer.replicas.own, trainer.world.pipeline
    found = (
        find_replica_checkpoint(checkpoint, pipeline) if kinds and pipelines == trainer.world.num_pipelines else None
    )
    if found is None:
        return False
    states, shapes = trainer.states, read_shapes(found)
    load_targets = states.load_targets(
        {name: shape for name, shape in shapes.items() if kind_of(name).startswith(kinds)}
    )
    own = {name: torch.empty_like(memory) for name, memory in load_targets.items() if name in shapes}
    load(found, own)
    with trainer.guard:
        states.copy_from({**trainer.stage.snapshot(states.tensors()), **own}, read_values(found).get("states", {}))
    return True


def find_replica_checkpoint(checkpoint: Path, pipeline: int) -> Path | None:
    """What a pipeline wrote for itself at the stop at which this checkpoint was written."""
    common = head_of(checkpoint)._replace(number=0)
    own = checkpoints(replica_folder(checkpoint.parent, pipeline))
    return next((path for path in own if head_of(path)._replace(number=0) == common), None)
