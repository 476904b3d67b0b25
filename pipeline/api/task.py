"""Turn the arguments of `fit` into the `Task` that the trainer takes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from torch import nn

from pipeline.api.cut import cut_for_run, trial_conditions
from pipeline.cluster.world import World
from pipeline.datasets.base import Split
from pipeline.datasets.collate import Collate
from pipeline.datasets.counting import Count
from pipeline.datasets.seeding import TRAIN, VALIDATION
from pipeline.datasets.user_batches import prepare_data
from pipeline.datasets.user_dataset import PairComponent, PairReader
from pipeline.datasets.user_sampler import held_out_samples, unwrap_loader
from pipeline.errors import UserError
from pipeline.models.criterion import Classification
from pipeline.models.labels import IGNORE_INDEX
from pipeline.models.layered import LayeredModel
from pipeline.models.replay.batch import default_loss
from pipeline.models.replay.criterion import WeightedMean
from pipeline.models.replay.cut import CutModel
from pipeline.settings import Settings
from pipeline.train.plan import Task


def make_task(
    model: nn.Module | LayeredModel,
    data: Any,
    settings: Settings,
    world: World,
    *,
    val: Any = None,
    loss: Any = None,
    count: Count | None = None,
    collate: Collate | None = None,
    example: Any = None,
    check: bool = True,
) -> Task:
    """Cut the model unless it has blocks already, and pair it with its data. The arguments are those of `fit`.

    Raises:
        UserError: the model cannot be cut, or does not fit the data.
    """
    if not isinstance(model, nn.Module | LayeredModel):
        raise UserError(f"the model is a {type(model).__name__}; expected a torch.nn.Module or a LayeredModel")
    if isinstance(model, LayeredModel) and not isinstance(model, CutModel):
        if count is not None or collate is not None or example is not None:
            raise UserError(
                "count=, collate= and example= need an nn.Module; hand-written blocks take (input, label) samples"
            )
        return _task_of_blocks(model, data, val, loss, settings.seed)
    if isinstance(model, CutModel):
        if example is not None or (loss is not None and loss is not model.recipe.loss):
            given = "loss=" if example is None else "example="
            raise UserError(f"{given} was given with a model that is cut already; give it to heturun.cut")
        loss = None if model.recipe.loss is default_loss else model.recipe.loss
    module = model.recipe.template if isinstance(model, CutModel) else model
    prepared = prepare_data(
        module,
        data,
        val=val,
        loss=loss,
        count=count,
        collate=collate,
        seed=settings.seed,
        microbatch_size=-(-settings.batch_size // settings.num_microbatches),
        example=model.recipe.batches if isinstance(model, CutModel) else example,
        conditions=trial_conditions(settings, world),
    )
    if isinstance(model, CutModel):
        recipe, blocks = model.recipe, replace(model, sample=prepared.batches.sample)
        recipe.in_place, recipe.checks = not world.identity.threads, recipe.checks and check
        recipe.conditions = replace(trial_conditions(settings, world), keeps=recipe.conditions.keeps)
    else:
        evaluates = val is not None and (settings.validate_every > 0 or settings.evaluate)
        blocks = cut_for_run(model, prepared.batches, settings, world, loss=loss, evaluates=evaluates, check=check)
    splits, criterion = prepared.splits(), WeightedMean(blocks.recipe.plan.metrics, uneven=prepared.uneven)
    return Task(
        model=blocks,
        criterion=criterion,
        train=splits.train,
        val=splits.val,
        needs_single_samples=prepared.needs_single_samples,
    )


def _task_of_blocks(model: LayeredModel, data: Any, val: Any, loss: Any, seed: int) -> Task:
    if loss is not None and not hasattr(loss, "count"):
        raise UserError(
            "loss= of hand-written blocks must be a Criterion, since no stage has the whole model; for a function "
            "(model, batch) -> loss, give an nn.Module"
        )
    train, held_out = _pairs(data, seed, TRAIN), None if val is None else _pairs(val, seed, VALIDATION)
    return Task(model=model, criterion=loss or Classification(ignore_index=IGNORE_INDEX), train=train, val=held_out)


def _pairs(data: Any, seed: int, split: int) -> Split:
    if isinstance(data, Split):
        return data
    data = held_out_samples(unwrap_loader(data, name="val"), seed)
    is_indexed = hasattr(data, "__len__") and hasattr(data, "__getitem__") and len(data) > 0
    if not (is_indexed and isinstance(first := data[0], tuple | list) and len(first) == 2):
        raise UserError(
            "hand-written blocks need a map-style data set of (input, label) samples; for other data, give an nn.Module"
        )
    reader = PairReader(data, seed, split)
    return Split(inputs=PairComponent(reader, 0), targets=PairComponent(reader, 1), size=len(data))
