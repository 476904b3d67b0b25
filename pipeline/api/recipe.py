"""`heturun.run_recipe`: the skeleton of a training script whose model and data are chosen by flags."""

import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, override

from pipeline import datasets
from pipeline.api.recipe_loss import task_with_blocks, task_with_module
from pipeline.checkpointing.directory import find_latest
from pipeline.checkpointing.resume import settings_to_resume
from pipeline.cluster.snapshots.store import local_snapshot
from pipeline.cluster.world import World, join_world, report_failures
from pipeline.core.extra_arguments import TRIAL, is_switched_on
from pipeline.core.log import get_logger, logging_rank
from pipeline.core.named_directory import name_checkpoint
from pipeline.core.options.flags import option
from pipeline.errors import UserError
from pipeline.loading.damaged import readable_samples
from pipeline.loading.own_split import reading_examples
from pipeline.models.criterion import Criterion
from pipeline.precedence import FLAGS_BY_FIELD
from pipeline.preset_defaults import describe_preset
from pipeline.settings import Settings
from pipeline.train.attempts.attempt_settings import attempt_decisions
from pipeline.train.attempts.job_identity import options_of_earlier_attempts
from pipeline.train.choices.global_batch import with_global_batch
from pipeline.train.choices.microbatches import script_counts
from pipeline.train.choices.schedule import kept_schedule
from pipeline.train.decisions import Decisions
from pipeline.train.emulated import make_emulated
from pipeline.train.loop.fit_loop import FitLoop
from pipeline.train.plan import Task
from pipeline.train.run import deadline, loader_options, log_on_rank_zero, train, use_threads
from pipeline.train.run_hooks import RunHooks
from pipeline.zoo import make_model
from pipeline.zoo.user_model import UncutModel

logger = get_logger(__name__)

Load = Callable[..., datasets.Splits]  # `datasets.load`, with the arguments that the settings and the job determine


def run_recipe(
    settings: Settings,
    load_data: Callable[[Settings, Load], datasets.Splits],
    make_task: Callable[[Settings, datasets.Splits], Task],
    *,
    directory: Path,
) -> None:
    """Join the job, load the data, build the task and train it. Also serves --emulate and --test-io.

    Args:
        load_data: calls its second argument with the further keywords of `datasets.load`.
        directory: the directory of device_list.py.

    Raises:
        SystemExit: after one line and with status 2 for a usage error, with status 1 for any other error.
    """
    with report_failures():
        world = join_world(settings.placement, timeout_s=deadline(settings), directory=directory)
        name_checkpoint(settings, world, evaluates=settings.evaluate)
        if world.rank == 0:
            for line in describe_preset(settings):
                logger.info(line)
        decisions = attempt_decisions(settings, world)
        settings = decisions.settings
        world.select_device(settings.device)
        use_threads(world)
        if settings.emulate:
            max_depth = max(world.placement.depths)
            if not world.placement.is_rectangle and not settings.emulates_profile:  # all pipelines need the same blocks
                decisions = decisions.add(emulate_blocks=settings.emulate_blocks or max_depth)
            if settings.attempt is None:  # under --replan, some hosts may not see the checkpoint
                with logging_rank(world.rank):  # the emulated blocks depend on the schedule
                    decisions = decisions.add(**kept_schedule(decisions, settings_to_resume(settings), world.placement))
            if decisions.settings.has_script_batch_to_cut:  # the emulated times are per micro-batch
                accumulating = with_global_batch(decisions, pipelines=world.num_pipelines).settings
                decisions = decisions.add(microbatches=script_counts(accumulating, workers=max_depth)[0])
            task = make_emulated(decisions.settings, stages=max_depth, pipelines=world.num_pipelines)
            train(decisions, task, world)
            return
        stream_options: dict[str, Any] = {}
        if settings.task == "bert":
            stream_options = {"batch_size": settings.batch_size, "pipelines": world.num_pipelines}
        loaders = loader_options(settings, world)
        example_loaders = replace(loaders, seed=settings.seed)
        is_new_run = not resumes_checkpoint(settings)
        has_default_order = settings.shuffle is None and settings.partition_data == "random"
        load = partial(
            datasets.load,
            settings.dataset,
            data_dir=settings.data,
            seed=settings.seed,
            validation=settings.validate_every > 0 or settings.evaluate,
            training=not settings.evaluate,
            needs_all_shards=is_new_run and settings.preset is not None,
            needs_mixed_classes=is_new_run and has_default_order and not settings.evaluate,
            val_labels=settings.val_labels,
            warn=log_on_rank_zero(world),
            loaders=loaders,
            **stream_options,
        )
        with logging_rank(world.rank), reading_examples(example_loaders):
            splits = load_data(settings, load)
        if settings.task == "resnet":
            from pipeline.datasets.image_options import with_image_options  # BERT needs no torchvision

            if "fast_decode" in settings.from_preset and (reason := _why_no_fast_decode(settings, splits, world)):
                log_on_rank_zero(world)(f"preset {settings.preset}: dropped --fast-decode: {reason}")
                decisions = decisions.add(fast_decode=False)
                settings = decisions.settings
            splits = with_image_options(splits, settings, dataset=settings.dataset)
        if not settings.test_io:
            with logging_rank(world.rank), reading_examples(example_loaders):
                task = make_task(settings, splits)
            if task.val is None or not settings.validate_every:
                decisions = _without_presets_validation(decisions, log_on_rank_zero(world))
            train(decisions, task, world, hooks=_KeepWeights())
        elif world.rank == 0:
            datasets.test_io(
                splits.train,
                batch_size=settings.batch_size,
                workers=settings.workers or 0,
                disp_batches=settings.disp_batches,
            )


def resumes_checkpoint(settings: Settings) -> bool:
    """Whether the run continues a checkpoint or a snapshot, and so must not be refused for how it was started."""
    directory = settings.resume_directory
    return directory is not None and bool(local_snapshot(directory) or find_latest(directory))


def _without_presets_validation(decisions: Decisions, log: Callable[[str], None]) -> Decisions:
    """Drop the options that need validations, if only the preset has set them. A typed option is refused later."""
    settings = decisions.settings
    defaults: dict[str, Any] = {}
    for name in (*settings.validation_options, "early_stopping_threshold"):
        if name in settings.from_preset:
            log(f"preset {settings.preset}: dropped {option(name)}: this run does not validate")
            defaults[name] = FLAGS_BY_FIELD[name].default
    return decisions.add(**defaults)


def _why_no_fast_decode(settings: Settings, splits: datasets.Splits, world: World) -> str:
    """Return why the run cannot follow its preset's --fast-decode, or ""."""
    from pipeline.datasets.image_options import NEEDS_OF_FAST_DECODE, allows_fast_decode

    if not allows_fast_decode(splits.train):
        return NEEDS_OF_FAST_DECODE
    if options_of_earlier_attempts(settings, world).get("--fast-decode") is False:
        return "the job was started without it"
    return ""


class _KeepWeights(RunHooks):
    """Makes a run on real data export into --out, if the run would otherwise save its weights nowhere."""

    @override
    def after_load(self, worker: FitLoop) -> None:
        settings = worker.settings
        is_measurement = settings.dataset == "synthetic" or is_switched_on(os.environ, TRIAL)
        is_saved = settings.saves_state or settings.export is not None or worker.was_already_complete
        worker.checkpoints.exports_into_out = not (is_measurement or is_saved or settings.evaluate)


def recipe_task(settings: Settings, splits: datasets.Splits, criterion: Criterion, **model_options: Any) -> Task:
    """Return the task of --model on these data, with `criterion` unless --loss replaces it.

    An `nn.Module` that is more than a sequence of its children is cut as by `heturun.cut`.

    Args:
        model_options: keywords for the model's factory function.

    Raises:
        UserError: the model or the loss cannot be loaded, or do not fit the data.
    """
    if settings.label_smoothing and getattr(criterion, "label_smoothing", None) != settings.label_smoothing:
        raise UserError(
            "--label-smoothing is set, but this script's criterion does not use that value; create the criterion with "
            "label_smoothing=settings.label_smoothing, as train_resnet.py does"
        )
    (example,) = readable_samples(splits.train.inputs, 1)
    try:
        model = make_model(settings.model, example=example, init_seed=settings.seed, **model_options)
    except UncutModel as uncut:
        model = None
        module = uncut.module
    if model is None:
        task = task_with_module(module, splits, criterion, settings)
    else:
        task = task_with_blocks(model, splits, criterion, settings)
    if settings.task != "resnet":
        return task
    from pipeline.datasets.batch_augmentation import BatchAugmentation

    augmentation = BatchAugmentation.of(settings, splits.train, seed=settings.seed)
    if augmentation is not None:
        augmentation = replace(
            augmentation,
            labels_travel=model is None,
            targets_have_images=settings.loss is not None,
            checks_labels=criterion.uneven,
        )
    return replace(task, augmentation=augmentation)
