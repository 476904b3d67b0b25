"""`heturun simulate --replan`: the layout that a job takes once it has noticed its slow devices.

The planner and the settings of the relaunch are those of a real job. Only what its workers would report is derived
from the profile and the cluster file instead.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import NamedTuple

from pipeline.analysis.stage_costs import StageCosts, check_model
from pipeline.core.attempt import Attempt
from pipeline.core.config.base import FIT
from pipeline.core.io.records import LARGEST_COUNT
from pipeline.errors import UserError
from pipeline.hetero.slowdowns import Selector, Slow, Slowdowns
from pipeline.models.min_batch_size import has_batch_norm
from pipeline.models.profile_file import BlockCost, Conditions, DeviceCosts, Profile, ProfiledData
from pipeline.placement import Place, Placement
from pipeline.planning.links import CPU, is_of_gpus
from pipeline.planning.problem import SHORTEST_S
from pipeline.replan.planner import Offer, predict, replan
from pipeline.replan.workload import Workload
from pipeline.settings import Settings
from pipeline.train.attempts.attempt_settings import check_options, decided_by
from pipeline.train.attempts.workload_report import layout_of, least_sizes
from pipeline.train.choices.layout_costs import strategy_of
from pipeline.train.choices.microbatches import overhead_samples
from pipeline.train.choices.overlap import with_least_memory
from pipeline.train.decisions import Decisions
from pipeline.train.plan import microbatch_size
from pipeline.train.profiling.memory_model import named_optimizer_state, num_moments
from pipeline.train.profiling.sync_memory import sync_footprint
from pipeline.zoo.registry import find_model


class RelaunchRule(NamedTuple):
    """The launcher relaunches if devices differ in speed by the factor `off`, and progress grows by `gain`."""

    off: float
    gain: float


class Attempted(NamedTuple):
    """A job as it is after its start-up.

    Attributes:
        profile: the profile for the job's micro-batches; None if the job emulates times of its own.
        by_rank: the costs on each rank's device; empty under --emulate.
        memory_bytes: the memory of each rank's device; inf if unknown.
    """

    settings: Settings
    placement: Placement
    costs: StageCosts
    profile: Profile | None
    by_rank: Sequence[DeviceCosts]
    memory_bytes: Sequence[float]


class Relaunch(NamedTuple):
    """The settings and the layout of the next attempt, and the rules of --hetero for its workers."""

    settings: Settings
    placement: Placement
    hetero: Slowdowns


def relaunch_of(first: Attempted, hetero: Slowdowns, rule: RelaunchRule) -> Relaunch | None:
    """Return the job's relaunch, or None if it keeps its layout.

    Raises:
        UserError: --replan refuses these settings, or the speeds change with time.
    """
    settings = first.settings
    check_options(settings)
    _check_lasting(hetero, settings)
    workers = first.placement.workers()
    injected = [hetero.factor(Place(worker.pipeline, worker.stage, worker.device.host), 0.0) for worker in workers]
    workload = _workload(first)
    slowdowns = list(injected)
    for rank, device in enumerate(first.by_rank):
        slowdowns[rank] *= _passes_s(device.costs) / _passes_s(workload.profile.costs)
    if max(slowdowns) < rule.off * min(slowdowns):
        return None

    offers = [
        Offer(worker.device, workload.memory_bytes[worker.rank], slowdown=slowdowns[worker.rank], rank=worker.rank)
        for worker in workers
    ]
    best = replan(workload, offers, workload.layout)
    if best is None or best.progress < rule.gain * predict(workload, offers, workload.layout).progress:
        return None

    layout = best.layout
    next_attempt = Attempt(
        number=1,
        job=0,
        first_pipelines=first.placement.num_pipelines,
        partitions=layout.partitions,
        microbatches=layout.microbatches,
        batch_sizes=layout.batch_sizes,
        schedule=best.schedule,
    )
    # The accumulation is decided, and the rules of --hetero name the workers of the first layout.
    kept = replace(settings, global_batch=None, hetero=None)
    relaunched = Decisions(kept, by_launcher=decided_by(next_attempt, kept, depths=layout.depths)).settings
    factors = {rank: injected[offer] for rank, offer in enumerate(best.offers)}
    return Relaunch(relaunched, best.placement, _with_slow_ranks(hetero, best.placement, factors))


def _check_lasting(hetero: Slowdowns, settings: Settings) -> None:
    changing: list[object] = [*hetero.turns, *hetero.spells, *hetero.leaving]
    for rule in hetero.slowdowns:
        if not isinstance(rule, Slow) or rule.start_s > 0 or rule.stop_s < inf:
            changing.append(rule)
    if changing:
        raise UserError(
            f"--hetero {settings.hetero} changes with time, but --replan can be simulated only at constant speeds; "
            "try slow:pipeline=0,factor=3, or remove --replan"
        )


def _passes_s(blocks: Sequence[BlockCost]) -> float:
    return max(SHORTEST_S, sum(block.forward_s + block.backward_s for block in blocks))


def _with_slow_ranks(hetero: Slowdowns, placement: Placement, factors: Mapping[int, float]) -> Slowdowns:
    """Return the rules of --hetero with their slowdowns replaced by these constant factors."""
    rules = []
    for worker in placement.workers():
        if factors[worker.rank] != 1:
            selector = Selector(text="slow", pipeline=worker.pipeline, stage=worker.stage)
            rules.append(Slow(selector, factors[worker.rank]))
    return replace(hetero, slowdowns=tuple(rules))


def _workload(first: Attempted) -> Workload:
    """Describe the job as `workload_of` does in its workers."""
    settings = first.settings
    costs = first.costs
    pipelines = first.placement.num_pipelines
    samples = microbatch_size(settings)
    known = first.profile or Profile(Conditions("emulated", samples, "", CPU, ""), ())
    on_gpus = is_of_gpus(known)
    data = ProfiledData((), tied=tuple(costs.tied))
    profile = Profile(replace(known.conditions, batch=samples), tuple(costs.blocks), links=known.links, data=data)

    normalises_batches = False  # for a user's own model, a profile does not record this
    overhead = 0.0
    if settings.emulate is None and settings.task != FIT and find_model(settings.model) is not None:
        model = check_model(settings, known)
        normalises_batches = has_batch_norm(model)
        overhead = overhead_samples(model, "cuda" if on_gpus else CPU)
    least_samples, least_share = least_sizes(settings, has_batch_norm=normalises_batches)

    partitions = tuple(tuple(costs.of(pipeline).counts) for pipeline in range(pipelines))
    batch_sizes = [settings.batch_size_of(pipeline) for pipeline in range(pipelines)]
    layout = layout_of(settings, partitions, batch_sizes, max_microbatches=settings.num_microbatches)
    footprint = sync_footprint(with_least_memory(settings), 2, moments=num_moments(settings), on_gpu=on_gpus)
    strategy = replace(strategy_of(settings), schedule=layout.schedule, footprint=footprint)
    return Workload(
        profile=profile,
        speed=0.0 if settings.emulate else 1.0,
        layout=layout,
        memory_bytes=tuple(min(nbytes, LARGEST_COUNT) for nbytes in first.memory_bytes),
        strategy=strategy,
        samples=sum(batch_sizes) if strategy.shared else settings.nominal_batch_size,
        first_pipelines=pipelines,
        least_samples=least_samples,
        least_share=least_share,
        overhead=overhead / (overhead + samples),
        moments=named_optimizer_state(settings),
        input_bytes=costs.input_bytes // samples,
        recompute=costs.recompute,
        accumulate=settings.accumulate,
        bandwidth=settings.bandwidth or 0.0,
        activation_compression=settings.activation_compression,
        min_replicas=settings.min_replicas if settings.elastic else 1,
    )
