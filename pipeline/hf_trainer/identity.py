"""The batch and the loss by which the hosts of a job under --replan compare what their Trainers compute."""

from __future__ import annotations

import copy
from collections.abc import Sized
from functools import cache
from itertools import islice
from typing import Any

from torch import Tensor, nn
from torch.utils.data import IterableDataset

from pipeline.hf_trainer.batches import microbatch
from pipeline.hf_trainer.loss import TrainerLoss
from pipeline.loading.seeding import TRAIN, seeded_for_sample
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.replay.trial import Conditions
from pipeline.replan.computation import Computation, ModuleForward, describe_computation
from pipeline.train.attempts.job_identity import COMPARED_SAMPLES


def describe_trainer(trainer: Any, loss: TrainerLoss, conditions: Conditions) -> Computation:
    """Return the fingerprint of a trainer's `compute_loss` on its first training samples.

    Its loader is not used, and its collator and its stream are copied, since each may have state that training needs.
    """

    @cache
    def collator() -> Any:
        not_copied = {id(shared): shared for shared in (trainer, *trainer.model.modules())}
        private = copy.deepcopy(trainer.data_collator, not_copied)
        return trainer._get_collator_with_removed_columns(private, description="training")

    def loss_of(model: nn.Module, inputs: Any) -> Tensor:
        items = trainer._get_num_items_in_batch([inputs], conditions.device)
        return loss(model, microbatch(inputs, items=items))

    def forward_of() -> ModuleForward:
        count = min(COMPARED_SAMPLES, trainer.args.per_device_train_batch_size)
        with seeded_for_sample(0, TRAIN, 0):
            inputs = collator()(_first_samples(trainer.train_dataset, count))
            batches = BatchFormat(dict(trainer._prepare_inputs(inputs)))
        return ModuleForward(trainer.model, loss_of, batches, batches.example)

    with loss.undoing_records(), loss.at_last_step():  # where no term of the loss is still warming up
        return describe_computation(forward_of, conditions)


def _first_samples(data: Any, count: int) -> list[Any]:
    if isinstance(data, Sized) and not isinstance(data, IterableDataset):
        return [copy.deepcopy(data[index % len(data)]) for index in range(count)]  # type: ignore[index]
    return list(islice(copy.deepcopy(data), count))
