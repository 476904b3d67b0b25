"""`heturun simulate`: predict a run's throughput by executing it on a virtual clock.

command line ─► Settings ─┐
layout, cluster ──────────┼─► TimedJob ─► TimedRun ─► Prediction ─► table, JSON or plot
profile, or --emulate ────┘
"""

import json
import math
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import cycle, zip_longest
from pathlib import Path
from typing import Any, NamedTuple

from pipeline.analysis.relaunch import Attempted, RelaunchRule, relaunch_of
from pipeline.analysis.scaling import scaling_curves
from pipeline.analysis.simulated_options import describe_unsimulated
from pipeline.analysis.stage_costs import (
    Seconds,
    StageCosts,
    at_microbatch,
    check_model,
    emulated_costs,
    profiled_costs,
    stage_seconds,
)
from pipeline.cli import GivenOptionsParser, parse_bert, parse_resnet
from pipeline.core.config.base import FIT
from pipeline.core.config.training import PlacementConfig
from pipeline.core.io.formatting import human_bytes, human_number, plural
from pipeline.core.launch_costs import MEASURED_LAUNCH_COSTS
from pipeline.core.limits import MAX_SIMULATED_BATCHES, check_limit
from pipeline.core.log import muted
from pipeline.core.nccl_kernels import uses_duplex
from pipeline.core.plugins import is_plugin
from pipeline.core.sections import Sections, are_unequal, format_partitions
from pipeline.core.startup import resume_gc
from pipeline.core.training_script import TrainingScript, as_training_script, script_task
from pipeline.errors import UserError
from pipeline.hetero.load import read_profile
from pipeline.hetero.slowdowns import Slowdowns, check_places
from pipeline.models.min_batch_size import has_batch_norm
from pipeline.models.partition import stage_ranges
from pipeline.models.profile_file import DeviceCosts, Profile, read_profile_file
from pipeline.path_options import with_expanded_paths
from pipeline.placement import AvailableDevice, Place, Placement
from pipeline.planning.all_reduce_time import Backend, copy_seconds_per_byte, powersgd_s
from pipeline.planning.balance import MAX_LOAD
from pipeline.planning.device_types import costs_by_rank, kinds_of, memory_of
from pipeline.planning.links import link_between
from pipeline.planning.problem import Strategy
from pipeline.planning.sample_efficiency import Efficiency, Spread, estimate_efficiency
from pipeline.replicas.elastic_collectives import make_job_rules
from pipeline.replicas.parameter_server.sharding import REQUIREMENTS
from pipeline.report.plots import draw_scaling
from pipeline.schedules.config import DEFAULT_MICROBATCHES
from pipeline.schedules.orders import schedule_of
from pipeline.settings import Settings, fit_settings
from pipeline.simulation.events.tracing import recording
from pipeline.simulation.perf.job import NO_TIMEOUT_S, PipelineCosts, TimedJob
from pipeline.simulation.perf.network import LinkSpeed
from pipeline.simulation.perf.prediction import Prediction, format_prediction, predict_job
from pipeline.simulation.perf.run import TimedRun
from pipeline.stage.memory_estimate import WorkerMemory, estimate_memory
from pipeline.sync import make_synchroniser
from pipeline.sync.compression.registry import COMPRESSORS, read_compressor
from pipeline.sync.protocol import BaseSynchroniser
from pipeline.train.checks.layout import check_layout
from pipeline.train.checks.output_paths import Output, check_outputs_writable
from pipeline.train.choices.flushes import FLUSHES_EACH_BATCH, must_flush_each_batch
from pipeline.train.choices.global_batch import with_global_batch
from pipeline.train.choices.graphs import GRAPHS_DO_NOT_FIT, MIN_GAIN, describe_eager, predicted_gain
from pipeline.train.choices.layout_costs import allows_nccl, graphs_obstacle, shares_counts, strategy_of, uses_graphs
from pipeline.train.choices.microbatches import script_counts
from pipeline.train.choices.overlap import AS_GIVEN, decide_extrapolation, describe_rounds, predicted_rounds
from pipeline.train.choices.prediction import DOES_NOT_FIT
from pipeline.train.decisions import Decisions
from pipeline.train.emulated import emulated_profile
from pipeline.train.lr.large_batch import macrobatch_accumulation
from pipeline.train.plan import NO_SLOWDOWNS, microbatch_size
from pipeline.train.profiling.memory_model import named_optimizer_state, num_moments
from pipeline.train.profiling.sync_memory import sync_footprint
from pipeline.zoo.registry import find_model

STEPS = 100  # simulated updates, unless --max-steps is given
BATCHES = 640  # batches per pipeline; a large --global-batch is simulated for fewer updates
LEAST_STEPS = 10
LOW_RANK_SIDE = 512  # assumed side of the weight matrices; rank 4 then sends 1/64 of the gradients


def simulate(
    script: str | Path | TrainingScript,
    argv: Sequence[str],
    placement: Placement,
    *,
    servers: Sequence[str],
    profile: Path | None,
    as_json: bool,
    plot: Path | None = None,
    offers: Sequence[AvailableDevice] = (),
    replan: tuple[float, float] | None = None,
) -> str:
    """Simulate a training command on a layout, and return the report.

    Args:
        servers: the host of each parameter server in the cluster file.
        profile: the file of measured costs; defaults to the command's --profile.
        as_json: return JSON instead of a table.
        plot: if given, plot every synchroniser's throughput against the number of pipelines to this file instead.
        offers: the devices of the cluster file, which may give their speeds.
        replan: under --replan, the fields of the launcher's `RelaunchRule`.

    Raises:
        UserError: the settings, layout and profile conflict, or there is no profile.
    """
    settings = settings_of(script, argv, profile=profile)
    is_unequal = are_unequal(settings.partition, placement.depths)
    if plot is not None and is_unequal:
        raise UserError("--plot needs identical pipelines; use the same stages and --partition for every pipeline")
    if plot is not None and settings.microbatch_counts:
        raise UserError(f"--plot needs identical pipelines; pass a single number in {settings.shares_option}")
    if plot is not None and settings.batch_sizes:
        raise UserError(f"--plot needs identical pipelines; use a single --batch-size, not {settings.batch_size_text}")
    if plot is not None:
        return _draw(settings, placement, plot, lambda *run: predict(*run, servers=servers, profile=profile))

    measured = _read_profile_file(settings, profile)
    start = partial(_start, servers=servers, measured=measured, offers=offers)
    started = start(settings, placement)
    notes = []
    if replan is not None:
        relaunch = relaunch_of(started.attempt, started.job.hetero, RelaunchRule(*replan))
        if relaunch is None:
            notes.append("--replan keeps this layout")
        else:
            started = start(relaunch.settings, relaunch.placement)
            started = started._replace(job=replace(started.job, hetero=relaunch.hetero))
            notes.append(_describe_relaunch(started.attempt))
    prediction = _run(started, trace=settings.trace)
    notes += _assumptions(started.attempt, measured)
    notes += _unbalanced_servers(started.job)
    notes += describe_unsimulated(settings)
    if as_json:
        notes += started.remarks
    elif started.remarks:
        print("\n".join(started.remarks), file=sys.stderr)
    return _report(started, prediction, notes, as_json=as_json)


def _report(started: _Started, prediction: Prediction, notes: Sequence[str], *, as_json: bool) -> str:
    settings = started.attempt.settings
    placement = started.attempt.placement
    efficiency = efficiency_of(settings, placement, prediction)
    shortage = _memory_shortage(prediction, started.attempt.memory_bytes)
    if not _has_activations(started.attempt):  # the weights alone would pass for the peak
        workers = tuple(replace(worker, memory_bytes=None) for worker in prediction.workers)
        prediction = replace(prediction, workers=workers)
    partition = _partition_text(started.attempt)
    microbatches = ",".join(map(str, settings.microbatch_counts or [settings.num_microbatches]))
    if as_json:
        remarks = {"partition": partition, "microbatches": microbatches, "fits": not shortage, "notes": notes}
        return json.dumps(prediction.to_values() | _progress_values(prediction, efficiency) | remarks)
    title = (
        f"{settings.pipeline}, {placement.shape_text}, "
        f"{settings.synchroniser}, {prediction.updates} updates in {human_number(prediction.seconds)} s"
    )
    if settings.global_batch is not None:
        title += f", --accumulate {settings.accumulate}"
    by_worker = prediction.is_unequal or bool(settings.microbatch_counts)
    lines = [*_progress_lines(prediction, efficiency), f"partition              {partition}   (blocks per stage)"]
    lines.append(f"micro-batches          {microbatches}   (per batch)")
    report = format_prediction(prediction, title, by_worker=by_worker, below_speed=lines)
    return "\n".join(filter(None, [report, *notes, shortage]))


def _partition_text(attempt: Attempted) -> str:
    """Return the run's partition as a value of --partition."""
    pipelines = range(attempt.placement.num_pipelines if attempt.costs.unequal else 1)
    return format_partitions([tuple(attempt.costs.of(pipeline).counts) for pipeline in pipelines])


def _describe_relaunch(attempt: Attempted) -> str:
    pipelines = range(attempt.placement.num_pipelines)
    blocks = _partition_text(attempt)
    sizes = ",".join(str(attempt.settings.batch_size_of(pipeline)) for pipeline in pipelines)
    return f"this is the speed after --replan's relaunch, with the partition {blocks} and batch sizes {sizes}"


def _assumptions(attempt: Attempted, measured: Profile | None) -> list[str]:
    """Return a line for each value that the profile lacks, and that was therefore guessed."""
    lines = []
    samples = microbatch_size(attempt.settings)
    if measured is not None and measured.conditions.batch != samples:
        lines.append(
            f"the profile has micro-batches of {measured.conditions.batch} samples, and this run has {samples}; "
            "compute time is assumed to scale linearly"
        )
        if attempt.settings.profile:
            lines[-1] += "; for a real run like this one, remove --profile"
    if not _has_activations(attempt):
        lines.append("the profile lacks the activations' sizes, so memory is unknown; heturun profile measures them")
    if _low_rank_share(attempt.settings) < 1 and attempt.placement.num_pipelines > 1:
        lines.append(f"the low-rank factors are assumed to be those of {LOW_RANK_SIDE} x {LOW_RANK_SIDE} matrices")
    return lines


def _has_activations(attempt: Attempted) -> bool:
    return all(block.activation_bytes is not None for block in attempt.costs.blocks)


def _unbalanced_servers(job: TimedJob) -> list[str]:
    """Return a line if the layout does not allow --server-balance, so that a real run shards evenly too."""
    if all(job.balanced_shares(section) for section in range(len(job.hosts))):
        return []
    kind = job.server_balance
    return [f"--server-balance {kind} needs {REQUIREMENTS[kind]}; otherwise all servers store equal shards"]


def _memory_shortage(prediction: Prediction, limits: Sequence[float]) -> str:
    """Return a line on the first device that has too little memory; "" if there is none."""
    for worker, limit in zip(prediction.workers, limits, strict=True):
        if worker.memory_bytes is not None and worker.memory_bytes > limit:
            return (
                f"the job does not fit in memory: {worker.device} needs {human_bytes(worker.memory_bytes)}, but has "
                f"{human_bytes(limit)}"
            )
    return ""


def efficiency_of(settings: Settings, placement: Placement, prediction: Prediction) -> Efficiency:
    """Return the sample efficiency of a run that `predict` has simulated."""
    accumulate = on_pipelines(settings, placement.num_pipelines).accumulate
    hetero = read_profile(settings.hetero) if settings.hetero else NO_SLOWDOWNS
    return simulated_efficiency(strategy_of(settings), placement, prediction, accumulate=accumulate, hetero=hetero)


def simulated_efficiency(
    strategy: Strategy,
    placement: Placement,
    prediction: Prediction,
    *,
    accumulate: int,
    hetero: Slowdowns = NO_SLOWDOWNS,
) -> Efficiency:
    """Return the sample efficiency of a strategy, given the rounds and the speeds in its simulation."""
    batches = {worker.pipeline: worker.batches for worker in prediction.workers}
    return estimate_efficiency(
        strategy,
        placement.depths,
        accumulate=accumulate,
        spread=Spread.of(_hosts_by_pipeline(placement, hetero), is_unequal=prediction.is_unequal),
        round_updates=prediction.updates_per_round or 1.0,
        speeds=list(batches.values()),
    )


def _progress_values(prediction: Prediction, efficiency: Efficiency) -> dict[str, float | None]:
    if not efficiency.is_measured:
        return {"sample_efficiency": None, "progress": None}
    return {"sample_efficiency": efficiency.value, "progress": prediction.samples_per_s * efficiency.value}


def _progress_lines(prediction: Prediction, efficiency: Efficiency) -> list[str]:
    if not efficiency.is_measured:
        return ["sample efficiency      not measured for this setting, so its progress is unknown"]
    source = "the setting is exact" if efficiency.is_exact else "an estimate from small models"
    progress = prediction.samples_per_s * efficiency.value
    return [
        f"sample efficiency      {efficiency.value:.2f}   ({source})",
        f"progress               {human_number(progress)}   (samples/s times sample efficiency)",
    ]


def with_low_rank_sizes(job: TimedJob, settings: Settings) -> TimedJob:
    """Return the job with the bytes that a low-rank compressor sends, if the job has such a compressor.

    The simulator's weights are one vector, which such a compressor would send whole, and a profile has no shapes.
    """
    share = _low_rank_share(settings)
    return replace(job, weight_bytes=tuple(round(share * nbytes) for nbytes in job.weight_bytes))


def _low_rank_share(settings: Settings) -> float:
    """Return the size of the low-rank factors as a share of the weights' bytes; 1 without such factors."""
    compressor = settings.compressor or ("low-rank" if settings.synchroniser == "powersgd" else "none")
    if is_plugin(compressor):
        return 1.0
    name, rank = read_compressor(compressor)
    if not COMPRESSORS[name].needs_shapes or rank is None:
        return 1.0
    return min(1.0, 2 * rank / LOW_RANK_SIDE)


def _draw(settings: Settings, placement: Placement, path: Path, predicted: Callable[..., Prediction]) -> str:
    """Write the scaling plot, and return the text to print."""
    check_outputs_writable([Output("plot", path, "whole file")])
    notes: list[str] = []

    def speed(settings: Settings, placement: Placement) -> float:
        _progress(f"simulating {settings.synchroniser}, {placement.num_pipelines} pipelines")
        return predicted(settings, placement).samples_per_s

    curves = scaling_curves(settings, placement, speed, add_note=notes.append)
    _progress("")
    if not curves:
        raise UserError("; ".join(notes))
    draw_scaling(path, curves, title=f"{plural(placement.num_stages, 'stage')}, {settings.pipeline}: predicted")
    return "\n".join([*notes, *describe_unsimulated(settings), f"plot: {path}"])


def _progress(text: str) -> None:
    """Show a transient status line if stderr is a terminal."""
    if sys.stderr.isatty():
        print(f"\r{text:60}\r", end="", file=sys.stderr, flush=True)


def settings_of(script: str | Path | TrainingScript, argv: Sequence[str], *, profile: Path | None = None) -> Settings:
    """Return the settings that a training script would parse from `argv`; the script is read but not run.

    If the script computes its batch size, the size is taken from `profile`, or else from the command's --profile.
    """
    task = script_task(script)
    if task != FIT:
        settings = {"resnet": parse_resnet, "bert": parse_bert}[task](argv)
        if "max_steps" in settings.from_preset:  # the length of a whole training, not of a simulation
            return replace(settings, max_steps=None, steps_set_length=False)
        return settings
    resume_gc()
    parser = GivenOptionsParser()
    call = as_training_script(script).api_call()
    options = vars(parser.parse_known_args(argv)[0]) if call.has_own_flags else parser.given(argv)
    options = with_expanded_paths(options, os.environ)
    path = profile or options.get("profile")
    if path and "batch_size" not in options and {"batch_size", "**"} & set(call.unknown):
        measured = read_profile_file(Path(path))
        recorded = None if measured.data is None else measured.data.batch_size  # older profiles do not record it
        parts = options.get("microbatches") or DEFAULT_MICROBATCHES
        options["batch_size"] = recorded or measured.conditions.batch * parts
    settings = fit_settings(options)
    if call.is_own_loop and decide_extrapolation(settings, {}, is_own_loop=True).why_block:
        # Later decisions see only the settings, and not the script.
        return fit_settings({**options, "overlap_sync": False})
    return settings


def predict(
    settings: Settings,
    placement: Placement,
    *,
    servers: Sequence[str] = (),
    profile: Path | None,
    trace: str | None = None,
    offers: Sequence[AvailableDevice] = (),
) -> Prediction:
    """Simulate a run with these settings. If `trace` is a directory, write a trace there as --trace would."""
    measured = _read_profile_file(settings, profile)
    started = _start(settings, placement, servers=servers, measured=measured, offers=offers)
    for remark in started.remarks:
        print(remark, file=sys.stderr)
    return _run(started, trace=trace)


class _Started(NamedTuple):
    """What start-up decides for a run, the job to simulate, its `worker_memories`, and what start-up would print."""

    attempt: Attempted
    job: TimedJob
    memories: Sequence[WorkerMemory]
    remarks: Sequence[str] = ()


def _start(
    settings: Settings,
    placement: Placement,
    *,
    servers: Sequence[str],
    measured: Profile | None,
    offers: Sequence[AvailableDevice],
) -> _Started:
    """Choose the accumulation, the micro-batches, the partition, the flushes and the overlap, as a real run does."""
    placement = _on_listed_gpus(placement, settings, offers)
    settings = on_pipelines(settings, placement.num_pipelines)
    if settings.global_batch is not None and settings.max_steps is None:
        settings = replace(settings, max_steps=min(STEPS, max(LEAST_STEPS, BATCHES // settings.accumulate)))
    batches = (settings.max_steps or STEPS) * settings.accumulate
    check_limit("in a simulation, --max-steps times --accumulate is", batches, MAX_SIMULATED_BATCHES)
    check_layout(settings, placement)
    by_rank = [] if measured is None else _costs_on_devices(placement, measured, offers)
    limits = _memory_limits(placement, by_rank, offers)
    profile = emulated_profile(settings) if settings.emulates_profile else measured
    speed_between = partial(link_speed, settings, profile)

    candidates = [settings]
    if settings.has_script_batch_to_cut:
        is_built_in = find_model(settings.model) is not None
        normalises = measured is not None and is_built_in and has_batch_norm(check_model(settings, measured))
        with_scaled_profile = replace(settings, profile=None)  # a real run would keep the profile's micro-batches
        counts = script_counts(with_scaled_profile, workers=max(placement.depths), has_batch_norm=normalises)
        candidates = list(map(settings.trying_microbatches, counts))
    for settings in candidates:
        if settings.cuda_graphs == "auto":
            settings = replace(settings, cuda_graphs=_automatic_graphs(settings, placement, measured, offers))
        balanced_for, _ = predicted_rounds(settings)
        if measured is None:
            costs = emulated_costs(balanced_for, placement)
        else:
            profile = at_microbatch(measured, settings)
            by_rank = _costs_on_devices(placement, profile, offers)
            surveyed = _costs_on_devices(placement, profile, _as_surveyed(offers))
            costs = profiled_costs(balanced_for, placement, profile, surveyed)
        job = build_job(settings, placement, costs, servers=servers, speed_between=speed_between)
        job, memories = fitted_to_memory(settings, job, costs, placement, limits=limits)
        if _load(memories, limits) <= MAX_LOAD and not job.flushes_each_batch:
            break
    remarks = []
    if job.flushes_each_batch:
        remarks.append(f"warning: {FLUSHES_EACH_BATCH}")
    settings, why_block = rounds_that_fit(settings, job, costs, placement, limits=limits)
    if balanced_for.predict_weights and not settings.predict_weights:
        remarks.append(DOES_NOT_FIT)
    if why_block not in ("", AS_GIVEN) and placement.num_pipelines > 1:
        remarks.append(describe_rounds(why_block))
    job, memories = with_rounds_of(settings, job, costs, placement)
    if graphs_obstacle(settings) and settings.cuda_graphs == "on":
        remarks.append(describe_eager(graphs_obstacle(settings)))
    job, memories = with_graphs_that_fit(settings, job, costs, placement, limits=limits)
    if costs.over_nccl and uses_graphs(settings) and not job.graphs:
        remarks.append(describe_eager(GRAPHS_DO_NOT_FIT))
    if measured is not None:
        job = replace(job, seconds_by_worker=_seconds_by_worker(placement, costs, by_rank))
    attempt = Attempted(settings, placement, costs, profile, by_rank, limits)
    return _Started(attempt, with_low_rank_sizes(job, settings), memories, remarks)


def _automatic_graphs(
    settings: Settings, placement: Placement, measured: Profile | None, offers: Sequence[AvailableDevice]
) -> str:
    """Return the value that start-up would give --cuda-graphs auto for a built-in model, if memory allows."""
    if measured is None or graphs_obstacle(settings) or find_model(settings.model) is None:
        return "off"
    profile = at_microbatch(measured, settings)
    by_rank = _costs_on_devices(placement, profile, _as_surveyed(offers))
    costs = profiled_costs(settings, placement, profile, by_rank)
    counts = None if settings.partition is None or costs.unequal else costs.counts
    gain = predicted_gain(settings, placement, profile, costs.tied, by_rank, counts)
    return "on" if gain >= MIN_GAIN else "off"


def _run(started: _Started, *, trace: str | None) -> Prediction:
    job = started.job
    settings = started.attempt.settings
    placement = started.attempt.placement
    needed = [memory.total for memory in started.memories]
    if trace is None:
        return predict_job(job, placement, memory_bytes=needed)

    def run(job: TimedJob) -> TimedRun:
        return recording(trace, partial(TimedRun, job), until=math.inf, settings=settings.to_values())

    return predict_job(job, placement, memory_bytes=needed, run=run)


def _on_listed_gpus(placement: Placement, settings: PlacementConfig, offers: Sequence[AvailableDevice]) -> Placement:
    """Return a shape, such as 1x16, on the GPUs that the cluster file lists, if --device allows GPUs."""
    gpus = {replace(offer.device, kind="cpu"): offer.device for offer in offers if offer.device.kind == "gpu"}
    if not gpus or not placement.is_shape or not _on_own_gpus(settings, placement):
        return placement
    pipelines = [[gpus.get(device, device) for device in devices] for devices in placement.pipelines]
    return Placement.of_pipelines(placement.name, pipelines)


def _as_surveyed(offers: Sequence[AvailableDevice]) -> list[AvailableDevice]:
    """Return the devices as start-up sees them when it cuts the model: cards of one name count as equal."""
    fastest: dict[str, float] = {}
    for offer in offers:
        if offer.name and offer.speed is not None:
            fastest[offer.name] = max(offer.speed, fastest.get(offer.name, 0.0))
    return [offer._replace(speed=fastest.get(offer.name, offer.speed)) for offer in offers]


def _memory_limits(
    placement: Placement, by_rank: Sequence[DeviceCosts], offers: Sequence[AvailableDevice]
) -> list[float]:
    """Return the memory of each rank's device in bytes, from the cluster file or the profile; inf if unknown."""
    if not by_rank:
        return [math.inf] * placement.size
    offer_of = {offer.device: offer for offer in offers}
    used = [offer_of.get(worker.device, AvailableDevice(worker.device)) for worker in placement.workers()]
    return [memory_of(offer, [costs], used) for offer, costs in zip(used, by_rank, strict=True)]


def _costs_on_devices(placement: Placement, profile: Profile, offers: Sequence[AvailableDevice]) -> list[DeviceCosts]:
    """Return the costs on each rank's device, at the speed that the cluster file gives, if it gives one."""
    with_speed = [offer for offer in offers if offer.speed is not None]
    kinds, devices = kinds_of(with_speed, profile.all_devices, batch=profile.conditions.batch, parts=[1])
    kind_of = {device: kinds[kind] for device, kind in devices}
    by_rank = costs_by_rank(placement, profile)
    for worker in placement.workers():
        kind = kind_of.get(worker.device)
        if kind is not None:
            conditions = replace(by_rank[worker.rank].conditions, device=kind.name)
            by_rank[worker.rank] = replace(by_rank[worker.rank], conditions=conditions, costs=kind.costs[1])
    return by_rank


def _seconds_by_worker(
    placement: Placement, costs: StageCosts, by_rank: Sequence[DeviceCosts]
) -> dict[tuple[int, int], tuple[Seconds, ...]]:
    """Return (pipeline, worker) -> the times of all stages on that worker's device."""
    seconds = {}
    for worker, device in zip(placement.workers(), by_rank, strict=True):
        ranges = stage_ranges(costs.of(worker.pipeline).counts)
        seconds[worker.pipeline, worker.stage] = tuple(stage_seconds(device.costs[first:end]) for first, end in ranges)
    return seconds


def on_pipelines(settings: Settings, pipelines: int) -> Settings:
    """Return the settings with the batch size and the accumulation that --global-batch gives this many pipelines."""
    if settings.global_batch is None:
        return settings
    return with_global_batch(Decisions(settings), pipelines=pipelines).settings


def _read_profile_file(settings: Settings, file: Path | None) -> Profile | None:
    """Read the profile; return None under --emulate, which needs none."""
    path = file or (Path(settings.profile) if settings.profile else None)
    if settings.emulate:
        return None
    if path is None:
        raise UserError(
            "no block timings; pass --profile FILE or --emulate FORWARD_MS,BACKWARD_MS. heturun profile measures "
            "such a file, and heturun init writes config/profiles/resnet50.json and config/profiles/bert-base.json"
        )
    return read_profile_file(path)


def link_speed(settings: PlacementConfig, profile: Profile | None, source: str, to: str) -> LinkSpeed:
    """Return the speed of the link between two hosts: from the profile, else --bandwidth, else a default."""
    return LinkSpeed(*link_between(source, to, profile=profile, bandwidth=settings.bandwidth))


def build_job(
    settings: Settings,
    placement: Placement,
    costs: StageCosts,
    *,
    servers: Sequence[str] = (),
    speed_between: Callable[[str, str], LinkSpeed],
) -> TimedJob:
    """Describe the run as a simulated job: one epoch of --max-steps updates (default 100), without validation."""
    pipelines = placement.num_pipelines
    workers = max(placement.depths)
    with muted():
        settings = Decisions(settings, by_startup=macrobatch_accumulation(settings, pipelines=pipelines)).settings
    for pipeline, depth in enumerate(placement.depths):
        schedule_of(settings.pipeline).check_microbatches(settings.microbatches_of(pipeline), workers=depth)
    elastic = settings.is_elastic_on(pipelines)
    team = settings.team if elastic else 1  # teams change nothing under all-reduce
    hetero = _hetero(settings, placement, elastic=elastic)
    sync = make_synchroniser(settings)
    server_hosts = tuple(servers) or (placement.hosts[0],)
    return TimedJob(
        sync=lambda: make_synchroniser(settings),
        fixed=not elastic,
        stages=workers,
        stages_per_worker=settings.num_stages_per_worker,
        pipelines=pipelines,
        team=team,
        servers=len(server_hosts),
        server_replicas=settings.server_replicas,
        server_hosts=server_hosts,
        server_balance=settings.server_balance,
        schedule=settings.pipeline,
        samples=settings.batch_size * (pipelines // team) * settings.accumulate * (settings.max_steps or STEPS),
        batch_size=settings.batch_size,
        batch_shares=tuple(size / settings.batch_size for size in settings.batch_sizes or ()),
        epochs=1,
        accumulate=settings.accumulate,
        hetero=hetero,
        rules=_job_rules(settings, placement, hetero, servers=len(server_hosts)),
        norm=settings.clip_grad_norm is not None or settings.amp == "fp16",
        lagged_norm=settings.lags_norm(workers),
        scales_loss=settings.amp == "fp16",
        seed=settings.seed,
        extra_in_flight=settings.extra_in_flight,
        in_flight=settings.in_flight or 0,
        predicts_weights=settings.predict_weights,
        launch_costs=MEASURED_LAUNCH_COSTS if costs.over_nccl else None,
        graphs=costs.over_nccl and uses_graphs(settings),
        copy_byte_s=copy_seconds_per_byte(costs.blocks),
        nccl_duplex=uses_duplex(settings.nccl_duplex, os.environ),
        waits_for_transfers=settings.waits_for_transfers,
        shares_counts=shares_counts(settings),
        backend=_all_reduce_backend(placement, costs),
        codec=settings.codec or "",
        recompute=costs.recompute,
        cores=costs.cores,
        vectors=1 + sync.server_side_optimizer + (num_moments(settings) if settings.sync_momentum == "average" else 0),
        speed_between=speed_between,
        delay_s=max(speed_between(server_hosts[0], host).latency_s for host in placement.hosts),
        early=settings.emulate is not None and not costs.over_nccl,
        alike=_is_memoisable(settings, sync) and not hetero.leaving,
        **_layout_fields(settings, placement, costs),
    )


def _all_reduce_backend(placement: Placement, costs: StageCosts) -> Backend:
    if costs.over_nccl:
        return "nccl"
    on_cpus = all(worker.device.kind == "cpu" for worker in placement.workers())
    return "shared memory" if on_cpus else "gloo"


def _is_memoisable(settings: Settings, sync: BaseSynchroniser) -> bool:
    is_plain = not is_plugin(settings.synchroniser) and not settings.streams
    return is_plain and sync.partners == "all" and sync.at_sync_point == "average"


def _layout_fields(settings: Settings, placement: Placement, costs: StageCosts) -> dict[str, Any]:
    """Return the fields of a `TimedJob` that describe its sections and pipelines."""
    partitions = tuple(tuple(pipeline_costs.counts) for pipeline_costs in costs.unequal)
    worker_of = settings.stage_placement(placement.depths[0]).worker_of
    sections = Sections.of(partitions) or Sections.of([costs.counts], worker_of=worker_of)
    by_pipeline = []
    for pipeline in range(placement.num_pipelines if partitions or settings.microbatch_counts else 1):
        stages = costs.of(pipeline)
        spec = settings.stage_placement(placement.depths[pipeline])
        sizes = stages.output_bytes, stages.sent_bytes(settings.activation_compression), stages.link_bytes(spec)
        by_pipeline.append(PipelineCosts(settings.microbatches_of(pipeline), stages.seconds, *sizes, stages.launch_s))
    gradients = tuple(map(costs.gradients, sections))
    compression_s = []
    if settings.synchroniser == "powersgd" and placement.num_pipelines > 1:
        compression_s = [sum(powersgd_s(block, on_gpu=costs.over_nccl) for block in blocks) for blocks in gradients]
    return by_pipeline[0]._asdict() | {
        "gradients": gradients,
        "compression_s": tuple(compression_s),
        "microbatches": settings.num_microbatches,
        "partitions": partitions,
        "by_pipeline": tuple(by_pipeline) if len(by_pipeline) > 1 else (),
        "weight_bytes": tuple(map(costs.parameter_bytes, sections)),
        "hosts": tuple(
            tuple(devices[worker].host for devices, worker in zip(placement.pipelines, cycle(section.workers)))
            for section in sections
        ),
    }


def _hosts_by_pipeline(placement: Placement, hetero: Slowdowns) -> list[list[str]]:
    """Return the host of each worker. Behind the links of --hetero, no two pipelines share a host."""
    rows = [[device.host for device in devices] for devices in placement.pipelines]
    if hetero.replica_links:
        return [[f"{host} {pipeline}" for host in row] for pipeline, row in enumerate(rows)]
    return rows


def _job_rules(settings: Settings, placement: Placement, hetero: Slowdowns, *, servers: int) -> dict[str, Any]:
    hosts = tuple(zip_longest(*_hosts_by_pipeline(placement, hetero), fillvalue=""))
    job_rules = make_job_rules(settings, hosts, servers=servers, depths=placement.depths)
    rules = vars(job_rules) | {"heartbeat_timeout_s": NO_TIMEOUT_S}
    if settings.host_steps is None:
        rules["hosts"] = None  # only hierarchical averaging needs the hosts, and every worker would send them
    return rules


def _hetero(settings: Settings, placement: Placement, *, elastic: bool) -> Slowdowns:
    """Return the slowdowns that --hetero applies to this layout."""
    hetero = read_profile(settings.hetero) if settings.hetero else NO_SLOWDOWNS
    places = [Place(worker.pipeline, worker.stage, worker.device.host) for worker in placement.workers()]
    check_places(hetero, places, has_servers=make_synchroniser(settings).uses_servers)
    if hetero.leaving and not elastic and placement.num_pipelines == 1:
        raise UserError(
            f"--hetero {settings.hetero} removes the only pipeline, which would end the job; "
            "choose a layout with more pipelines"
        )
    if hetero.leaving and not elastic:
        raise UserError(
            f"--hetero {settings.hetero} removes pipelines, which would end a job with --sync {settings.synchroniser}; "
            "choose another synchroniser, e.g. --preduce"
        )
    return hetero.on(places, seed=settings.seed)


def may_use_nccl(settings: Settings) -> bool:
    """Return whether stages on separate GPUs would use NCCL, which buffers messages ahead of their use."""
    return allows_nccl(settings) and settings.emulate is None


def _on_own_gpus(settings: PlacementConfig, placement: Placement) -> bool:
    if placement.is_shape:
        return settings.device in ("cuda", "auto")
    devices = [device for row in placement.stages for device in row]
    return all(device.kind == "gpu" for device in devices) and len(set(devices)) == len(devices)


def fitted_to_memory(
    settings: Settings, job: TimedJob, costs: StageCosts, placement: Placement, *, limits: Sequence[float]
) -> tuple[TimedJob, tuple[WorkerMemory, ...]]:
    """Return the job with the flushes that start-up would choose for these memory limits, and its `worker_memories`."""
    memories = worker_memories(settings, job, costs, placement)
    load = _load(memories, limits)
    if load <= MAX_LOAD or settings.no_memory_check:
        return job, memories
    flushing = replace(job, flushes_each_batch=True)
    flushing_memories = worker_memories(settings, flushing, costs, placement)
    if must_flush_each_batch(load_per_update=load, load_per_batch=_load(flushing_memories, limits)):
        return flushing, flushing_memories
    return job, memories


def rounds_that_fit(
    settings: Settings, job: TimedJob, costs: StageCosts, placement: Placement, *, limits: Sequence[float]
) -> tuple[Settings, str]:
    """Return `predicted_rounds` for a job whose ranks have these memory limits, in bytes."""
    return predicted_rounds(settings, lambda tried: _load(with_rounds_of(tried, job, costs, placement)[1], limits))


def with_rounds_of(
    settings: Settings, job: TimedJob, costs: StageCosts, placement: Placement
) -> tuple[TimedJob, tuple[WorkerMemory, ...]]:
    """Return the job with the synchroniser and the weight prediction of these settings, and its `worker_memories`."""
    job = replace(job, sync=lambda: make_synchroniser(settings), predicts_weights=settings.predict_weights)
    return job, worker_memories(settings, job, costs, placement)


def with_graphs_that_fit(
    settings: Settings, job: TimedJob, costs: StageCosts, placement: Placement, *, limits: Sequence[float]
) -> tuple[TimedJob, tuple[WorkerMemory, ...]]:
    """Return the job without CUDA graphs unless an eager pass fits beside them, and its `worker_memories`."""
    if job.graphs:
        memories = worker_memories(settings, job, costs, placement, graphs=True)
        if max(memory.with_eager_pass / limit for memory, limit in zip(cycle(memories), limits)) <= MAX_LOAD:
            return job, memories
    return replace(job, graphs=False), worker_memories(settings, job, costs, placement)


def _load(memories: Sequence[WorkerMemory], limits: Sequence[float]) -> float:
    """Return the share of its memory that the fullest rank needs."""
    return max(memory.total / limit for memory, limit in zip(cycle(memories), limits))


def worker_memories(
    settings: Settings, job: TimedJob, costs: StageCosts, placement: Placement, *, graphs: bool = False
) -> tuple[WorkerMemory, ...]:
    """Estimate each worker's memory above an idle process's; for one pipeline only, if all pipelines are equal."""
    on_gpus = _on_own_gpus(settings, placement)
    moments = named_optimizer_state(settings)
    footprint = sync_footprint(settings, job.pipelines, moments=num_moments(settings), on_gpu=on_gpus)
    nccl = on_gpus and may_use_nccl(settings)
    return tuple(
        estimate_memory(
            costs.blocks, costs.of(pipeline).counts, schedule_of(job.schedule),
            replace(job.of(pipeline).shape(pipeline), ordered=nccl and job.depth(pipeline) > 1), worker,
            moments=moments, footprint=footprint, tied=costs.tied, input_bytes=costs.input_bytes,
            recompute=settings.recompute, graphs=graphs,
        )
        for pipeline in range(len(job.by_pipeline) or 1)
        for worker in range(job.depth(pipeline))
    )  # fmt: skip
