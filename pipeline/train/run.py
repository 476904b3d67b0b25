"""Entry point of a training script: `train` takes one rank from its settings to the final summary."""

from __future__ import annotations

import atexit
import gc
import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any, NamedTuple

import torch

from pipeline.cluster.cpu_limits import threads_per_worker
from pipeline.cluster.launcher_client import FINISHED
from pipeline.cluster.malloc_tuning import keep_freed_memory
from pipeline.cluster.signals import saving_on_signals
from pipeline.cluster.world import World
from pipeline.core.clock_offset import HostClock
from pipeline.core.config.training import PlacementConfig
from pipeline.core.io.stdout import print_line as print_line  # released scripts import it from here
from pipeline.core.job_restart import resumes_own_checkpoint
from pipeline.core.log import STDOUT, get_logger, logging_rank, set_log_level
from pipeline.errors import Fenced, PeerLost, Preempted, TooFewReplicas, UserError
from pipeline.hetero.load import read_profile
from pipeline.hetero.preemption import PreemptibleMachine
from pipeline.hetero.slowdowns import Slowdowns, check_places
from pipeline.hetero.throttled_transport import throttled
from pipeline.models.shared import with_all_ties
from pipeline.placement import Place
from pipeline.replicas.collectives import Collectives, StaticCollectives
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.report.summary import RankReport, write_reports
from pipeline.schedules.orders import schedule_of
from pipeline.schedules.program import edges
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.config import ReplicaConfig
from pipeline.sync.registry import SERVED, is_elastic
from pipeline.timelines.recording import Recording, write_recording
from pipeline.train.checkpointing.googlenet_pooling import with_trained_pooling
from pipeline.train.checkpointing.manager import broadcast_resume_state
from pipeline.train.checkpointing.preflight import check_weights
from pipeline.train.checkpointing.streams import position_stream
from pipeline.train.compressed_links import with_activation_compression
from pipeline.train.data_check import check_same_data, stored_fingerprint
from pipeline.train.device_setup import set_up_device
from pipeline.train.evaluate import evaluate
from pipeline.train.legacy_arguments import drop_ignored_options, with_log_lines
from pipeline.train.lr.large_batch import describe_large_batch, with_macrobatch
from pipeline.train.lr.schedules import muon_matrices, with_scaled_lr
from pipeline.train.output_paths import check_outputs_writable, rank_outputs
from pipeline.train.partitioning import balanced_partition, resolve_partition, static_partition
from pipeline.train.plan import NO_SLOWDOWNS, RunPlan, Task, plan_run, with_launch_order
from pipeline.train.profiling.measure import measure
from pipeline.train.profiling.memory_check import check_memory, log_memory_estimate
from pipeline.train.profiling.profile_cache import ProfileCache
from pipeline.train.run_hooks import NO_HOOKS, RunHooks
from pipeline.train.seeded_samples import with_seeded_samples
from pipeline.train.stage_check import check_stages
from pipeline.train.thread_launcher import run_threads
from pipeline.train.trainer import Trainer
from pipeline.train.user_optimizer import check_synchroniser
from pipeline.train.watchdog import ending_if_hung
from pipeline.transport import choose_transport, device_waiter, needs_launch_order
from pipeline.transport.protocol import Transport

logger = get_logger(__name__)
rank_zero_logger = get_logger(__name__, rank_zero_only=True)

DEFAULT_TIMEOUT_S = 300.0


def train(settings: Settings, task: Task, world: World, *, hooks: RunHooks = NO_HOOKS) -> None:
    """Train `task` as this rank of `world`; rank 0 prints the summary and writes the plots.

    With --dry-run, --evaluate or --measure, do that instead. Under `heturun --launcher threads` this one process runs
    all ranks.

    Raises:
        UserError: the settings, layout, model and data do not fit together.
        PeerLost: another rank went away.
        Preempted: a `SystemExit`; the run has saved to --checkpoint after SIGTERM or SIGUSR1.
    """
    prepare_process(settings, world)
    check_synchroniser(settings, task.optimizer)
    with logging_rank(world.rank):
        settings, task = drop_ignored_options(settings), with_log_lines(task, settings)
        if resumes_own_checkpoint(os.environ, settings.checkpoint, settings.resume):
            settings = replace(settings, resume="")
        settings = with_macrobatch(settings, pipelines=world.num_pipelines)
        elastic = settings.elastic and (world.num_pipelines > 1 or settings.synchroniser in SERVED)
        task = replace(task, model=with_all_ties(task.model))
        if settings.dry_run:
            if world.rank == 0:
                dry_run(settings, task, world, elastic=elastic)
            return
        task = with_seeded_samples(task, settings.seed)
        if world.identity.threads and (settings.evaluate or settings.measure):
            mode = "--evaluate" if settings.evaluate else "heturun profile"
            raise UserError(f"{mode} with --launcher threads: workers there only train; give --launcher local")
        if settings.evaluate:
            evaluate(settings, task, world, hooks=hooks)
        elif settings.measure:
            check_weights(settings, task)
            measure(settings, task, StaticCollectives(world))
        elif world.identity.threads:
            with _catching_signals(settings, world):
                run_threads(settings, task, world, partial(train_rank, hooks=hooks))
        else:
            if settings.elastic and not is_elastic(settings.synchroniser):  # it cannot lose a replica
                settings = replace(settings, min_replicas=world.num_pipelines)
            collectives = ElasticCollectives(world, settings) if elastic else StaticCollectives(world)
            with _catching_signals(settings, world):
                train_rank(settings, task, collectives, hooks=hooks)


def _catching_signals(settings: Settings, world: World) -> AbstractContextManager[None]:
    return nullcontext() if settings.checkpoint is None else saving_on_signals(settings.grace_s, world.control)


@contextmanager
def _closing_if_preempted(trainer: Trainer) -> Iterator[None]:
    """Close the logs if the body stops on a signal; if the whole job does, no rank exits before all have saved."""
    try:
        yield
    except Preempted as stop:
        trainer.log.close()
        trainer.progress.close()
        if stop.whole_job:
            with suppress(PeerLost, TooFewReplicas):  # the checkpoint is complete, whoever goes away now
                trainer.collectives.barrier()
                trainer.replicas.close()
                trainer.transport.close()
                trainer.collectives.close()
        raise


def train_rank(
    settings: Settings,
    task: Task,
    collectives: Collectives,
    transport: Transport | None = None,
    *,
    hooks: RunHooks = NO_HOOKS,
) -> None:
    """Plan the run, build the trainer, train and write the results, over `transport` or that of --backend."""
    world = collectives.world
    plan, task, transport, slowdowns, machine = prepare_rank(settings, task, collectives, transport, hooks=hooks)
    trainer = Trainer(plan, task, collectives, transport, slowdowns)
    checkpoints, trace_failure, summary_failure, finished = trainer.checkpoints, "", "", False
    with ExitStack() as watched, _closing_if_preempted(trainer), checkpoints.open():
        if not collectives.joined_late:  # else it copies a live replica
            checkpoints.load()
        hooks.after_load(trainer)
        position_stream(plan, task, collectives)
        gc.freeze()  # else a collection scans all that was loaded in the middle of a step, and the other ranks wait
        collectives.barrier()
        watched.enter_context(ending_if_hung(trainer))  # not before: skipping a stream may take any time
        started = perf_counter()
        with machine.until_preempted(), trainer.interrupts.watching():
            trainer.run()
        warn_if_slowdown_unused(slowdowns, world.places, perf_counter() - started, f"--hetero {settings.hetero}")
        if not trainer.job_ended:
            with suppress(Fenced):  # declared lost so late that the job has ended without this pipeline
                checkpoints.export(trainer.batches)
                checkpoints.rescue()
                trace_failure = write_trace(trainer)
                summary_failure = write_summary(trainer)
                hooks.finish(trainer)
                finished = True
    if finished and collectives.is_elastic and world.control is not None:
        world.control.publish(FINISHED, "")
    trainer.progress.close()
    collectives.close()
    checkpoints.raise_if_failed(trace_failure, summary_failure)
    if not finished:
        hooks.left_out(trainer)


def prepare_process(settings: Settings, world: World) -> None:
    """Set up this process's logging, device and memory, and check the layout."""
    set_log_level(settings.log_level)
    set_up_device(settings, world)
    keep_freed_memory()
    atexit.register(gc.freeze)  # else the last garbage collection delays the exit by seconds
    check_layout(settings, world)


class PreparedRank(NamedTuple):
    """What a `Trainer` is built from, and the simulated machine of --hetero that it runs on."""

    plan: RunPlan
    task: Task
    transport: Transport
    slowdowns: Slowdowns
    machine: PreemptibleMachine


def prepare_rank(
    settings: Settings, task: Task, collectives: Collectives, transport: Transport | None = None, *, hooks: RunHooks
) -> PreparedRank:
    """Plan and check the run, and connect to the other ranks, over `transport` or that of --backend."""
    world = collectives.world
    slowdowns = read_profile(settings.hetero) if settings.hetero else NO_SLOWDOWNS
    check_places(slowdowns, world.places)
    slowdowns = slowdowns.on(world.places, seed=settings.seed)
    machine = _preemptible_machine(slowdowns, world)
    machine.come_back()
    plan, task = _plan_and_check(settings, task, collectives)
    hooks.before_build(collectives)
    world.barrier("preparing the model")
    links = edges(plan.schedule, plan.shape)
    transport = transport or choose_transport(settings.backend, world, links, laps=plan.shape.stages_per_worker)
    transport = throttled(
        transport, slowdowns, world.row, stage=world.stage, device=world.device, waiter=device_waiter(world)
    )
    transport = with_activation_compression(transport, settings.activation_compression, task.model, world, links)
    return PreparedRank(plan, task, transport, slowdowns, machine)


def _plan_and_check(settings: Settings, task: Task, collectives: Collectives) -> tuple[RunPlan, Task]:
    """Plan the run and connect to the other ranks; check the memory, the data and the output paths."""
    world = collectives.world
    profile = ProfileCache(settings, task, world.device)
    stores = world.stage == 0 and (settings.checkpoint is not None or settings.resume is not None)
    fingerprint = stored_fingerprint(task.train) if stores else None
    resume = broadcast_resume_state(settings, collectives, samples=task.train.size, fingerprint=fingerprint)
    chosen = settings if resume is None else replace(settings, resume=resume.folder)
    counts = resolve_partition(chosen, task, collectives, profile=profile)
    settings, task = with_trained_pooling(settings, task, resume)
    plan = plan_run(
        settings, task, counts, pipelines=world.num_pipelines, elastic=collectives.is_elastic, resume=resume
    )
    plan = with_launch_order(plan, needs_launch_order(settings.backend, world))
    rank_zero_logger.info(describe_run(plan, world))
    _log_muon(settings, task)
    check_memory(plan, task, world, profile=profile)
    collectives.connect()
    plan = with_launch_order(plan, needs_launch_order(settings.backend, world))  # now the same on all ranks
    check_same_data(task, collectives)
    check_stages(plan, task, collectives)
    if not collectives.joined_late:  # else the job has checked them already
        outputs = rank_outputs(settings, pipeline=world.pipeline, stage=world.stage, stages=world.num_stages)
        check_outputs_writable(outputs, rank=world.rank, host=world.host)
    return replace(plan, fingerprint=fingerprint), task


def dry_run(settings: Settings, task: Task, world: World, *, elastic: bool) -> None:
    """Log the plan of the run and its memory estimate, without contacting other ranks or writing a file."""
    elsewhere = "HETURUN_ELSEWHERE" in os.environ
    check_weights(settings, task, elsewhere=elsewhere)
    if settings.profile and not Path(settings.profile).exists():
        settings = replace(settings, profile=None)
    profile = ProfileCache(settings, task, world.device)
    counts = static_partition(settings, task, world) or balanced_partition(settings, task, world, profile=profile)
    plan = plan_run(settings, task, counts, pipelines=world.num_pipelines, elastic=elastic)
    plan = with_launch_order(plan, needs_launch_order(settings.backend, world))
    logger.info(describe_run(plan, world))
    _log_muon(settings, task)
    check_stages(plan, task, None)
    log_memory_estimate(plan, task, world, profile=profile, elsewhere=elsewhere)


def _log_muon(settings: Settings, task: Task) -> None:
    if matrices := muon_matrices(settings, task.model):
        rank_zero_logger.info(f"Muon updates {len(matrices)} hidden matrices, and AdamW all other parameters")


def warn_if_slowdown_unused(slowdowns: Slowdowns, places: Sequence[Place], lasted_s: float, name: str) -> None:
    """Warn if training ended before the first slowdown of the --hetero profile `name` began."""
    first_s = slowdowns.first_s(places)
    if lasted_s < first_s < math.inf:
        rank_zero_logger.warning(
            f"{name} has done nothing: it begins after {first_s:.3g} s, and training took {lasted_s:.3g} s; train "
            "longer, or have a profile with a name do it sooner, as in bad_worker:scale=600",
            extra=STDOUT,
        )


def _preemptible_machine(slowdowns: Slowdowns, world: World) -> PreemptibleMachine:
    """Return the simulated preemptible machine of this worker; while preempted, it learns when the job has finished."""
    control, place, threads = world.control, world.row[world.stage], world.identity.threads
    if control is None:
        return PreemptibleMachine(slowdowns, place, os.environ, threads=threads)

    def wait(seconds: float) -> None:
        with suppress(TimeoutError):
            control.lookup("trained", timeout_s=seconds)

    publish = partial(control.publish, "trained", "to the end")
    return PreemptibleMachine(slowdowns, place, os.environ, threads=threads, wait=wait, trained=publish)


def check_layout(settings: ReplicaConfig, world: World) -> None:
    """Raise `UserError` if --pipeline, --microbatches, --team or --min-replicas does not fit the layout."""
    if settings.pipeline == "dp" and world.num_stages > 1:
        raise UserError(
            f"--pipeline dp trains replicas of the whole model, but the layout has {world.num_stages} stages; "
            "choose a layout of one stage (as device_8dp, local_1x2), or another --pipeline"
        )
    schedule_of(settings.pipeline).check_microbatches(settings.num_microbatches, workers=world.num_stages)
    if world.num_pipelines % settings.team:
        raise UserError(
            f"--team {settings.team}: the layout has {world.num_pipelines} pipelines; choose one with a multiple of "
            f"{settings.team}, or another --team"
        )
    if (settings.min_replicas or 1) > world.num_pipelines:
        raise UserError(
            f"--min-replicas {settings.min_replicas}: expected 1 to {world.num_pipelines}, the pipelines of this job"
        )


def describe_run(plan: RunPlan, world: World) -> str:
    """Return the line that describes the run at its start."""
    shape, per_worker = plan.shape, plan.shape.stages_per_worker
    parts = [
        f"{world.num_pipelines} pipeline(s) x {shape.stages} stage(s)"
        + (f", {per_worker} per worker" if per_worker > 1 else ""),
        f"schedule {plan.schedule.name}",
        f"blocks per stage {','.join(map(str, plan.counts))}",
    ]
    if shape.microbatches > 1:
        parts.append(f"{shape.microbatches} micro-batches a batch")
    if shape.norm:
        parts.append(f"norm rule lagged, by {shape.workers} updates" if shape.lagged_norm else "norm rule exact")
    unit = "stage" if per_worker == 1 else "worker"
    for owner, borrower in shape.links:
        first, *more = (
            tie.owner_name for tie in plan.ties if (tie.owner, tie.borrower) == (owner, borrower) and not tie.frozen
        )
        names = f"{first} and {len(more)} more" if more else first
        parts.append(f"{names} of {unit} {owner} shared with {unit} {borrower}")
    if world.device.type == "cpu" and "nccl" in (plan.settings.kvstore or ""):
        parts.append(f"--kvstore {plan.settings.kvstore} on a CPU: gradients are averaged without NCCL")
    sync_description = make_synchroniser(plan.settings).describe(shape.workers, world.num_pipelines)
    if sync_description:
        parts.append(sync_description)
    if plan.settings.scale_lr != "none":
        lr = with_scaled_lr(plan.settings, pipelines=world.num_pipelines).learning_rate
        parts.append(f"learning rate {lr:g} (--scale-lr {plan.settings.scale_lr})")
    if plan.settings.optimizer == "lbsgd":
        parts.append(describe_large_batch(plan.settings, plan.step_schedule))
    return "; ".join(parts)


def write_trace(trainer: Trainer) -> str:
    """Write this rank's recording into the --trace directory, if that is set; return why that failed, or ""."""
    directory, control = trainer.settings.trace, trainer.world.control
    if directory is None or trainer.was_already_complete:
        return ""
    try:
        clock = HostClock() if control is None else control.host_clock()
    except ConnectionError:  # the launcher is gone, so the host's offset is unknown
        clock = HostClock()
    try:
        write_recording(directory, Recording(trainer.report(), clock, trainer.settings.to_values()))
    except UserError as error:
        return str(error)
    return ""


def write_summary(trainer: Trainer) -> str:
    """Gather all ranks' reports, print the summary and write it to --out; return why writing failed, or "".

    The lowest live rank does this. If it is lost meanwhile, the next one takes over.
    """
    collectives, out = trainer.collectives, trainer.settings.out
    mine = {"report": trainer.report(steps=trainer.settings.trace_steps).to_values(), **trainer.log.curves()}
    trainer.log.close()
    trainer.transport.close()
    written, failure = False, ""
    while not written:
        gathered = collectives.gather_to_zero(mine)
        if gathered is not None and trainer.was_already_complete:
            updates = trainer.step_schedule.made
            logger.info(
                f"the run had already finished, after {updates} updates: nothing was trained, and {out} is unchanged"
            )
        elif gathered is not None:
            try:
                _write_gathered(gathered, out)
            except UserError as error:
                failure = str(error)
        written = collectives.any_of(gathered is not None)
    return failure


def _write_gathered(gathered: Sequence[Mapping[str, Any]], out: str) -> None:
    reports = [RankReport.from_values(each["report"]) for each in gathered]
    last_stage = next((each for each in gathered if each["curve"]), gathered[-1])
    write_reports(out, reports, **{name: last_stage[name] for name in ("curve", "validations", "reached")})


def say_on_rank_zero(world: World) -> Callable[[str], None]:
    """Return a function that logs a line on rank 0 only: a warning, printed to stdout by default."""
    return partial(logger.warning, extra=STDOUT) if world.rank == 0 else (lambda line: None)


def deadline(settings: PlacementConfig) -> float:
    """Return the seconds to wait for a peer: --timeout, else the launcher's, else 300."""
    return settings.timeout or float(os.environ.get("HETURUN_TIMEOUT") or DEFAULT_TIMEOUT_S)


def use_threads(world: World) -> None:
    """Divide a host's cores among its CPU ranks, unless OMP_NUM_THREADS is set."""
    if world.device.type == "cpu" and "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(threads_per_worker(world.local_size))
