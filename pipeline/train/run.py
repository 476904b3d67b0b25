"""One rank of a job from settings to summary: what train_resnet.py and train_bert.py have in common."""

from __future__ import annotations

import atexit
import gc
import math
import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

import torch

from pipeline.cluster.cpu_limits import threads_per_worker
from pipeline.cluster.malloc_tuning import keep_freed_memory
from pipeline.cluster.world import World
from pipeline.core.clock_offset import HostClock
from pipeline.core.io.stdout import print_line
from pipeline.errors import Fenced, UserError, attempt
from pipeline.hetero.load import read_profile
from pipeline.hetero.preemption import PreemptibleMachine
from pipeline.hetero.slowdowns import Slowdowns, check_places
from pipeline.hetero.throttled_transport import throttled
from pipeline.models.partition import choose_partition, needs_profile, partition_table
from pipeline.models.profile_file import BlockCost, profile_of, save_profile
from pipeline.models.shared import with_all_ties
from pipeline.placement import Place
from pipeline.replicas.collectives import Collectives, StaticCollectives
from pipeline.replicas.elastic_collectives import ElasticCollectives
from pipeline.report.summary import RankReport, write_reports
from pipeline.schedules.program import edges
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.registry import SERVED, is_elastic
from pipeline.timelines.recording import Recording, write_recording
from pipeline.train.checkpointing.googlenet_pooling import export_metadata, with_trained_pooling
from pipeline.train.checkpointing.manager import check_empty
from pipeline.train.checkpointing.preflight import check_weights
from pipeline.train.checkpointing.pretrained import load_initial_weights, open_source
from pipeline.train.checkpointing.resume import ResumeState, find_resume_state
from pipeline.train.data_check import check_same_data
from pipeline.train.legacy_arguments import drop_ignored_options, with_log_lines
from pipeline.train.lr.large_batch import describe_large_batch, with_macrobatch
from pipeline.train.lr.schedules import with_scaled_lr
from pipeline.train.output_paths import Output, check_outputs_writable, rank_outputs, rescue_weights
from pipeline.train.plan import NO_SLOWDOWNS, RunPlan, Task, plan_run, with_launch_order
from pipeline.train.profiling.measure import device_costs, measure, quick_block_costs
from pipeline.train.profiling.memory_check import check_memory, log_memory_estimate
from pipeline.train.profiling.profile_cache import ProfileCache
from pipeline.train.seeded_samples import with_seeded_samples
from pipeline.train.thread_launcher import run_threads
from pipeline.train.trainer import Trainer
from pipeline.transport import choose_transport, device_waiter, needs_launch_order
from pipeline.transport.protocol import Transport

Say = Callable[[str], None]
DEFAULT_TIMEOUT_S = 300.0


def train(settings: Settings, task: Task, world: World) -> None:
    """Trains `task` as this rank of `world`; rank 0 prints the summary and draws the pictures.

    Under `heturun --launcher threads` this one process is all ranks.

    Raises:
        UserError: settings, layout, model and data that do not go together.
        PeerLost: another rank went away.
    """
    keep_freed_memory()
    atexit.register(gc.freeze)  # else Python looks through all that is left, for seconds, before the process may end
    check_layout(settings, world)
    if (settings.min_replicas or 1) > world.num_pipelines:
        raise UserError(
            f"--min-replicas {settings.min_replicas}: expected 1 to {world.num_pipelines}, the pipelines of this job"
        )
    settings, task = drop_ignored_options(settings, say_on_rank_zero(world)), with_log_lines(task, settings)
    settings = with_macrobatch(settings, pipelines=world.num_pipelines, say=say_on_rank_zero(world))
    elastic = settings.elastic and (world.num_pipelines > 1 or settings.synchroniser in SERVED)
    task = replace(task, model=with_all_ties(task.model))
    if settings.dry_run:
        if world.rank == 0:
            look_ahead(settings, task, world, elastic=elastic)
        return
    task = with_seeded_samples(task, settings.seed)
    if world.identity.threads and (settings.evaluate or settings.measure):
        asked = "--evaluate" if settings.evaluate else "heturun profile"
        raise UserError(f"{asked} with --launcher threads: workers there only train; give --launcher local")
    if settings.evaluate:
        from pipeline.train.evaluate import evaluate  # which builds on this module

        evaluate(settings, task, world)
        return
    if settings.measure:
        check_weights(settings, task, say_on_rank_zero(world))
        measure(settings, task, StaticCollectives(world), say_on_rank_zero(world))
        return
    if world.identity.threads:  # who go together or not at all
        run_threads(settings, task, world, train_rank)
        return
    if settings.elastic and not is_elastic(settings.synchroniser):  # it needs them all
        settings = replace(settings, min_replicas=world.num_pipelines)
    train_rank(settings, task, ElasticCollectives(world, settings) if elastic else StaticCollectives(world))


def look_ahead(settings: Settings, task: Task, world: World, *, elastic: bool) -> None:
    """Says what the run will be and need, without the others."""
    check_weights(settings, task, print_line, elsewhere="HETURUN_ELSEWHERE" in os.environ)
    if settings.profile and not Path(settings.profile).exists():
        settings = replace(settings, profile=None)  # a look leaves nothing behind
    profile = ProfileCache(settings, task, world.device)
    counts = static_partition(settings, task, world) or _balanced(settings, task, world, print_line, profile=profile)
    plan = plan_run(settings, task, counts, pipelines=world.num_pipelines, say=print_line, elastic=elastic)
    plan = with_launch_order(plan, needs_launch_order(settings.backend, world))
    print_line(describe_run(plan, world))
    log_memory_estimate(plan, task, world, print_line, profile=profile, elsewhere="HETURUN_ELSEWHERE" in os.environ)


def train_rank(settings: Settings, task: Task, others: Collectives, transport: Transport | None = None) -> None:
    """Trains as one rank, over `transport` or the one that --backend chooses."""
    world = others.world
    say = say_on_rank_zero(world)
    hetero = read_profile(settings.hetero) if settings.hetero else NO_SLOWDOWNS
    check_places(hetero, world.places)
    hetero = hetero.on(world.places, seed=settings.seed)
    lease = lease_of(hetero, world)
    lease.come_back()
    profile = ProfileCache(settings, task, world.device)
    counts = resolve_partition(settings, task, others, say, profile=profile)
    begun = broadcast_resume_state(settings, others, samples=task.train.size)
    settings, task = with_trained_pooling(settings, task, begun, say)
    plan = plan_run(
        settings, task, counts, pipelines=world.num_pipelines, say=say, elastic=others.is_elastic, begun=begun
    )
    plan = with_launch_order(plan, needs_launch_order(settings.backend, world))
    say(describe_run(plan, world))
    check_memory(plan, task, world, print_line, profile=profile)
    others.connect()
    plan = with_launch_order(plan, needs_launch_order(settings.backend, world))  # now the same on all ranks
    check_same_data(task, others)
    if not others.late:  # else the others are training already, and what they need is there
        outputs = rank_outputs(settings, pipeline=world.pipeline, stage=world.stage, stages=world.num_stages)
        check_outputs_writable(outputs, rank=world.rank, host=world.host)
    transport = transport or choose_transport(
        settings.backend, world, edges(plan.schedule, plan.shape), laps=plan.shape.stages_per_worker
    )
    transport = throttled(
        transport, hetero, world.row, stage=world.stage, device=world.device, waiter=device_waiter(world)
    )
    trainer = Trainer(plan, task, others, transport, hetero)
    with trainer.archive.open():
        if begun is not None and not others.late:
            trainer.resume(begun)
        elif begun is None and settings.init is not None and not others.late:
            say(start_from(trainer, settings.init))
        gc.freeze()  # else Python looks through all that has been loaded during a step, for which the others wait
        others.barrier()
        began = perf_counter()
        with lease.until_preempted():
            trainer.run()
        warn_if_slowdown_unused(hetero, world.places, perf_counter() - began, f"--hetero {settings.hetero}", say)
        try:
            if not trainer.over:
                export(trainer)
                rescue(trainer)
                leave_trace(trainer)
                finish(trainer)
        except Fenced:  # so late that the others have ended without it
            pass
    trainer.progress.close()
    others.close()
    trainer.archive.complain()


def warn_if_slowdown_unused(profile: Slowdowns, places: Sequence[Place], lasted_s: float, name: str, say: Say) -> None:
    """A line about a profile of which this training was too short to see anything."""
    first_s = profile.first_s(places)
    if lasted_s < first_s < math.inf:
        say(
            f"{name} has done nothing: it begins after {first_s:.3g} s, and training took {lasted_s:.3g} s; train "
            "longer, or have a profile with a name do it sooner, as in bad_worker:scale=600"
        )


def lease_of(profile: Slowdowns, world: World) -> PreemptibleMachine:
    """The machine under this worker; while one is away, its process hears if the others have trained to the end."""
    control, where, threads = world.control, world.row[world.stage], world.identity.threads
    if control is None:
        return PreemptibleMachine(profile, where, os.environ, threads=threads)

    def wait(seconds: float) -> None:
        with suppress(TimeoutError):
            control.lookup("trained", timeout_s=seconds)

    tell = partial(control.publish, "trained", "to the end")
    return PreemptibleMachine(profile, where, os.environ, threads=threads, wait=wait, trained=tell)


def check_layout(settings: Settings, world: World) -> None:
    """A schedule that needs one stage gets a layout of one stage, and teams one of whole teams."""
    if settings.pipeline == "dp" and world.num_stages > 1:
        raise UserError(
            f"--pipeline dp trains replicas of the whole model, but the layout has {world.num_stages} stages; "
            "choose a layout of one stage (as device_8dp, local_1x2), or another --pipeline"
        )
    if world.num_pipelines % settings.team:
        raise UserError(
            f"--team {settings.team}: the layout has {world.num_pipelines} pipelines; choose one with a multiple of "
            f"{settings.team}, or another --team"
        )


def resolve_partition(
    settings: Settings, task: Task, others: Collectives, say: Say, *, profile: ProfileCache
) -> tuple[int, ...]:
    """Blocks per stage: as given, as the reference cuts this model, or balanced by a profile that rank 0 measures."""
    given = static_partition(settings, task, others.world)
    if given is not None:
        return given
    others.connect()
    found: Any = None
    if others.is_leader and not others.late:
        found = attempt(lambda: _checked_and_balanced(settings, task, others, say, profile=profile))
    return tuple(others.broadcast_from_zero(found))  # a UserError is raised on all ranks


def _checked_and_balanced(
    settings: Settings, task: Task, others: Collectives, say: Say, *, profile: ProfileCache
) -> tuple[int, ...]:
    """The balanced cut; measuring may take minutes, so what is wrong whatever it finds is said before."""
    world, elastic = others.world, others.is_elastic
    alike = [BlockCost(block.name, 1.0, 1.0, 0, 0) for block in task.model.blocks]
    counts = _cut(settings, task, world, alike)
    plan_run(settings, task, counts, pipelines=world.num_pipelines, say=lambda line: None, elastic=elastic)
    outputs = rank_outputs(settings, pipeline=world.pipeline, stage=world.stage, stages=world.num_stages)
    check_outputs_writable(outputs, rank=world.rank, host=world.host)
    if settings.checkpoint is not None and settings.resume_directory is None:
        check_empty(Path(settings.checkpoint))
    return _balanced(settings, task, world, say, profile=profile)


def static_partition(settings: Settings, task: Task, world: World) -> tuple[int, ...] | None:
    """The cut where nothing has to be measured for it; else None."""
    rows, several = world.rows_per_stage, settings.num_stages_per_worker
    if needs_profile(task.model, settings.partition, rows, stages_per_worker=several):
        return None
    return choose_partition(task.model, settings.partition, rows, stages_per_worker=several)


def broadcast_resume_state(settings: Settings, others: Collectives, *, samples: int | None) -> ResumeState | None:
    """What is gone on with, as rank 0 finds it: the others, those too who join later, need no look at the folder."""
    directory = settings.resume_directory
    if directory is None:
        return None
    others.connect()
    found: Any = None
    if others.is_leader and not others.late:
        found = attempt(lambda: find_resume_state(directory, settings, samples=samples).to_values())
    return ResumeState.from_values(others.broadcast_from_zero(found))  # a UserError is raised on all ranks


def _balanced(settings: Settings, task: Task, world: World, say: Say, *, profile: ProfileCache) -> tuple[int, ...]:
    if profile.path is not None and profile.costs() is None:
        check_outputs_writable([Output("profile", profile.path, "whole file")], rank=world.rank, host=world.host)
        save_profile(profile.path, profile_of([device_costs(settings, task, world.device, world.host)]))
    costs = profile.costs() or quick_block_costs(settings, task, world.device)
    counts = _cut(settings, task, world, costs)
    say(partition_table(costs, counts, bandwidth_bytes_per_s=settings.bandwidth or math.inf))
    return counts


def _cut(settings: Settings, task: Task, world: World, costs: Sequence[BlockCost]) -> tuple[int, ...]:
    return choose_partition(
        task.model,
        settings.partition,
        world.rows_per_stage,
        costs,
        bandwidth_bytes_per_s=settings.bandwidth or math.inf,
        stages_per_worker=settings.num_stages_per_worker,
    )


def describe_run(plan: RunPlan, world: World) -> str:
    """One line that says what is about to happen."""
    shape, several = plan.shape, plan.shape.stages_per_worker
    parts = [
        f"{world.num_pipelines} pipeline(s) x {shape.stages} stage(s)"
        + (f", {several} per worker" if several > 1 else ""),
        f"schedule {plan.schedule.name}",
        f"blocks per stage {','.join(map(str, plan.counts))}",
    ]
    if shape.microbatches > 1:
        parts.append(f"{shape.microbatches} micro-batches a batch")
    end = "stage" if several == 1 else "worker"
    for owner, borrower in shape.links:
        first, *more = (
            tie.owner_name for tie in plan.ties if (tie.owner, tie.borrower) == (owner, borrower) and not tie.frozen
        )
        parts.append(f"{first}{f' and {len(more)} more' if more else ''} of {end} {owner} lent to {end} {borrower}")
    if world.device.type == "cpu" and "nccl" in (plan.settings.kvstore or ""):
        parts.append(f"--kvstore {plan.settings.kvstore} on a CPU: gradients are averaged without NCCL")
    said = make_synchroniser(plan.settings).says(shape.workers, world.num_pipelines)
    if said:
        parts.append(said)
    if plan.settings.scale_lr != "none":
        rate = with_scaled_lr(plan.settings, pipelines=world.num_pipelines).learning_rate
        parts.append(f"learning rate {rate:g} (--scale-lr {plan.settings.scale_lr})")
    if plan.settings.optimizer == "lbsgd":
        parts.append(describe_large_batch(plan.settings, plan.calendar))
    return "; ".join(parts)


def export(trainer: Trainer) -> None:
    """Writes the whole model to --export, by way of a checkpoint: that is where the stages come together."""
    path = trainer.settings.export
    if path is not None:
        trainer.run_on_writer(lambda: _export(trainer, path))


def _export(trainer: Trainer, path: str) -> None:
    from pipeline.train.checkpointing import dcp

    folder, world = Path(path + ".parts"), trainer.world
    tensors = trainer.stage.model_state()
    try:
        saved = dcp.save(
            folder,
            trainer.calendar.updates_after(trainer.batches),
            tensors=tensors,
            values={"settings": trainer.settings.to_values(), "ties": dict(trainer.task.model.ties)},
            group=world.pipeline_group(),
            writer=trainer.archive.temporary_writer,
            ask=trainer.replicas.may_write,
            finite=tensors.keys(),
        )
    except UserError as error:  # said when everything else is written
        trainer.archive.export_failure = f"--export {path}: {error}"
        return
    if world.stage == 0:
        try:
            dcp.export(saved, path)
        except UserError as error:
            trainer.archive.export_failure = str(error)
            again = f"from pipeline.train.checkpointing.dcp import export; export({str(saved)!r}, {path!r})"
            trainer.archive.rescued = f'all weights are in {saved}; when there is room: python3 -c "{again}"'
            return
        shutil.rmtree(folder)
        print_line(f"exported {path}")


def start_from(trainer: Trainer, path: str) -> str:
    """Takes this stage's weights from --init; a line about it.

    Raises:
        UserError: it cannot be read, or does not fit.
    """
    model, stage = trainer.task.model, trainer.stage
    live = stage.model_state() | stage.borrowed_state()
    return load_initial_weights(live, model, open_source(path, model.config), partial=trainer.settings.init_partial)


def rescue(trainer: Trainer) -> None:
    """Puts weights that could not be written where they should be somewhere else, while all stages are there."""
    world = trainer.world
    if (
        trainer.archive.lacks_weights
        and not trainer.archive.rescued
        and world.pipeline == trainer.replicas.writer_pipeline
    ):
        trainer.archive.rescued = rescue_weights(
            trainer.stage.model_state(),
            trainer.task.model.ties,
            stage=world.stage,
            stages=world.num_stages,
            host=world.host,
            metadata=export_metadata(trainer.settings.to_values()),
        )


def leave_trace(trainer: Trainer) -> None:
    """Writes what this rank did into the folder of --trace, if there is one."""
    folder, control = trainer.settings.trace, trainer.world.control
    if folder is None or trainer.had_nothing_to_do:
        return
    try:
        clock = HostClock() if control is None else control.host_clock()
    except ConnectionError:  # then as the host has it
        clock = HostClock()
    try:
        write_recording(folder, Recording(trainer.report(), clock, trainer.settings.to_values()))
    except UserError as error:  # told when all else is done
        trainer.archive.report_failure = str(error)


def finish(trainer: Trainer) -> None:
    """Gathers what every rank did; whoever gets it prints the table and writes the pictures.

    That is the lowest rank that is live; if it is lost meanwhile, the next one does it.
    """
    others, log = trainer.collectives, trainer.log
    report = trainer.report(steps=trainer.settings.trace_steps)
    mine: dict[str, Any] = {"report": report.to_values(), "curve": [], "validations": [], "reached": []}
    if log is not None:
        mine |= {"curve": trainer.curve(), "validations": log.log.validations, "reached": log.log.reached}
        log.log.close()
    trainer.transport.close()
    written = False
    while not written:
        gathered = others.gather_to_zero(mine)
        if gathered is not None and trainer.had_nothing_to_do:
            kept = f"{trainer.settings.out} is left as it was"
            print_line(f"this run was over before, after {trainer.calendar.made} updates: nothing was trained, {kept}")
        elif gathered is not None:
            try:
                write_gathered(gathered, trainer.settings.out)
            except UserError as error:  # told when all else is done
                trainer.archive.report_failure = str(error)
        written = others.any_of(gathered is not None)


def write_gathered(gathered: Sequence[Mapping[str, Any]], out: str) -> None:
    """Prints the table of what all ranks did, and writes it and the pictures."""
    reports = [RankReport.from_values(each["report"]) for each in gathered]
    drawn = next((each for each in gathered if each["curve"]), gathered[-1])  # a last stage's
    pictured = {name: drawn[name] for name in ("curve", "validations", "reached")}
    write_reports(out, reports, **pictured, say=print_line)


def say_on_rank_zero(world: World) -> Say:
    """Prints a line, on rank 0 only."""
    return print_line if world.rank == 0 else (lambda line: None)


def deadline(settings: Settings) -> float:
    """Seconds to wait for a peer: as given, else the launcher's, else 300."""
    return settings.timeout or float(os.environ.get("HETURUN_TIMEOUT") or DEFAULT_TIMEOUT_S)


def use_threads(world: World) -> None:
    """One thread per rank where ranks share the cores, unless the user has said otherwise (OMP_NUM_THREADS)."""
    if world.device.type == "cpu" and "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(threads_per_worker(world.local_size))
