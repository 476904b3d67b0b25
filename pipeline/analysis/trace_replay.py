"""What-if analysis for recorded runs whose replicas average weights.

If a worker's speed changed, such replicas would form other groups and split the work differently, so the trace cannot
simply be rescaled. The run is simulated again instead:

    recorded micro-batch times ─► TimedJob with the run's synchroniser and coordinator ─► throughput

Messages and averages take their typical recorded time. A predicted gain is the ratio of two simulated throughputs, so
costs that the simulation omits are omitted from both.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean, median

from pipeline.analysis import trace_report
from pipeline.analysis.simulate import build_job, link_speed
from pipeline.analysis.stage_costs import StageCosts
from pipeline.analysis.trace_report import RecordedRun
from pipeline.analysis.wait_analysis import History, TimedAction
from pipeline.analysis.what_if import Resimulate, Scenario, scaled_costs
from pipeline.checkpointing.migrations import restore_settings
from pipeline.core.actions import Op
from pipeline.core.config.training import PlacementConfig
from pipeline.errors import UserError
from pipeline.hetero.slowdowns import SLOWED
from pipeline.models.profile_file import BlockCost
from pipeline.placement import Device, Placement
from pipeline.schedules.validator import WorkerId
from pipeline.settings import Settings
from pipeline.simulation.perf.prediction import predict_job
from pipeline.train.checks.layout import check_layout

# Bounds on the length of a simulation.
MAX_UPDATES = 200
MIN_UPDATES = 20
BATCHES = 4000

Costs = dict[Op, list[float]]


def describe_traces(directories: Sequence[Path]) -> str:
    """Return the report of `heturun trace`, using simulation for the what-if scenarios of elastic runs."""
    return trace_report.describe_traces(directories, resimulator=resimulator)


def resimulator(run: RecordedRun) -> Resimulate | None:
    """Return a function from a what-if scenario to simulated throughput.

    Return None if the run's replicas are not elastic, or its settings cannot be restored.
    """
    history = _complete_pipelines(run.history)
    if run.settings is None or len({pipeline for pipeline, _ in history}) < 2:
        return None
    try:
        settings = restore_settings(run.settings)
        if not settings.elastic:
            return None
        replay = partial(replay_throughput, settings, history, run.hosts)
        replay(Scenario(), updates=1)
    except UserError:  # settings of another version, a missing plugin file, or too few traces for the settings
        return None
    return replay


def _complete_pipelines(history: History) -> History:
    """Drop the pipelines for which some worker has no trace."""
    traced = Counter(pipeline for pipeline, _ in history)
    return {worker: entries for worker, entries in history.items() if traced[worker[0]] == max(traced.values())}


def replay_throughput(
    settings: Settings,
    history: History,
    hosts: Mapping[WorkerId, str],
    scenario: Scenario,
    *,
    updates: int | None = None,
) -> float:
    """Simulate `updates` updates (by default fewer for more workers, to stay fast); return samples per second."""
    pipelines = sorted({pipeline for pipeline, _ in history})
    workers = 1 + max(worker for _, worker in history)
    rows = [
        tuple(Device(hosts[pipeline, worker], "cpu", number) for number, pipeline in enumerate(pipelines, start=first))
        for worker, first in zip(range(workers), range(0, workers * len(pipelines), len(pipelines)), strict=True)
    ]
    placement = Placement("recorded", tuple(rows))
    updates = updates or max(MIN_UPDATES, min(MAX_UPDATES, BATCHES // len(history)))
    settings = replace(settings, hetero=None, profile=None, partition=None, resume=None, epochs=1, max_steps=updates)
    settings = replace(settings, activation_compression=None)  # the recorded times are those of compressed messages
    check_layout(settings, placement)
    stages = workers * settings.num_stages_per_worker
    speed_between = partial(link_speed, settings, None)
    activation_bytes = _activation_sizes(history, hosts, settings, stages)
    exchange_s = _exchange_times(history)
    weight_bytes = _weight_sizes(exchange_s, hosts, settings)
    blocks = [
        BlockCost(
            f"stage {stage}", 0.0, 0.0, activation_bytes[stage], weight_bytes[stage % workers] if stage < workers else 0
        )
        for stage in range(stages)
    ]
    costs = StageCosts(blocks=blocks, counts=(1,) * stages, seconds={}, input_bytes=0)
    places = {
        (number, worker): _costs(
            history[pipeline, worker], worker, stages, scenario.factors.get((pipeline, worker), 1.0)
        )
        for number, pipeline in enumerate(pipelines)
        for worker in range(workers)
    }
    job = build_job(settings, placement, costs, speed_between=speed_between)
    job = replace(job, seconds_by_worker=places, exchange_s=exchange_s)
    return predict_job(job, placement, memory_bytes=(0,) * workers).samples_per_s


def _costs(entries: Sequence[TimedAction], worker: int, stages: int, factor: float) -> list[Costs]:
    """Return each stage's recorded times per pass; an update or weight prediction counts towards the previous pass."""
    seconds = scaled_costs(entries, factor)
    last = list[float]()
    by_stage = [{op: list[float]() for op in SLOWED} for _ in range(stages)]
    for entry in entries:
        if entry.action.op in SLOWED:
            last = by_stage[entry.action.stage_on(worker)][entry.action.op]
            last.append(seconds[entry.action])
        elif entry.action.op in (Op.UPDATE, Op.PREDICT_WEIGHTS) and last:
            last[-1] += seconds[entry.action]
    return [{op: times or [0.0] for op, times in stage.items()} for stage in by_stage]


def _activation_sizes(
    history: History, hosts: Mapping[WorkerId, str], settings: PlacementConfig, stages: int
) -> list[int]:
    """Return, per stage, the message size at which a simulated transfer takes the median recorded time."""
    sizes = defaultdict[int, list[float]](list)
    for (pipeline, worker), entries in history.items():
        for entry in entries:
            if entry.action.op is Op.RECV_ACTIVATION and entry.peer is not None:
                latency_s, rate = link_speed(settings, None, hosts[entry.peer], hosts[pipeline, worker])
                sizes[entry.action.stage_on(worker) - 1].append(max(0.0, entry.travel - latency_s) * rate)
    return [round(median(sizes[stage])) if sizes[stage] else 0 for stage in range(stages)]


def _exchange_times(history: History) -> tuple[float, ...]:
    """Return, per worker, the recorded time of an exchange of weights, or else of gradients.

    The time is the 10th percentile in the slowest pipeline, which seldom waits for a partner and seldom lacks one.
    """
    mixes_weights = any(entry.action.op is Op.MIX for entries in history.values() for entry in entries)
    exchange = Op.MIX if mixes_weights else Op.REDUCE
    slowest, _ = max(history, key=lambda worker_id: _mean_pass_s(history[worker_id]))
    times = []
    for worker_id in sorted(worker_id for worker_id in history if worker_id[0] == slowest):
        seconds = sorted(entry.end - entry.start for entry in history[worker_id] if entry.action.op is exchange)
        times.append(seconds[len(seconds) // 10] if seconds else 0.0)
    return tuple(times)


def _mean_pass_s(entries: Sequence[TimedAction]) -> float:
    return fmean([entry.cost_s for entry in entries if entry.action.op in SLOWED] or [0.0])


def _weight_sizes(exchange_s: Sequence[float], hosts: Mapping[WorkerId, str], settings: PlacementConfig) -> list[int]:
    """Return, per worker, the size of a message that takes `exchange_s`, as when sent to a parameter server."""
    sizes = []
    for worker, seconds in enumerate(exchange_s):
        replica_hosts = sorted({host for (_, other), host in hosts.items() if other == worker})
        sizes.append(round(seconds * link_speed(settings, None, replica_hosts[0], replica_hosts[-1]).bytes_per_s))
    return sizes
