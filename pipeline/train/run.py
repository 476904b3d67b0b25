"""Entry point of a training script: `train` takes one rank from its settings to the final summary."""

import gc
import math
import os
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

import torch

from pipeline.checkpointing.last_save import report_resume
from pipeline.cluster.hardware.cpu_limits import threads_per_worker, usable_cores
from pipeline.cluster.launcher_client import FINISHED
from pipeline.cluster.signals import has_own_handlers, saving_on_signals
from pipeline.cluster.snapshots.store import local_snapshot
from pipeline.cluster.world import World
from pipeline.core.clock_offset import HostClock
from pipeline.core.config.training import PlacementConfig
from pipeline.core.deadlines import DEFAULT_TIMEOUT_S
from pipeline.core.extra_arguments import TRIAL, is_switched_on
from pipeline.core.gc_freeze import freeze_objects
from pipeline.core.log import STDOUT, get_logger, logging_rank
from pipeline.core.warnings_file import begin_file, record_error, recording_warnings
from pipeline.errors import Fenced, PeerLost, Preempted, TooFewReplicas, TrainingDiverged, UserError
from pipeline.hetero.slowdowns import Slowdowns
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.own_split import read_by_loaders, seeded_if_random
from pipeline.loading.seeding import TRAIN, VALIDATION
from pipeline.loading.startup_process import end_startup_processes
from pipeline.placement import Place
from pipeline.replan.snapshots import Snapshots, snapshots_for
from pipeline.replicas.collectives import Collectives, Done, StaticCollectives
from pipeline.report.job_totals import Totals
from pipeline.report.peak_memory import forget_peak_memory
from pipeline.report.recording import Recording, write_recording
from pipeline.report.summary import RankReport, write_reports
from pipeline.report.training_log import TrainingLog
from pipeline.settings import Settings
from pipeline.train.attempts.attempt_settings import attempt_decisions
from pipeline.train.attempts.job_identity import identify_task, kept_options
from pipeline.train.checks.preflight import check_weights
from pipeline.train.choices.amp import choose_amp
from pipeline.train.choices.microbatches import choose_script_microbatches, coupling_of, with_tested_loss
from pipeline.train.decisions import Decisions
from pipeline.train.evaluate import evaluate
from pipeline.train.loop.fit_loop import FitLoop
from pipeline.train.loop.watchdog import ending_if_hung
from pipeline.train.loop.worker import Worker
from pipeline.train.plan import Task, recovers_in_out
from pipeline.train.profiling.measure import measure
from pipeline.train.profiling.memory_model import MemoryModel
from pipeline.train.run_hooks import NO_HOOKS, RunHooks
from pipeline.train.saving.directory_checks import check_checkpoint_directory
from pipeline.train.saving.out_recovery import may_recover
from pipeline.train.saving.stream_state import position_stream
from pipeline.train.startup import (
    dry_run,
    join_replicas,
    open_worker,
    prepare_run,
)
from pipeline.train.thread_launcher import run_threads
from pipeline.transport.protocol import Transport

logger = get_logger(__name__)
rank_zero_logger = get_logger(__name__, rank_zero_only=True)


def train(settings: Settings | Decisions, task: Task, world: World, *, hooks: RunHooks = NO_HOOKS) -> None:
    """Train `task` as this rank of `world`; rank 0 prints the summary and writes the plots.

    With --dry-run, --evaluate or --measure, do that instead. Under `heturun --launcher threads` this one process runs
    all ranks.

    Args:
        settings: the options, or their `attempt_decisions` if the caller has added decisions of its own.

    Raises:
        UserError: the settings, layout, model and data do not fit together.
        PeerLost: another rank went away.
        Preempted: a `SystemExit`; the run has saved to --checkpoint after SIGTERM or SIGUSR1.
    """
    decisions = settings if isinstance(settings, Decisions) else attempt_decisions(settings, world)
    task = _with_own_splits_in_loaders(task, decisions.settings, world)
    identify_task(decisions.settings, partial(with_seeded_samples, task, decisions.settings.seed), world)
    decisions = decisions.add(**kept_options(decisions.settings, world))
    if hooks.writes_export:
        decisions = decisions.add(export=None)
    decisions, task = prepare_run(decisions, task, world)
    settings = decisions.settings
    with logging_rank(world.rank):
        if settings.dry_run:
            if world.rank == 0:
                dry_run(decisions, task, world)
            return
        task = with_seeded_samples(task, settings.seed)
        if world.identity.threads and (settings.evaluate or settings.measure):
            mode = "--evaluate" if settings.evaluate else "heturun profile"
            raise UserError(
                f"{mode} cannot be used with --launcher threads, whose workers can only train; use --launcher local"
            )
        if settings.evaluate:
            evaluate(decisions, task, world, hooks=hooks)
            return
        if settings.measure:
            check_weights(settings, task)
            measuring_ranks = StaticCollectives(world)
            decisions = decisions.add(**choose_amp(settings, world, measuring_ranks))
            task = with_tested_loss(task, decisions.settings, world, measuring_ranks)
            if settings.chooses_microbatches and coupling_of(task):
                decisions = decisions.add(microbatches=1)
            elif settings.chooses_microbatches and task.loss_samples > 1:
                most = max(1, settings.batch_size // task.loss_samples)
                decisions = decisions.add(microbatches=min(settings.num_microbatches, most))
            elif settings.has_script_batch_to_cut:
                count = choose_script_microbatches(decisions.settings, MemoryModel(task, world), measuring_ranks, {})
                decisions = decisions.add(microbatches=count)
            measure(decisions.settings, task, measuring_ranks)
            return
        snapshots = snapshots_for(settings)
        if snapshots is None and world.identity.threads:
            with _catching_signals(settings, world):
                run_threads(settings, task, world, partial(train_rank, decisions, hooks=hooks))
        else:
            decisions, collectives = join_replicas(decisions, world)
            decisions = decisions.add(snapshot_every=None if snapshots is None else snapshots.interval)
            with _catching_signals(decisions.settings, world):
                train_rank(decisions, task, collectives, hooks=hooks, snapshots=snapshots)


def _catching_signals(settings: Settings, world: World) -> AbstractContextManager[None]:
    if settings.saves_state:
        return saving_on_signals(settings.grace_s, world.control)
    recovers = may_recover(world) and recovers_in_out(settings)
    if recovers and not settings.is_elastic_on(world.num_pipelines) and not has_own_handlers():
        return saving_on_signals(settings.grace_s, world.control, is_deferred=True)
    return nullcontext()


@contextmanager
def _closing_if_preempted(worker: FitLoop) -> Iterator[None]:
    """Close the logs if the body stops on a signal; if the whole job stops, no rank exits before all have saved."""
    try:
        yield
    except Preempted as stop:
        worker.log.close()
        worker.progress.close()
        if stop.whole_job:
            with suppress(PeerLost, TooFewReplicas):  # the checkpoint is complete, so losing a peer now is harmless
                worker.collectives.barrier()
                worker.replicas.close()
                worker.transport.close()
                worker.collectives.close()
        raise


@contextmanager
def _recording_problems(worker: FitLoop) -> Iterator[None]:
    """Write this rank's warnings to --out, and also an exception from the body if it ends the whole job."""
    out = Path(worker.settings.out)
    with recording_warnings(out):
        try:
            yield
        except Exception as error:
            if isinstance(error, TrainingDiverged | TooFewReplicas) or not worker.collectives.is_elastic:
                record_error(out, f"{type(error).__name__}: {error}")
            raise


def train_rank(
    decisions: Decisions,
    task: Task,
    collectives: Collectives,
    transport: Transport | None = None,
    *,
    hooks: RunHooks = NO_HOOKS,
    snapshots: Snapshots | None = None,
) -> None:
    """Plan the run, build the worker, train and write the results. `transport` defaults to --backend's transport."""
    world = collectives.world
    check_checkpoint_directory(decisions.settings, collectives)
    worker, machine = open_worker(FitLoop, decisions, task, collectives, transport, hooks=hooks, snapshots=snapshots)
    resume = worker.plan.resume
    if (
        resume is not None
        and collectives.is_leader
        and not collectives.joined_late
        and not local_snapshot(resume.folder)
    ):
        report_resume(world, resume.folder)
    checkpoints = worker.checkpoints
    finished = False
    with closing(worker.monitor), ExitStack() as watched, _closing_if_preempted(worker), checkpoints.open():
        if not collectives.joined_late:  # a late joiner copies a live replica instead
            checkpoints.load()
        hooks.after_load(worker)
        position_stream(worker.plan, worker.task, collectives)
        end_startup_processes()
        freeze_objects()  # else a garbage collection scans all loaded objects in mid-step, while other ranks wait
        watched.callback(gc.unfreeze)  # the script may continue and drop its model
        if is_switched_on(os.environ, TRIAL):  # only the first trial measures the blocks
            forget_peak_memory(str(world.device))
        is_recorded = not worker.was_already_complete
        if is_recorded and collectives.is_leader and not collectives.joined_late:
            begin_file(Path(worker.settings.out), resumes=resume is not None)
        collectives.barrier()
        if is_recorded:
            watched.enter_context(_recording_problems(worker))
        watched.enter_context(ending_if_hung(worker))  # only now, since skipping ahead in a stream may take any time
        started = perf_counter()
        with machine.until_preempted(), worker.interruptible():
            worker.run()
        warn_if_slowdown_unused(
            worker.slowdowns, world.places, perf_counter() - started, f"--hetero {worker.settings.hetero}"
        )
        if not worker.job_ended:
            with suppress(Fenced):  # declared lost so late that the job has ended without this pipeline
                checkpoints.export(worker.batches)
                checkpoints.rescue()
                write_trace(worker)
                write_summary(worker)
                hooks.finish(worker)
                finished = True
    if finished and collectives.is_elastic and world.control is not None:
        world.control.publish(FINISHED, "")
    worker.progress.close()
    collectives.close()
    checkpoints.raise_if_failed()
    if finished and world.pipeline == worker.replicas.writer_pipeline and not world.stage:
        if snapshots is not None:
            snapshots.finish()
        if checkpoints.exports and worker.session.recovery_directory is not None:
            shutil.rmtree(worker.session.recovery_directory, ignore_errors=True)
    if not finished:
        hooks.left_out(worker)


def warn_if_slowdown_unused(slowdowns: Slowdowns, places: Sequence[Place], lasted_s: float, name: str) -> None:
    """Warn if training ended before the first slowdown of the --hetero profile `name` began."""
    first_s = slowdowns.first_s(places)
    if lasted_s < first_s < math.inf:
        rank_zero_logger.warning(
            f"{name} has done nothing: it begins after {first_s:.3g} s, but training took only {lasted_s:.3g} s; "
            "train longer, or speed up a named profile, as in bad_worker:scale=600",
            extra=STDOUT,
        )


def write_trace(worker: Worker) -> None:
    """Write this rank's recording into the --trace directory, if that is set. A failure only warns."""
    directory = worker.settings.trace
    control = worker.world.control
    if directory is None or worker.was_already_complete:
        return
    try:
        clock = HostClock() if control is None else control.host_clock()
    except ConnectionError:  # the launcher is gone, so the host's offset is unknown
        clock = HostClock()
    is_unequal = bool(worker.plan.unequal) or len(set(worker.plan.batch.microbatches)) > 1
    try:
        write_recording(directory, Recording(worker.report(), clock, worker.settings.to_values(), is_unequal))
    except UserError as error:
        logger.warning(f"warning: {error}")


def write_summary(worker: FitLoop) -> None:
    """Gather all ranks' reports, print the summary and write it to --out. A failure to write only warns.

    The lowest live rank writes the summary. If it is lost meanwhile, the next rank takes over.
    """
    collectives = worker.collectives
    out = worker.settings.out
    local_results: dict[str, Any] = {
        "report": worker.report(steps=worker.settings.trace_steps).to_values(),
        **worker.log.curves(),
    }
    local_results["job"] = worker.log.totals.now()._asdict() if isinstance(worker.log, TrainingLog) else None
    local_results["utilisation"] = worker.log.utilisation(1.0) if isinstance(worker.log, TrainingLog) else {}
    worker.log.close()
    worker.transport.close()
    written = False
    while not written:
        gathered = collectives.gather_to_zero(local_results)
        if gathered is not None and worker.was_already_complete:
            updates = worker.step_schedule.made
            logger.info(
                f"the run had already finished, after {updates} updates: nothing was trained, and {out} is unchanged"
            )
        elif gathered is not None:
            try:
                _write_gathered(gathered, out, plots=worker.settings.draws_plots)
            except UserError as error:
                logger.warning(f"warning: {error}")
        written = collectives.agree(Done(gathered is not None), patient=True).is_done


def _write_gathered(gathered: Sequence[Mapping[str, Any]], out: str, *, plots: bool) -> None:
    reports = [RankReport.from_values(results["report"]) for results in gathered]
    last_stage = next((results for results in gathered if results["curve"]), gathered[-1])
    curves = {name: last_stage[name] for name in ("curve", "validations", "reached", "timed")}
    job = None if last_stage["job"] is None else Totals(**last_stage["job"])
    write_reports(
        out, reports, plots=plots, job=job, cores=usable_cores(), unit_utilisation=last_stage["utilisation"], **curves
    )


def log_on_rank_zero(world: World) -> Callable[[str], None]:
    """Return a function that logs a line on rank 0 only: a warning, printed to stdout by default."""
    if world.rank != 0:
        return lambda line: None
    return partial(logger.warning, extra=STDOUT)


def deadline(settings: PlacementConfig) -> float:
    """Return the seconds to wait for a peer: --timeout, else the launcher's, else 300."""
    return settings.timeout or float(os.environ.get("HETURUN_TIMEOUT") or DEFAULT_TIMEOUT_S)


def loader_options(settings: Settings, world: World, *, is_given: bool = True) -> LoaderOptions:
    """Return the job's options for the loader processes of a user's data; `is_given` is as in `LoaderOptions`."""
    return LoaderOptions(
        workers=settings.workers or 0,
        is_given=is_given,
        timeout_s=world.timeout_s,
        pipeline=world.pipeline,
        pipelines=1 if world.identity.threads else world.num_pipelines,  # threads share one data set
    )


def _with_own_splits_in_loaders(task: Task, settings: Settings, world: World) -> Task:
    """Return the task, wrapped so that only loader processes read samples of a script's own classes."""
    loaders = loader_options(settings, world)
    wrap = partial(read_by_loaders, loaders=loaders, seed=settings.seed, hosts_may_differ=settings.attempt is not None)
    train = wrap(task.train, split=TRAIN)
    val = wrap(task.val, split=VALIDATION)
    test = wrap(task.evaluation.test, split=VALIDATION)
    named: dict[str, Any] = {}
    for name, data in task.evaluation.named.items():
        named[name] = val if data is task.val else wrap(data, split=VALIDATION)
    evaluation = replace(task.evaluation, named=named, test=test)
    if train is task.train and val is task.val and evaluation == task.evaluation:
        return task
    return replace(task, train=train, val=val, evaluation=evaluation)


def use_threads(world: World) -> None:
    """Divide a host's cores among its CPU ranks, unless OMP_NUM_THREADS is set."""
    if world.device.type == "cpu" and "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(threads_per_worker(world.local_size))


def with_seeded_samples(task: Task, seed: int) -> Task:
    """Return `task` with seeded samples in each split whose first sample draws from a global generator.

    This covers scripts that build their own `Task`. The splits of `--dataset FILE.py:NAME` are seeded already.
    """
    train = seeded_if_random(task.train, seed=seed, split=TRAIN)
    val = seeded_if_random(task.val, seed=seed, split=VALIDATION)
    if train is task.train and val is task.val:
        return task
    return replace(task, train=train, val=val)
