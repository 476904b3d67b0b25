"""The test of a Trainer's loss (`frontend/loss/mean.py`), which depends on `num_items_in_batch` and its state."""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, override

import torch
from torch import Tensor, nn

from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.frontend.loss.mean import (
    COMPARED_SAMPLES,
    Finding,
    Mean,
    MeanTest,
    Sampled,
    difference,
    is_stock_model,
)
from pipeline.frontend.loss.trace import CONSTANT, GIVEN_COUNT
from pipeline.frontend.loss.trials import FLOAT32_TOLERANCE, Setting
from pipeline.hf_trainer.batches import Batch, microbatch
from pipeline.hf_trainer.loss import TrainerLoss
from pipeline.loading.counting import Count, Counts, LabelCount, checked_count, choose_count
from pipeline.models.min_batch_size import INDEPENDENT, Coupling
from pipeline.models.replay.trial import Conditions
from pipeline.replan.findings import reuse

logger = get_logger(__name__)

_STATED = {"labels": Mean.LABELS, "samples": Mean.SAMPLES, "none": Mean.NONE}


@dataclass(frozen=True, kw_only=True)
class LossKind:
    """What the start of a job has found out about its loss.

    Attributes:
        count: gives the weights of the parts of a batch; None to weight them by their numbers of samples.
        labels: counts the labels of a batch; None if it has none to count.
        has_rows: whether a batch has one row per sample, unlike pairs of answers and packed sequences.
        counts: as in a `Finding`.
    """

    mean: Mean
    count: Count | None
    labels: Count | None
    has_rows: bool
    counts: Counts | None = None

    @property
    def may_weight_parts(self) -> bool:
        """Whether the loss of a batch is taken to be a weighted mean of the losses of its parts."""
        return self.counts is None and (self.mean.is_mean or self.mean in (Mean.UNTESTED, Mean.EVEN_BATCHES))


def coupling_of(found: Finding) -> Coupling:
    """Return why a Trainer's batches stay whole. Whether a batch is even is decided when it arrives."""
    if found.coupling_layer or found.doubt:
        return found.coupling
    if found.mean is Mean.EVEN_BATCHES:
        return INDEPENDENT._replace(fewest_samples=found.fewest_samples)
    if found.mean is Mean.RANDOM:
        return Coupling(f"the loss is {found.mean.value}", is_strict=False)
    return found.coupling


class TrainerMeanTest(MeanTest):
    """Tests a Trainer's loss on one batch.

    Args:
        count_items: a batch -> Trainer's `num_items_in_batch`.
    """

    keeps_modes = False

    def __init__(
        self, model: nn.Module, loss: TrainerLoss, count_items: Callable[[Any], Any], device: torch.device
    ) -> None:
        super().__init__(model, loss, Conditions(device))
        self.has_schedule = loss.is_custom
        self.is_known = not loss.is_custom and is_stock_model(model)
        if loss.has_known_base:
            self.libraries = (*self.libraries, "trl")
        self._trainer_loss = loss
        self._count_items = count_items
        self._has_router_loss = loss.adds_router_loss

    @override
    def code(self) -> Mapping[str, Any]:
        return {"loss": self._loss, **(self._trainer_loss.own_code() if self._trainer_loss.is_custom else {})}

    @override
    def namespaces(self) -> Mapping[str, Any]:
        return self._trainer_loss.namespaces()

    @override
    def as_input(self, part: Any, whole: Any, weight: float) -> Any:
        return microbatch(part, weight, self._count_items(whole))

    @override
    def parts_of(self, given: Any) -> tuple[Any, Mapping[str, Tensor]]:
        counts = {GIVEN_COUNT: given["items"]} if "items" in given else {}
        return given["inputs"], {CONSTANT: given["scale"], **counts}

    @override
    @contextmanager
    def context(self, setting: Setting) -> Iterator[None]:
        loss = self._trainer_loss
        with loss.undoing_records(), loss.at_last_step() if setting.is_late else nullcontext():
            yield

    @override
    def may_hide_padding(self, batch: Any) -> bool:
        return self._trainer_loss.is_custom or self._count_items(batch) is None

    def count_of(self, found: Finding) -> Count | None:
        """Return the count that weights the parts of a batch; None to weight them by their numbers of samples."""
        if found.mean is Mean.COUNTED:
            return partial(checked_count, self._trainer_loss.stated_mean)
        return None if found.mean is Mean.SAMPLES else found.weighting

    def run(self, batch: Batch) -> Finding:
        """Return what the loss is a mean of, as tested or as the user has stated; also set `labels`.

        Raises:
            UserError: the user's `loss_is_mean_over` is not valid.
        """
        stated = self._stated()
        if not batch.is_divisible:
            return Finding(Mean.NONE)
        if not self._trainer_loss.has_labels:
            return Finding(Mean.SAMPLES)
        example = batch.part(range(min(batch.size, COMPARED_SAMPLES)))
        form = {name: (value.dtype, value.dim()) for name, value in example.items() if isinstance(value, Tensor)}
        found: Finding = reuse(
            "the test of the loss",
            partial(self._find, batch, example, stated),
            model=self._model,
            loss=self._trainer_loss,
            conditions=self._conditions,
            question=(sorted(form.items()), batch.size == 1),
            to_values=partial(self._to_values, samples=batch.size),
            from_values=self._adopt,
        )
        return found

    def depends_on_records(self, batch: Batch) -> bool:
        """Return whether the loss depends on what its earlier calls have stored in the trainer."""
        records = {f"self.{name}" for name in self._trainer_loss.recorded_in}
        if self.state and records.issuperset(self.state):
            return True
        example = batch.part(range(min(batch.size, 2))) if batch.is_divisible else batch.inputs
        once = Setting(perturbation=0.0, is_late=True)
        first = self.whole_loss(example, once)
        if not math.isfinite(first):
            logger.info(
                "could not check whether compute_loss depends on values from its earlier calls: a trial run failed"
            )
            return False
        if not self._trainer_loss.recorded_in or difference(self.whole_loss(example, once), first) > FLOAT32_TOLERANCE:
            return False  # a loss that is not repeatable shows nothing
        return difference(self.whole_loss(example, replace(once, runs=2)), first) > FLOAT32_TOLERANCE

    def _to_values(self, found: Finding, *, samples: int) -> Any:
        if found.mean is Mean.UNTESTED and samples > 1:
            raise ValueError("the loss could not be tested on this batch")
        return [found.to_values(), replace(found, count=self.labels).to_values()]

    def _adopt(self, values: Any) -> Finding:
        found, with_labels = map(Finding.from_values, values)
        self.labels = with_labels.count
        return found

    def _find(self, batch: Batch, example: Mapping[str, Any], stated: Mean | None) -> Finding:
        labels = choose_count(self._model, example, loss=None, count=None, conditions=self._conditions)
        self.labels = labels if isinstance(labels, LabelCount) else None
        if stated is Mean.LABELS and self.labels is None:
            raise UserError(
                f"loss_is_mean_over is 'labels', but a batch with the keys {', '.join(example)} has no class indices "
                "to count; set it to 'samples', or to a function that returns the number of items that a batch's loss "
                "is averaged over"
            )
        if stated is None and self._trainer_loss.is_chosen_by(example):
            return Finding(Mean.CHOSEN, self.labels)
        self.is_part_weighted = self._count_items(example) is not None
        self.real_sizes = (batch.size,)
        return self.find(partial(Sampled, batch.size, batch.part), stated)

    def _stated(self) -> Mean | None:
        stated = self._trainer_loss.stated_mean
        if stated is None:
            return None
        if callable(stated):
            return Mean.COUNTED
        if not isinstance(stated, str) or stated not in _STATED:
            raise UserError(
                f"loss_is_mean_over cannot be {stated!r:.60}; set it to 'labels', 'samples', 'none', or a function "
                "that returns the number of items that a batch's loss is averaged over"
            )
        return _STATED[stated]
