"""`heturun.fit`: train any model on any data set, in one process or as one rank of a job."""

import os
import tempfile
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, override

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from pipeline.api.evaluation import make_evaluation
from pipeline.api.task import make_task
from pipeline.cluster.world import World
from pipeline.core.log import get_logger, logging_rank
from pipeline.errors import UserError
from pipeline.export.final_weights import Weights, collect_weights, put_weights, stage_weights
from pipeline.export.model_files import ModelFiles
from pipeline.frontend.cut import is_on_meta
from pipeline.frontend.earlier_jobs import abandon, end_earlier_jobs
from pipeline.frontend.generation import Generation
from pipeline.frontend.initial_weights import share_initial_weights
from pipeline.frontend.job import chief_host, join_job, report_uncaught_errors
from pipeline.frontend.kept_weights import KeptWeights
from pipeline.frontend.options import Options, resolve_options
from pipeline.frontend.own_module import set_up_module
from pipeline.frontend.result import Result
from pipeline.frontend.sampling import share_run, with_sampler
from pipeline.frontend.script_group import without_ddp
from pipeline.frontend.start import check_start, describe_batch, module_of
from pipeline.loading.collate import Collate
from pipeline.loading.counting import Count
from pipeline.loading.startup_process import end_startup_processes
from pipeline.loading.user_data import Loaded, unwrap_loader
from pipeline.models.global_rng import kept_generators
from pipeline.models.layered import LayeredModel
from pipeline.models.offloading import stop_offloading
from pipeline.models.replay.batch import Loss
from pipeline.models.replay.cut import CutModel
from pipeline.models.tensor_subclasses import flattened
from pipeline.replan.export_for_hosts import export_for_hosts, wanted_directory
from pipeline.replicas.collectives import Collectives
from pipeline.stage.optim.user import UserOptimizer, check_no_optimizer_options
from pipeline.stage.stage import Stage
from pipeline.train.attempts.attempt_settings import attempt_decisions
from pipeline.train.decisions import Decisions
from pipeline.train.loop.fit_loop import FitLoop
from pipeline.train.plan import Task
from pipeline.train.run import train
from pipeline.train.run_hooks import RunHooks
from pipeline.train.startup import set_up_device

logger = get_logger(__name__, rank_zero_only=True)


def fit(
    model: nn.Module | LayeredModel,
    data: Any = None,
    *,
    val: Any = None,
    test: Any = None,
    loss: Loss | None = None,
    count: Count | None = None,
    collate: Collate | None = None,
    sampler: Iterable[int] | None = None,
    processing_class: Any = None,
    compute_metrics: Callable[[Any], Any] | None = None,
    preprocess_logits_for_metrics: Callable[[Any, Any], Any] | None = None,
    label_names: Sequence[str] | None = None,
    callbacks: Sequence[Any] | None = None,
    optimizer: Optimizer | str | None = None,
    scheduler: LRScheduler | None = None,
    init: str | os.PathLike[str] | None = None,
    example: Any = None,
    check: bool = True,
    argv: Sequence[str] | None = None,
    **options: Any,
) -> Result:
    """Train an unchanged model. Every rank calls this with its own copy of the model and of the data.

    In one process, or with one stage, `model` then holds the trained weights. Otherwise it holds the weights of the
    rank's own stage, and the other weights are on the meta device; `Result.export` writes all of them.

    Args:
        model: an `nn.Module`, the result of `cut`, or a hand-written `LayeredModel`.
        data, val, test: map-style or iterable data sets of dicts or tuples, or DataLoaders, to train on, to validate
            on, and to predict with the final weights. `val` may be a dict of named sets; `test` needs no labels.
        compute_metrics: `EvalPrediction` of a whole data set -> {name: number}.
        preprocess_logits_for_metrics: (logits, labels) of a micro-batch -> what is kept of the logits.
        label_names: the keys of the labels in a batch; by default the keys that contain "label".
        callbacks: objects with some of `on_train_begin`, `on_log`, `on_evaluate`, `on_save` and `on_train_end`.
        loss: (model, batch) -> a scalar, or (scalar, {name: mean}). By default `model(**batch).loss` for a
            dict, and the cross-entropy for (input, label). For hand-written blocks, a `Criterion`.
        count: batch -> the number of items that the batch's loss is a mean of; by default the loss is tested.
        collate: list of samples -> batch.
        sampler: the indices of an epoch, for all pipelines together; it is iterated once per epoch.
        processing_class: the tokenizer or processor for exports and checkpoints; by default the one in `collate`.
            Without `collate`, it also pads encoded texts and their labels.
        optimizer: a torch optimiser on the model's parameters, or a value of `--optimizer`; by default AdamW.
        scheduler: a torch scheduler of that optimiser.
        init: the weights to start from: safetensors, a `save_pretrained` directory or a name on the Hugging Face Hub.
        example: a small batch to trace the model on, in place of the first two samples.
        check: compare the stages with the whole model before they train.
        argv: flags, which override `options`; by default the script's arguments, but none in a notebook or in pytest.
        options: any flag by its name, such as `epochs=3` or `pipeline="gpipe"`.

    Raises:
        UserError: the options, the model and the data do not fit together, or do not fit the launched processes.
        SystemExit: with status 0 after `--help`, `--dry-run` or `--measure`, so that the script goes no further;
            also on a rank without the trained weights, because an elastic job has finished while the rank was lost.
    """
    report_uncaught_errors()
    of_task = {"val": val, "test": test, "loss": loss, "count": count, "example": example, "check": check}
    of_task["evaluation"] = make_evaluation(compute_metrics, preprocess_logits_for_metrics, label_names, callbacks)
    loaded = unwrap_loader(data, sampler)
    options = {**options, "init": init}
    return _join_and_fit(model, loaded, collate, processing_class, optimizer, scheduler, of_task, options, argv)


def _join_and_fit(
    model: nn.Module | LayeredModel,
    loaded: Loaded,
    collate: Collate | None,
    processing_class: Any,
    optimizer: Optimizer | str | None,
    scheduler: LRScheduler | None,
    of_task: dict[str, Any],
    options: dict[str, Any],
    argv: Sequence[str] | None,
) -> Result:
    """Join the job and carry out `fit`; `of_task` holds the arguments that only `make_task` needs."""
    model, wrapper = without_ddp(model)
    optimizer_name = optimizer if isinstance(optimizer, str) else None
    resolved = resolve_options({**options, "optimizer": optimizer_name}, argv, of_loader=loaded.options)
    has_workers = options.get("workers") is not None or "workers" in resolved.flags
    of_task = {**of_task, "loader": loaded.loader, "sampler": loaded.sampler, "has_workers": has_workers}
    data = loaded.data
    collate = loaded.collate or collate
    files = ModelFiles(module_of(model), processing_class)
    files.note_collator(collate)
    optimizer_object = None if isinstance(optimizer, str) else optimizer
    user_optimizer = _user_optimizer(model, optimizer_object, scheduler, resolved)
    world = join_job(resolved, wrapper=wrapper)
    decisions = attempt_decisions(resolved.settings, world)
    settings = decisions.settings
    with logging_rank(world.rank):
        check_start(model, settings, world)
        logger.info(describe_batch(model, settings, world))

        def task_of() -> Task:
            task = make_task(
                model, data, settings, world, collate=collate, processing_class=processing_class, **of_task
            )
            train = with_sampler(task.training_data, loaded, settings, pipelines=world.num_pipelines)
            task = replace(task, chooses_schedule=not settings.is_chosen("pipeline"))
            task = replace(task, plan_file=Path(settings.out, "plan.txt"))
            return replace(task, train=train, optimizer=user_optimizer, model_files=files.as_tensors)

        result = _fit(model, task_of, decisions, world, processing_class=files.processing_class)
    if resolved.flags.keys() & {"dry_run", "measure"}:
        raise SystemExit(0)
    if result._weights is not None and not settings.evaluate:
        result._rescue_before_refusal()
        export_for_hosts(wanted_directory(), result._export, is_main=True)
    if settings.export is not None:
        result.export(settings.export)
    elif result.is_main and settings.is_elastic_on(world.num_pipelines) and _replaces_lost_rank(world):
        _keep_weights(result)
    return result


def _replaces_lost_rank(world: World) -> bool:
    """Whether this rank, which is the main rank, would not be if all ranks were live."""
    chief = chief_host(world)
    usual = min(range(world.size), key=lambda rank: (world.places[rank].host != chief, rank))
    return world.rank != usual


def _keep_weights(result: Result) -> None:
    """Export the weights unless a checkpoint has them, since the script may save them only on a rank that is lost."""
    settings = result.settings
    if settings.checkpoint is not None or settings.evaluate:
        return
    try:
        os.makedirs(settings.out, exist_ok=True)
        result.export(tempfile.mkdtemp(prefix="model-", dir=settings.out))
    except (OSError, UserError) as error:  # the script may yet save them itself
        get_logger(__name__).warning(f"warning: the trained weights cannot be exported: {error}")


def _fit(
    model: nn.Module | LayeredModel,
    task_of: Callable[[], Task],
    decisions: Decisions,
    world: World,
    *,
    processing_class: Any,
) -> Result:
    """Make the task and train it. Clean up the module and restore the random generators however training ends."""
    end_earlier_jobs(world)
    set_up_device(decisions.settings, world)
    module = module_of(model)
    if module is not None:
        stop_offloading(module)  # a Trainer may have left offloading on
    on_meta = is_on_meta(model)
    with (
        kept_generators(world.device),
        ExitStack() if module is None else set_up_module(module, world.device) as cleanup,
    ):
        cleanup.callback(end_startup_processes)
        task = task_of()
        if isinstance(task.model, CutModel):
            cleanup.enter_context(task.model.recipe.cleanup)
        return _run(model, task, decisions, world, reads_init=on_meta, processing_class=processing_class)


def _user_optimizer(
    model: nn.Module | LayeredModel, optimizer: Optimizer | None, scheduler: LRScheduler | None, options: Options
) -> UserOptimizer | None:
    if optimizer is None and scheduler is None:
        return None
    if not isinstance(model, nn.Module):
        raise UserError(
            "an optimiser object needs the nn.Module that it was built on; pass that module, not its blocks"
        )
    check_no_optimizer_options(options.given)
    return UserOptimizer(model, optimizer, scheduler)


def _run(
    model: nn.Module | LayeredModel,
    task: Task,
    decisions: Decisions,
    world: World,
    *,
    reads_init: bool,
    processing_class: Any,
) -> Result:
    hooks = _FitHooks(model, task, world)
    try:
        if reads_init:  # the blocks read the weights themselves
            decisions = decisions.add(init=None, init_partial=False)
        train(decisions, task, world, hooks=hooks)
    except BaseException:
        abandon(world)  # the script may catch the error, and start another job
        hooks.keep_progress()
        raise
    if hooks.module is not None:
        # The module has its buffers already, unless threads have trained copies of it.
        parameters = flattened(dict(hooks.module.named_parameters(remove_duplicate=False)))
        weights = {name: tensor for name, tensor in hooks.own.items() if name in parameters or world.identity.threads}
        put_weights(hooks.module, weights)
        if hooks.all is not None and (world.identity.threads or max(world.placement.depths) == 1):
            hooks.kept.note_taken()
    return Result(
        steps=hooks.steps,
        val_losses=hooks.val_losses,
        settings=(hooks.decisions or decisions).reported,
        **hooks.evaluated,
        _weights=hooks.all,
        _model=model,
        _generation=hooks.generation,
        _processing_class=processing_class,
        _kept=hooks.kept,
    )


def _evaluated(worker: FitLoop) -> dict[str, Any]:
    monitor = worker.monitor
    best = worker.monitor.best_checkpoint()
    return {
        "metrics": monitor.metrics | worker.test_output.metrics,
        "predictions": worker.test_output.predictions,
        "best_metric": monitor.best.value,
        "best_global_step": monitor.best.step,
        "best_model_checkpoint": None if best is None else best[0],
    }


class _FitHooks(RunHooks):
    """The `RunHooks` of `fit`; workers that are threads share one instance.

    Attributes:
        module: the module that is to hold the trained weights, if there is one.
        own: the trained weights of this process.
        all: the trained weights of the whole model, in the main process.
    """

    writes_export = True  # `Result.export` needs no shared file system, unlike the worker's export

    def __init__(self, model: nn.Module | LayeredModel, task: Task, world: World) -> None:
        self._blocks = task.model
        self._one_process = world.size == 1 or world.identity.threads
        self.module = module_of(model)
        self._on_meta = is_on_meta(self.module)
        self._copies: list[Stage] = []  # the first pipeline's stages, if they train copies of the module
        self.generation = Generation(model if self.module is None else self.module)
        self.own: Weights = {}
        self.all: Weights | None = None
        self.decisions: Decisions | None = None  # the plan's decisions; a dry run builds no worker
        self.kept = KeptWeights()
        self.steps = 0
        self.val_losses: tuple[float, ...] = ()
        self.evaluated: dict[str, Any] = {}  # the fields of `Result` that follow from metrics

    @override
    def before_build(self, collectives: Collectives) -> None:
        share_initial_weights(self._blocks, collectives)

    @override
    def after_load(self, worker: FitLoop) -> None:
        share_run(worker)
        self.decisions = worker.plan.decisions
        if self.decisions.asked.export is not None:
            worker.stage.state.model_state(strict=True)  # refuse now what the export could not store
        if self.module is not None:
            self.generation = Generation(self.module, worker)
        if worker.world.identity.threads and worker.world.pipeline == 0:
            self._copies.append(worker.stage)

    def keep_progress(self) -> None:
        """After an interruption, give the module what workers that are threads have trained so far."""
        if self.module is not None:
            for stage in self._copies:
                put_weights(self.module, stage_weights(stage))

    @override
    def left_out(self, worker: FitLoop) -> None:
        if not self._one_process:  # else the threads that have finished fill the model
            text = f"the job finished without rank {worker.world.rank}, so that rank has no trained weights"
            get_logger(__name__).warning(f"{text}; the script exits on that rank")
            raise SystemExit(0)

    @override
    def finish(self, worker: FitLoop) -> None:
        self.steps = worker.step_schedule.updates_after(worker.batches)
        self.kept = KeptWeights(recovery=worker.session.recovery_directory, are_saved=worker.settings.saves_state)
        validations = worker.collectives.from_last_stage(worker.log.curves()["validations"])
        self.val_losses = tuple(float(value) for _, value in validations)
        if worker.world.is_last_stage or not self._one_process:  # only last-stage threads have the predictions
            self.evaluated = _evaluated(worker)
        if not self._one_process:
            live = stage_weights(worker.stage, copy=False)
            self.all = collect_weights(worker, live, on_disk=self._on_meta, model=self.module)
            collected = self.all or {}
            self.own = {name: collected.get(name, tensor) for name, tensor in live.items()}
        elif worker.world.pipeline == worker.replicas.writer_pipeline:
            self.own.update(stage_weights(worker.stage))
            self.all = self.own
        if not self._one_process and max(worker.world.placement.depths) > 1 and self.module is not None:
            logger.info("each rank keeps only its stage of the model; result.export() writes all weights")
