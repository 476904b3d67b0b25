"""How fast a run would be: its settings, layout and costs made into a job on a virtual clock.

command line ─► Settings ─┐
layout, cluster ──────────┼─► TimedJob ─► TimedRun ─► Forecast ─► table, JSON, picture
profile, or --emulate ────┘
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from pipeline.analysis.scaling import scaling_curves
from pipeline.analysis.stage_costs import StageCosts, emulated_costs, kind_of, profiled_costs
from pipeline.cli import parse_bert, parse_resnet
from pipeline.core.limits import MAX_SIMULATED_BATCHES, check_limit
from pipeline.core.plugins import is_plugin
from pipeline.core.training_script import script_task
from pipeline.errors import UserError
from pipeline.hetero.load import read_profile
from pipeline.hetero.slowdowns import Slowdowns, check_places
from pipeline.models.profile_file import Profile, read_profile_file
from pipeline.placement import Place, Placement
from pipeline.replicas.elastic_collectives import make_job_rules
from pipeline.report.plots import draw_scaling
from pipeline.schedules.orders import schedule_of
from pipeline.settings import Settings
from pipeline.simulation.events.tracing import recording
from pipeline.simulation.perf.job import NO_TIMEOUT_S, TimedJob
from pipeline.simulation.perf.network import LinkSpeed
from pipeline.simulation.perf.prediction import Prediction, format_prediction, predict_job
from pipeline.simulation.perf.run import TimedRun
from pipeline.stage.memory_estimate import WorkerMemory, estimate_memory
from pipeline.sync import make_synchroniser
from pipeline.sync.registry import SERVED
from pipeline.train.lr.large_batch import with_macrobatch
from pipeline.train.output_paths import Output, check_outputs_writable
from pipeline.train.plan import NO_SLOWDOWNS
from pipeline.train.profiling.memory_check import num_moments
from pipeline.train.profiling.sync_memory import sync_footprint

STEPS = 100  # updates, unless --max-steps says
INSIDE = LinkSpeed(1e-4, 2e9)  # a host, where the profile says nothing
BETWEEN = LinkSpeed(2e-4, 1.25e9)  # hosts: 10 Gbit/s


def simulate(
    script: str | Path,
    words: Sequence[str],
    placement: Placement,
    *,
    servers: Sequence[str],
    profile: Path | None,
    as_json: bool,
    plot: Path | None = None,
) -> str:
    """What is predicted of `script` with these options on this layout: a table, or as JSON if `plain`.

    servers: the hosts of those that the cluster file has. profile: the file of measured costs; default --profile's.
    plot: a picture of the speed of more and more pipelines, with every synchroniser.

    Raises:
        UserError: settings, layout and profile do not go together, or there is no profile.
    """
    settings = settings_of(script, words)
    if plot is not None:
        return _draw(settings, placement, plot, lambda *given: predict(*given, servers=servers, profile=profile))
    found = predict(settings, placement, servers=servers, profile=profile, trace=settings.trace)
    if as_json:
        return json.dumps(found.to_values())
    title = (
        f"{settings.pipeline}, {placement.num_stages} stage(s) x {placement.num_pipelines} pipeline(s), "
        f"{settings.synchroniser}, {found.updates} updates in {found.seconds:.4g} s"
    )
    return format_prediction(found, title)


def _draw(settings: Settings, placement: Placement, path: Path, predicted: Callable[..., Prediction]) -> str:
    """Writes the picture; what is to be said of it."""
    check_outputs_writable([Output("plot", path, "whole file")])
    said: list[str] = []

    def speed(settings: Settings, placement: Placement) -> float:
        _progress(f"simulating {settings.synchroniser}, {placement.num_pipelines} pipelines")
        return predicted(settings, placement).samples_per_s

    found = scaling_curves(settings, placement, speed, say=said.append)
    _progress("")
    if not found:
        raise UserError("; ".join(said))
    draw_scaling(path, found, title=f"{placement.num_stages} stage(s), {settings.pipeline}: predicted")
    return "\n".join([*said, f"picture: {path}"])


def _progress(text: str) -> None:
    """A line that the next one replaces, where somebody looks."""
    if sys.stderr.isatty():
        print(f"\r{text:60}\r", end="", file=sys.stderr, flush=True)


def settings_of(script: str | Path, argv: Sequence[str]) -> Settings:
    """Return the settings that a training script would parse from `argv`; the script is read but not run."""
    return {"resnet": parse_resnet, "bert": parse_bert}[script_task(script)](argv)


def predict(
    settings: Settings,
    placement: Placement,
    *,
    servers: Sequence[str] = (),
    profile: Path | None,
    trace: str | None = None,
) -> Prediction:
    """The same from settings; `trace`: where every worker leaves what it did, as under --trace."""
    batches = (settings.max_steps or STEPS) * settings.accumulate
    check_limit("in a simulation, --max-steps times --accumulate is", batches, MAX_SIMULATED_BATCHES)
    measured = _profile_of(settings, profile)
    costs = emulated_costs(settings, placement) if measured is None else profiled_costs(settings, placement, measured)
    job = build_job(settings, placement, costs, servers=servers, pace=partial(link_speed, settings, measured))
    needed = [memory.total for memory in worker_memories(settings, job, costs, placement)]
    if trace is None:
        return predict_job(job, placement, memory_bytes=needed)

    def run(job: TimedJob) -> TimedRun:
        return recording(trace, partial(TimedRun, job), until=math.inf, settings=settings.to_values())

    return predict_job(job, placement, memory_bytes=needed, run=run)


def _profile_of(settings: Settings, given: Path | None) -> Profile | None:
    """The profile; with --emulate its links at most."""
    path = given or (Path(settings.profile) if settings.profile else None)
    if settings.emulate:
        return None
    if path is None:
        raise UserError(
            "how long does a micro-batch take? give --profile FILE, which heturun profile or a run with --profile FILE "
            "--partition balanced measures, or --emulate FORWARD_MS,BACKWARD_MS"
        )
    return read_profile_file(path)


def link_speed(settings: Settings, profile: Profile | None, source: str, to: str) -> LinkSpeed:
    """How long messages take: as measured, else what --bandwidth says of links between hosts, else as usual."""
    like = (kind_of(source), kind_of(to))
    known = source == to or like[0] != like[1]  # else two machines that are alike
    link = profile.link(*like) if profile is not None and known else None
    if link is not None:
        most = max(link.sizes[-1], 1 << 20)
        return LinkSpeed(link.seconds[0], most / max(1e-9, link.time_s(most) - link.seconds[0]))
    if source == to:
        return INSIDE
    return BETWEEN if settings.bandwidth is None else LinkSpeed(BETWEEN.latency_s, settings.bandwidth)


def build_job(
    settings: Settings,
    placement: Placement,
    costs: StageCosts,
    *,
    servers: Sequence[str] = (),
    pace: Callable[[str, str], LinkSpeed],
) -> TimedJob:
    """The run as a job on a virtual clock: one epoch of --max-steps updates, or 100, without validation."""
    pipelines, workers = placement.num_pipelines, placement.num_stages
    settings = with_macrobatch(settings, pipelines=pipelines, say=lambda line: None)
    if settings.pipeline == "dp" and workers > 1:
        raise UserError(f"--pipeline dp needs a layout of one stage; {placement.name} has {workers}")
    hosts = tuple(tuple(device.host for device in row) for row in placement.stages)
    elastic = settings.elastic and (pipelines > 1 or settings.synchroniser in SERVED)
    hetero, sync = _hetero(settings, placement, elastic=elastic), make_synchroniser(settings)
    server_hosts = tuple(servers) or (hosts[0][0],)
    rules = vars(make_job_rules(settings, hosts, servers=len(server_hosts))) | {"heartbeat_timeout_s": NO_TIMEOUT_S}
    if settings.host_steps is None:
        rules["hosts"] = None  # every worker tells them, and nobody asks
    return TimedJob(
        sync=lambda: make_synchroniser(settings),
        fixed=not elastic,
        stages=workers,
        stages_per_worker=settings.num_stages_per_worker,
        pipelines=pipelines,
        servers=len(server_hosts),
        server_replicas=settings.server_replicas,
        server_hosts=server_hosts,
        schedule=settings.pipeline,
        microbatches=settings.num_microbatches,
        samples=settings.batch_size * pipelines * settings.accumulate * (settings.max_steps or STEPS),
        batch_size=settings.batch_size,
        epochs=1,
        accumulate=settings.accumulate,
        hetero=hetero,
        rules=rules,
        norm=settings.clip_grad_norm is not None or settings.amp == "fp16",
        seed=settings.seed,
        seconds=costs.seconds,
        recompute=costs.recompute,
        cores=costs.cores,
        hosts=hosts,
        activation_bytes=costs.output_bytes,
        weight_bytes=_of_workers(costs.parameter_bytes, workers),
        link_bytes=costs.link_bytes(workers),
        vectors=1 + sync.updates_elsewhere + (num_moments(settings) if settings.sync_momentum == "average" else 0),
        pace=pace,
        delay_s=pace(server_hosts[0], hosts[0][0]).latency_s,
        early=settings.emulate is not None,
        alike=not is_plugin(settings.synchroniser)
        and sync.partners == "all"
        and sync.at_stops == "average"
        and not hetero.leaving,
    )


def _hetero(settings: Settings, placement: Placement, *, elastic: bool) -> Slowdowns:
    """What --hetero does to this layout."""
    hetero = read_profile(settings.hetero) if settings.hetero else NO_SLOWDOWNS
    places = [Place(each.pipeline, each.stage, each.device.host) for each in placement.workers()]
    check_places(hetero, places)
    if hetero.leaving and not elastic:
        raise UserError(
            f"--hetero {settings.hetero}: pipelines leave, and with --sync {settings.synchroniser} the job then ends; "
            "choose another synchroniser, e.g. --preduce"
        )
    return hetero.on(places, seed=settings.seed)


def _of_workers(of_stages: Sequence[int], workers: int) -> tuple[int, ...]:
    """Sums over the stages that each worker holds."""
    return tuple(sum(of_stages[worker::workers]) for worker in range(workers))


def may_use_nccl(settings: Settings) -> bool:
    """Whether stages on GPUs of their own would send over NCCL, and so receive messages ahead of their use."""
    return settings.backend in ("auto", "nccl") and settings.emulate is None and settings.device != "cpu"


def _on_own_gpus(placement: Placement) -> bool:
    devices = [device for row in placement.stages for device in row]
    return all(device.kind == "gpu" for device in devices) and len(set(devices)) == len(devices)


def worker_memories(
    settings: Settings, job: TimedJob, costs: StageCosts, placement: Placement
) -> tuple[WorkerMemory, ...]:
    """What each worker of a pipeline needs, above what an idle process does."""
    moments = num_moments(settings)
    footprint = sync_footprint(settings, job.pipelines, moments=moments)
    spec = replace(job.shape(), ordered=job.stages > 1 and may_use_nccl(settings) and _on_own_gpus(placement))
    return tuple(
        estimate_memory(
            costs.blocks, costs.counts, schedule_of(job.schedule), spec, worker,
            moments=moments, footprint=footprint, tied=costs.tied,
            input_bytes=costs.input_bytes, recompute=settings.recompute,
        )
        for worker in range(job.stages)
    )  # fmt: skip
