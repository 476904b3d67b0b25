"""Describe a run to the planner's cost model, for training, --dry-run, `heturun simulate` and `heturun plan`."""

import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import inf

from pipeline.core.nccl_kernels import uses_duplex
from pipeline.core.sections import Partitions
from pipeline.hetero.load import read_profile
from pipeline.models.profile_file import DeviceCosts, Profile, TiedSize
from pipeline.placement import Place, Placement
from pipeline.planning.balance import LayoutCosts
from pipeline.planning.device_types import costs_by_rank
from pipeline.planning.links import CPU, is_of_gpus, message_time
from pipeline.planning.problem import MIN_GAIN, SHORTEST_S, DeviceKind, Problem, Strategy
from pipeline.schedules.orders import schedule_of
from pipeline.settings import Settings
from pipeline.sync import make_synchroniser
from pipeline.sync.config import SPARSELOCO_DENSITY
from pipeline.sync.protocol import is_asynchronous, mixes_weights
from pipeline.sync.registry import SECTIONED, SYNCHRONISERS, WEIGHTED, resolve_local_steps
from pipeline.train.checks.unequal import allows_unequal
from pipeline.train.choices.measured_options import has_linear_updates, is_variant
from pipeline.train.prediction_rules import suits_second_order

VALUE_BYTES = {"none": 4, "fp16": 2, "bf16": 2, "int8": 1.016}  # per compressor; any other counts as int8


def strategy_of(settings: Settings) -> Strategy:
    """Return the schedule and the synchroniser of a run."""
    name = settings.synchroniser
    registered = SYNCHRONISERS.get(name)
    sync = make_synchroniser(settings)
    local_steps = sync.every if registered is None else 1
    if registered is not None and registered.local:
        local_steps = resolve_local_steps(name, settings.local_steps)
    has_compressor = settings.compressor is not None or (registered is not None and registered.compresses)
    rounds_weights = settings.elastic and settings.codec is not None
    weights_pipelines = name in WEIGHTED and not rounds_weights
    strategy = Strategy(
        settings.pipeline,
        settings.num_microbatches,
        name,
        shared=not is_asynchronous(sync),
        local_steps=local_steps,
        compressed=has_compressor and not settings.takes_codecs,
        codec=settings.codec or "",
        stages_per_worker=settings.num_stages_per_worker,
        overlap=int(sync.timing != "blocking" or sync.uses_servers),
        in_background=is_asynchronous(sync) and sync.timing == "background",
        combines_hosts=mixes_weights(sync) and not sync.gossips and not settings.streams,
        uses_servers=sync.uses_servers,
        in_waves=registered is not None and registered.servers and bool(registered.schedule),
        extra_in_flight=settings.extra_in_flight,
        in_flight=settings.in_flight or 0,
        predicts_weights=settings.predict_weights,
        predicts_one_step=settings.predict_weights and not suits_second_order(settings),
        nccl_duplex=uses_duplex(settings.nccl_duplex, os.environ),
        waits_for_transfers=settings.waits_for_transfers,
        shares_counts=shares_counts(settings),
        allows_shares=weights_pipelines and settings.team == 1 and settings.partition_data == "random",
        allows_unequal=name in SECTIONED and settings.team == 1,
        is_variant=is_variant(settings),
        has_linear_updates=has_linear_updates(settings),
        zero_staleness=settings.staleness == 0,
        compresses_activations=settings.activation_compression is not None,
        has_outer_optimiser=settings.outer != "none",
        graphs=uses_graphs(settings),
    )
    if registered is None or not registered.streams:
        return strategy
    streamed = _streamed_share(settings) if settings.streams else 0.0
    overlap = settings.overlap_steps or 0
    fragments = settings.fragments or 1
    return replace(strategy, compressed=False, overlap=overlap, fragments=fragments, gathered=streamed)


def graphs_obstacle(settings: Settings) -> str:
    """Return why a run's options rule out CUDA graphs; "" if they do not."""
    if schedule_of(settings.pipeline).splits_backward:
        return f"--pipeline {settings.pipeline} splits each backward pass in Python"
    if settings.recompute:
        return "--recompute repeats forward passes from Python"
    return ""


def uses_graphs(settings: Settings) -> bool:
    """Return whether GPUs replay CUDA graphs under these options; `choices/graphs.py` resolves "auto"."""
    return settings.cuda_graphs == "on" and not graphs_obstacle(settings)


def shares_counts(settings: Settings) -> bool:
    """Return whether replicas may have unequal loss normalisers; equal batches of images never do."""
    return settings.task != "resnet" or bool(settings.batch_sizes)


def allows_nccl(settings: Settings) -> bool:
    """Return whether the options let stages on real or emulated GPUs send as NCCL does."""
    return settings.backend in ("auto", "nccl") and (settings.device != "cpu" or settings.emulates_profile)


def runs_over_nccl(settings: Settings, placement: Placement, profile: Profile) -> bool:
    """Return whether each worker is a GPU of its own, or emulates one, and so follows NCCL's launch order."""
    devices = {worker.device for worker in placement.workers()}
    return allows_nccl(settings) and is_of_gpus(profile) and len(devices) == placement.size


def _streamed_share(settings: Settings) -> float:
    """Return the bytes of a round of Streaming DiLoCo or SparseLoCo, as a fraction of the float32 weights' size."""
    name, _, number = (settings.compressor or "none").partition(":")
    if name == "top-k":
        return 2 * float(number or SPARSELOCO_DENSITY)  # values and indices
    share = VALUE_BYTES.get(name, VALUE_BYTES["int8"]) / 4
    if settings.outer == "sparseloco":
        return (1 + share) * SPARSELOCO_DENSITY
    return share


def layout_costs(
    settings: Settings,
    placement: Placement,
    profile: Profile,
    tied: Sequence[TiedSize],
    by_rank: Sequence[DeviceCosts] | None = None,
    *,
    pipeline: int | None = None,
) -> LayoutCosts:
    """Return the costs of the partitions of a run on this layout.

    Args:
        by_rank: the costs on each worker's device; by default as the layout and the profile suggest.
        pipeline: the only pipeline to consider, if it has a partition of its own.
    """
    by_rank = by_rank or costs_by_rank(placement, profile)
    replicas = placement.num_pipelines
    worker_bytes_per_s, replica_bytes_per_s = _lasting_limits(settings, placement, pipeline)
    if pipeline is not None:
        by_rank = [by_rank[rank] for rank in placement.ranks_of(pipeline)]
        placement = placement.alone(pipeline)
    distinct = list(dict.fromkeys(by_rank))
    by_stage = sorted(placement.workers(), key=lambda worker: (worker.stage, worker.pipeline))
    strategy = strategy_of(settings)
    workers = placement.num_stages
    pipelines = placement.num_pipelines

    problem = Problem(
        kinds=tuple(
            DeviceKind(
                name=device_costs.conditions.device,
                costs={strategy.microbatches: device_costs.costs},
                cores=device_costs.cores,
                is_cpu=device_costs.conditions.device == CPU,
            )
            for device_costs in distinct
        ),
        devices=tuple((worker.device, distinct.index(by_rank[worker.rank])) for worker in by_stage),
        strategies=(strategy,),
        tied=tuple(tied),
        recompute=settings.recompute,
        accumulate=settings.accumulate,
        flushes_each_batch=settings.flushes_each_batch,
        message_s=message_time(profile, settings.bandwidth),
        stage_bytes_per_s=settings.bandwidth or inf,
        worker_bytes_per_s=worker_bytes_per_s,
        replica_bytes_per_s=replica_bytes_per_s,
        activation_compression=settings.activation_compression,
        ordered=runs_over_nccl(settings, placement, profile),
    )
    rows = tuple(tuple(range(worker * pipelines, (worker + 1) * pipelines)) for worker in range(workers))
    return LayoutCosts(problem, strategy.by_stage(rows), replicas=replicas)


def _lasting_limits(
    settings: Settings, placement: Placement, pipeline: int | None
) -> tuple[dict[tuple[int, int], float], tuple[float, ...]]:
    """Return the `Problem`'s limits from the links of --hetero, as the slowest pipeline meets them.

    A user knows a cluster's slow links, but not its stalls or passing slowdowns, so those do not count.
    """
    if not settings.hetero:
        return {}, ()
    places = [Place(worker.pipeline, worker.stage, worker.device.host) for worker in placement.workers()]
    hetero = read_profile(settings.hetero).on(places, seed=settings.seed)
    rows = defaultdict[int, list[Place]](list)
    for place in places:
        if pipeline in (None, place.pipeline):
            rows[place.pipeline].append(place)
    between_workers: dict[tuple[int, int], float] = {}
    to_replicas: dict[int, float] = {}
    for row in rows.values():
        if hetero.links:
            for edge, rate in hetero.edges(row).items():
                between_workers[edge] = min(rate, between_workers.get(edge, inf))
        if hetero.replica_links:
            for place in row:
                to_replicas[place.stage] = min(hetero.replica_bandwidth(place), to_replicas.get(place.stage, inf))
    return between_workers, tuple(rate for _, rate in sorted(to_replicas.items()))


def own_partitions(
    settings: Settings,
    placement: Placement,
    by_rank: Sequence[DeviceCosts],
    balance: Callable[[int | None], tuple[LayoutCosts, tuple[int, ...]]],
) -> Partitions | None:
    """Return a partition for each pipeline, if their GPU types differ and a common partition is clearly slower.

    Args:
        balance: given a pipeline, or None for all pipelines, returns the costs and the best partition.
    """
    cards = [
        tuple(by_rank[rank].conditions.device for rank in placement.ranks_of(pipeline))
        for pipeline in range(placement.num_pipelines)
    ]
    if len(set(cards)) == 1 or not allows_unequal(settings):
        return None
    _, common = balance(None)
    balanced = [balance(pipeline) for pipeline in range(placement.num_pipelines)]
    together: Callable[[list[float]], float] = min if strategy_of(settings).shared else sum
    own_speed = together([1 / max(costs.batch_s(counts), SHORTEST_S) for costs, counts in balanced])
    common_speed = together([1 / max(costs.batch_s(common), SHORTEST_S) for costs, _ in balanced])
    partitions = tuple(counts for _, counts in balanced)
    if len(set(partitions)) == 1 or own_speed < MIN_GAIN * common_speed:
        return None
    return partitions
