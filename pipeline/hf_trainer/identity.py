"""The batch and the loss by which the hosts of a job under --replan compare what their Trainers compute."""

import copy
import sys
from collections.abc import Callable, Sized
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar

from torch import Tensor, nn
from torch.utils.data import IterableDataset

from pipeline.hf_trainer.batches import microbatch
from pipeline.hf_trainer.checks import is_overridden
from pipeline.hf_trainer.differing_data import describe_samples
from pipeline.hf_trainer.exchange import digest
from pipeline.hf_trainer.loader_processes import options_of_arguments, options_of_loader, read_aside
from pipeline.hf_trainer.loss import TrainerLoss
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.seeding import TRAIN, seeded_for_sample
from pipeline.models.global_rng import kept_generators
from pipeline.models.replay.batch import BatchFormat
from pipeline.models.replay.trial import Conditions
from pipeline.replan.computation import Computation, ModuleForward, describe_computation
from pipeline.train.attempts.job_identity import COMPARED_SAMPLES

T = TypeVar("T")

STREAM_SAMPLES = 1000  # the most that are read to recognise a stream, within the seconds below
STREAM_S = 1.0


class TrainerLoaders:
    """Reads an identity's samples in a process like those of the trainer's loaders; a `job_identity.Loaders`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    @property
    def are_known_in_constructor(self) -> bool:
        """False if a subclass makes the loaders, which may be possible only once its own constructor has ended."""
        return not any(is_overridden(self._trainer, name) for name in ("get_train_dataloader", "get_eval_dataloader"))

    def read(self, data: Any, read: Callable[[], T], *, is_training: bool) -> T:
        """Return the result of a function that reads samples of `data`."""
        return read_aside(self._options_for(data, is_training=is_training), read)

    def describe_stream(self) -> dict[str, Any] | None:
        """Return digests of the training stream's "first" samples, of "all" if they are few, and of the "program"."""
        data = self._trainer.train_dataset
        if not isinstance(data, IterableDataset):
            return None
        samples = self.read(data, partial(describe_samples, data, STREAM_SAMPLES, STREAM_S), is_training=True)
        if not samples["first"]:
            return None
        script = Path(sys.argv[0])
        program = digest([sys.argv[1:], script.read_bytes().hex() if script.is_file() else ""])
        whole = digest(samples["digests"]) if samples["is_repeatable"] else None
        return {"first": samples["first"], "all": whole, "program": program}

    def _options_for(self, data: Any, *, is_training: bool) -> LoaderOptions:
        trainer = self._trainer
        method = "get_train_dataloader" if is_training else "get_eval_dataloader"
        if is_overridden(trainer, method):
            # If making the loader fails, the trainer's own call reports the error.
            with suppress(Exception), kept_generators(trainer.args.device):
                loader = trainer.get_train_dataloader() if is_training else trainer.get_eval_dataloader(data)
                return replace(options_of_loader(trainer.args, loader), dataset=data)
        return options_of_arguments(trainer.args, data)


def describe_trainer(trainer: Any, loss: TrainerLoss, conditions: Conditions) -> Computation:
    """Return the fingerprint of a trainer's `compute_loss` on its first training samples.

    The loader is not used, and the collator and the stream are copied, since each may have state that training needs.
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
        data = trainer.train_dataset
        inputs = TrainerLoaders(trainer).read(data, partial(_first_batch, data, count, collator()), is_training=True)
        with seeded_for_sample(0, TRAIN, 0):
            batches = BatchFormat(dict(trainer._prepare_inputs(inputs)))
        return ModuleForward(trainer.model, loss_of, batches, batches.example)

    with loss.undoing_records(), loss.at_last_step():  # no loss term is still warming up at the last step
        return describe_computation(forward_of, conditions)


def _first_batch(data: Any, count: int, collate: Callable[[Any], Any]) -> Any:
    with seeded_for_sample(0, TRAIN, 0):
        return collate(_first_samples(data, count))


def _first_samples(data: Any, count: int) -> list[Any]:
    if isinstance(data, Sized) and not isinstance(data, IterableDataset):
        return [copy.deepcopy(data[index % len(data)]) for index in range(count)]  # type: ignore[index]
    return list(islice(copy.deepcopy(data), count))
