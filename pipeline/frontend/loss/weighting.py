"""The test of the loss (`mean.py`) under `fit`, `Pipeline` and the scripts: its samples, and what follows from it.

The leader runs the test at start-up, and every rank applies the leader's finding, so unlike devices cannot disagree.
"""

import copy
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, override

from pipeline.core.host_data import is_host_data
from pipeline.core.log import get_logger
from pipeline.frontend.loss.mean import COMPARED_SAMPLES, Finding, Mean, MeanTest, Sampled, is_stock_model
from pipeline.frontend.loss.trials import Setting
from pipeline.loading.batch_source import BatchSource
from pipeline.loading.counting import LabelCount
from pipeline.loading.pairs import same_values
from pipeline.loading.user_batches import UserData
from pipeline.models.replay.batch import BatchFormat, default_loss
from pipeline.models.replay.blocks import Recipe
from pipeline.models.replay.chunked_head import find_head, whole_logit_bytes
from pipeline.models.replay.criterion import Summed, WeightedMean
from pipeline.models.replay.cut import CutModel
from pipeline.models.replay.deferred_logits import deferring_logits
from pipeline.models.replay.rows import Rows
from pipeline.models.replay.trial import without_collectives
from pipeline.replan.findings import reuse
from pipeline.settings import Settings
from pipeline.train.plan import Task

logger = get_logger(__name__, rank_zero_only=True)

READ_SAMPLES = 32
LARGE_LOGITS = 1 << 28  # bytes; if the example's logits need more, trials compute them in chunks where they can


@dataclass(frozen=True)
class DataLossTest:
    """The `LossTest` of `fit` and `Pipeline`."""

    data: UserData

    def run(self, task: Task, settings: Settings) -> Any:
        data = self.data
        assert isinstance(task.model, CutModel)
        labels = data.count if isinstance(data.count, LabelCount) else None
        stated = Mean.COUNTED if data.count is not None and labels is None else None
        samples: Callable[[], Sampled | None] = partial(_samples_of, data.train, data.batches)
        if data.own_batch is not None:
            samples = partial(Sampled.of_rows, data.own_batch)
        batch_size = task.own_batch_size or settings.nominal_batch_size
        found = find_in_cut_model(
            task.model.recipe,
            samples,
            batch_size=batch_size,
            microbatches=settings.num_microbatches,
            labels=labels,
            stated=stated,
        )
        if found.mean is Mean.SUM and data.own_batch is not None and Rows(data.own_batch).numbers():
            found = replace(
                found, mean=Mean.NONE
            )  # it may be divided by a total, which every part of the batch would receive
        if found.counts is not None and not data.train.traits.is_divisible:  # a batch is checked by its rows
            found = replace(found, counts=None)
        return found.to_values()

    def apply(self, task: Task, values: Any, settings: Settings, *, pipeline: int, pipelines: int) -> Task:
        found = Finding.from_values(values)
        data = self.data
        data.own_batch = None
        data.counts = found.counts if found.coupling.is_per_batch else None
        is_news = found.count != data.count
        if found.mean is not Mean.COUNTED and is_counted_as_found(found):
            data.use_found_count(found.weighting)
        uneven = data.uneven or task.train is None  # a loop's own batches may have any size
        return with_finding(task, found, settings, uneven=uneven, logs=is_news, pipeline=pipeline, pipelines=pipelines)


def is_counted_as_found(found: Finding) -> bool:
    """Whether the finding's count weights the batches. A loss that is no mean keeps the count that it had."""
    return found.counts is not None or found.mean not in (Mean.NONE, Mean.RANDOM, Mean.EVEN_BATCHES)


def with_finding(
    task: Task, found: Finding, settings: Settings, *, uneven: bool, logs: bool, pipeline: int, pipelines: int
) -> Task:
    """Return a task whose criterion is a `WeightedMean`, with what follows from the finding.

    Args:
        logs: whether to name the kind of mean, since it is not the one that the user would assume.
    """
    criterion = copy.copy(task.criterion)
    assert isinstance(criterion, WeightedMean)
    criterion.uneven = uneven
    if found.mean is Mean.SUM:
        criterion.summed = _summed(task, settings, pipeline=pipeline, pipelines=pipelines)
    if found.doubt:
        pass  # the line about the micro-batches gives it
    elif found.mean in (Mean.UNTESTED, Mean.RANDOM):
        items = "labels" if task.has_count or (found.count and found.mean is Mean.UNTESTED) else "samples"
        logger.info(f"the loss is {found.mean.value}; micro-batches are weighted by their {items}")
    elif found.mean is Mean.SUM or (logs and found.mean.is_mean and found.mean is not Mean.COUNTED):
        logger.info(f"the loss is {found.mean.value}, and micro-batches are weighted accordingly")
    log_replicas_as_in_ddp(found, pipelines=pipelines)
    is_known = found.mean.is_mean or found.mean is Mean.SUM
    return replace(task, criterion=criterion, coupling=found.coupling, has_count=task.has_count or is_known)


def _summed(task: Task, settings: Settings, *, pipeline: int, pipelines: int) -> Summed:
    """Return how an update becomes the mean of its batches' sums, even if a relaunch has divided the batches anew."""
    sizes = [settings.batch_size_of(index) for index in range(pipelines)]
    first_sizes = settings.nominal_batch_sizes or sizes
    first_size = sum(first_sizes) / len(first_sizes)
    # Local SGD weights the pipelines by their shares, and the other synchronisers weight them equally.
    size = sizes[pipeline] if settings.synchroniser == "local_sgd" else sum(sizes) / pipelines
    return Summed(task.own_batch_size or first_size, first_size / (size * settings.accumulate))


def log_replicas_as_in_ddp(found: Finding, *, pipelines: int) -> None:
    """Say so if several pipelines do not compute what one would on their global batch."""
    reason = found.coupling.reason or (f"the loss is {found.mean.value}" if found.mean is Mean.SUM else "")
    is_weighted = found.doubt and found.mean.is_mean and not found.is_coupled and not found.coupling_layer
    if reason and pipelines > 1 and not is_weighted:
        logger.info(f"{reason}; as under DDP, each pipeline sees only its own batch, and their results are averaged")


def find_in_cut_model(
    recipe: Recipe,
    samples: Callable[[], Sampled | None],
    *,
    batch_size: int,
    microbatches: int,
    labels: LabelCount | None = None,
    stated: Mean | None = None,
    is_built_in: bool = False,
) -> Finding:
    """Test the loss of a model that is cut, but whose stages are not built yet; a relaunch reuses the finding."""
    test = _CutModelTest(recipe, labels)
    test.is_known |= is_built_in
    test.real_sizes = (batch_size, math.ceil(batch_size / microbatches))
    test.max_samples = max(2, min(COMPARED_SAMPLES, batch_size))

    def find() -> Finding:
        with without_collectives(True):  # the other ranks do not take part
            return test.find(samples, stated)

    return reuse(
        "the test of the loss",
        find,
        model=recipe.template,
        loss=recipe.loss,
        conditions=recipe.conditions,
        question=(recipe.batches.form(), stated is None),
        to_values=Finding.to_values,
        from_values=Finding.from_values,
    )


class _CutModelTest(MeanTest):
    def __init__(self, recipe: Recipe, labels: LabelCount | None) -> None:
        model = recipe.template
        is_stock = recipe.loss is default_loss and is_stock_model(model)
        super().__init__(
            model, recipe.loss, replace(recipe.conditions, autocast=None), labels=labels, is_stock=is_stock
        )
        self._batches = recipe.batches
        self._defers_logits = recipe.head.path or whole_logit_bytes(model, recipe.batches.example) > LARGE_LOGITS

    @override
    def context(self, setting: Setting) -> AbstractContextManager[object]:
        return deferring_logits(find_head(self._model)) if self._defers_logits else nullcontext()

    @override
    def on_device(self, batch: Any) -> Any:
        device = self._conditions.device
        flat = self._batches.flatten(batch)
        return self._batches.unflatten(
            tuple(each if is_host_data(each) else each.to(device, copy=True) for each in flat)
        )


def spread_indices(size: int) -> list[int]:
    """Return indices from all over a data set, in uneven steps, since its labels may be periodic.

    >>> spread_indices(64)[:6]
    [0, 3, 4, 7, 8, 11]
    """
    count = min(size, READ_SAMPLES)
    step = size // count
    return [number * size // count + number % step for number in range(count)]


def _samples_of(source: BatchSource, batches: BatchFormat) -> Sampled:
    """Return samples whose parts are collated separately, as in training, unless that draws other random numbers."""
    indices = [index for _, index in source.probed_keys()] if source.stream else spread_indices(len(source))
    kept = [source.sample((0, index)) for index in indices] if source.stream else []

    def read(rows: Sequence[int], epoch: int = 0) -> Any:
        keys = [(epoch, indices[row]) for row in rows]
        return source.collate([copy.deepcopy(kept[row]) for row in rows], keys) if kept else source.batch(keys)

    rows = range(len(indices))
    first = read(rows[:COMPARED_SAMPLES])
    tensors = batches.flatten(first)
    in_next_epoch = batches.flatten(read(rows[:COMPARED_SAMPLES], epoch=1))
    if len(tensors) == len(in_next_epoch) and all(map(same_values, tensors, in_next_epoch)):
        return Sampled(len(rows), read)
    whole = read(rows)
    has_total = Rows(whole).numbers(len(rows)) != Rows(first).numbers(len(rows[:COMPARED_SAMPLES]))
    return (None if has_total else Sampled.of_rows(whole, len(rows))) or Sampled(len(rows), read)
