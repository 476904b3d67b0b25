"""Turn the arguments of `fit` into the `Task` that the worker takes."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, override

from torch import nn
from torch.utils.data import DataLoader

from pipeline.api.evaluation import named_sets, output_split, validation_split
from pipeline.cluster.world import World
from pipeline.errors import UserError
from pipeline.frontend.cut import cut_for_run, prepare_for_trials, trial_conditions
from pipeline.frontend.loss.weighting import DataLossTest
from pipeline.loading.batch_source import Order
from pipeline.loading.collate import Collate
from pipeline.loading.collator_traits import UNDIVIDED
from pipeline.loading.counting import Count
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.pairs import open_pairs
from pipeline.loading.seeding import TRAIN, VALIDATION
from pipeline.loading.split import Split
from pipeline.loading.user_batches import UserData, prepare_data
from pipeline.loading.user_data import ignored_options, warn_of_ignored_options
from pipeline.models.criterion import Classification
from pipeline.models.labels import IGNORE_INDEX
from pipeline.models.layered import LayeredModel
from pipeline.models.replay.batch import default_loss
from pipeline.models.replay.criterion import WeightedMean
from pipeline.models.replay.cut import CutModel
from pipeline.settings import Settings
from pipeline.train.plan import Evaluation, Task
from pipeline.train.run import loader_options


def make_task(
    model: nn.Module | LayeredModel,
    data: Any,
    settings: Settings,
    world: World,
    *,
    val: Any = None,
    test: Any = None,
    evaluation: Evaluation | None = None,
    loss: Any = None,
    count: Count | None = None,
    collate: Collate | None = None,
    processing_class: Any = None,
    example: Any = None,
    check: bool = True,
    loader: DataLoader[Any] | None = None,
    sampler: Iterable[int] | None = None,
    has_workers: bool = False,
) -> Task:
    """Cut the model unless it has blocks already, and pair it with its data. The arguments are those of `fit`.

    Args:
        loader: the DataLoader that `data` come from.
        has_workers: whether the user has given the number of loader processes, which then overrides a DataLoader's.

    Raises:
        UserError: the model cannot be cut, or does not fit the data.
    """
    if not isinstance(model, nn.Module | LayeredModel):
        raise UserError(f"the model is a {type(model).__name__}; expected a torch.nn.Module or a LayeredModel")
    evaluation = evaluation or Evaluation()
    of_job = replace(loader_options(settings, world, is_given=has_workers), has_callbacks=bool(evaluation.callbacks))
    options = of_job.following(loader)
    val_sets = named_sets(val, data, options)
    held_out = {_called(name): dataset for name, dataset in val_sets.items()}
    held_out["test"] = test
    collates = isinstance(model, nn.Module | CutModel)
    for name, given in {"data": loader, **held_out}.items():
        ignored = ignored_options(
            given, of_job, has_collate=collate is not None, trains=name == "data", collates=collates
        )
        warn_of_ignored_options(ignored, name)
    if isinstance(model, LayeredModel) and not isinstance(model, CutModel):
        if count is not None or collate is not None or example is not None:
            raise UserError(
                "count=, collate= and example= need an nn.Module; hand-written blocks take (input, label) samples"
            )
        return _task_of_blocks(model, data, val_sets, test, evaluation, loss, settings.seed, options)
    if isinstance(model, CutModel):
        if example is not None or (loss is not None and loss is not model.recipe.loss):
            keyword = "loss=" if example is None else "example="
            raise UserError(f"{keyword} was given with a model that is already split; pass it to heturun.cut")
        loss = None if model.recipe.loss is default_loss else model.recipe.loss
        module = model.recipe.template
        stored = None
    else:
        module = model
        stored = prepare_for_trials(model, settings)
    prepared = prepare_data(
        module,
        data,
        held_out=held_out,
        loss=loss,
        count=count,
        collate=collate,
        processing_class=processing_class,
        label_names=evaluation.label_names,
        is_final=True,
        seed=settings.seed,
        batch_size=settings.batch_size,
        microbatch_size=math.ceil(settings.batch_size / settings.num_microbatches),
        order=None if sampler is None else Order(sampler, settings.batch_size),
        example=model.recipe.batches if isinstance(model, CutModel) else example,
        conditions=trial_conditions(settings, world),
        options=options,
    )
    val_splits, test_split = _held_out(prepared, val_sets, evaluation)
    if isinstance(model, CutModel):
        blocks = replace(model, sample=prepared.batches.sample)
        recipe = model.recipe
        recipe.in_place = not world.identity.threads
        recipe.checks = recipe.checks and check
        recipe.conditions = replace(trial_conditions(settings, world), keeps=recipe.conditions.keeps)
    else:
        validates = val is not None and (settings.validate_every > 0 or settings.evaluate)
        evaluates = test is not None or validates
        blocks = cut_for_run(
            model, prepared.batches, settings, world, loss=loss, evaluates=evaluates, check=check, stored=stored
        )
    criterion = WeightedMean(blocks.recipe.plan.metrics, uneven=prepared.uneven)
    task = Task(model=blocks, criterion=criterion, train=prepared.split(prepared.train), val=None)
    task = replace(task, needs_single_samples=prepared.needs_single_samples, has_count=prepared.count is not None)
    is_undivided = prepared.train.needs_batch and not prepared.train.traits.is_divisible
    task = replace(task, loss_test=_WithWholeBatches(prepared) if is_undivided else DataLossTest(prepared))
    return _with_evaluation(task, evaluation, val_splits, test_split)


class _WithWholeBatches(DataLossTest):
    """The test of the loss, for a collator whose batches stay whole even if the loss could be split."""

    @override
    def apply(self, task: Task, *more: Any, **named: Any) -> Task:
        task = super().apply(task, *more, **named)
        return task if task.coupling is not None and task.coupling.reason else replace(task, coupling=UNDIVIDED)


def _called(name: str) -> str:
    """Return how messages refer to the validation set of this name."""
    return f"val[{name!r}]" if name else "val"


def _held_out(data: UserData, names: Iterable[str], given: Evaluation) -> tuple[dict[str, Split], Split | None]:
    """Return the splits of the validation sets and of the test set."""
    split = partial(validation_split, data, given=given, remedy="pass unlabelled data as test=")
    splits = {name: split(data.held_out[_called(name)], called=_called(name)) for name in names}
    test = data.held_out.get("test")
    if test is None:
        return splits, None
    return splits, output_split(data, test, given.label_names)


def _with_evaluation(task: Task, given: Evaluation, splits: dict[str, Split], test: Split | None) -> Task:
    if not splits and test is None and given.compute_metrics is not None:
        raise UserError("compute_metrics= was given, but no data to compute them on; pass val= or test=")
    named_splits = {} if "" in splits else splits  # a single set has no name
    evaluation = replace(given, named=named_splits, test=test)
    first_split = next(iter(splits.values()), None)
    return replace(task, val=first_split, evaluation=evaluation)


def _task_of_blocks(
    model: LayeredModel,
    data: Any,
    sets: Mapping[str, Any],
    test: Any,
    given: Evaluation,
    loss: Any,
    seed: int,
    options: LoaderOptions,
) -> Task:
    if loss is not None and not hasattr(loss, "count"):
        raise UserError(
            "with hand-written blocks, loss= must be a Criterion, since no stage has the whole model; "
            "for a function (model, batch) -> loss, pass an nn.Module"
        )
    train = open_pairs(data, seed=seed, split=TRAIN, options=options)
    task = Task(model=model, criterion=loss or Classification(ignore_index=IGNORE_INDEX), train=train, val=None)
    open_held_out = partial(open_pairs, seed=seed, split=VALIDATION, options=options.following(None))
    val_splits = {name: open_held_out(dataset) for name, dataset in sets.items()}
    test_split = None if test is None else open_held_out(test)
    return _with_evaluation(task, given, val_splits, test_split)
