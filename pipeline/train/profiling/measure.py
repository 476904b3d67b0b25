"""The job of `heturun profile`: measure the blocks on every device, and the links between devices.

w0: cpu cpu gpu   w1: cpu    round 0: the CPUs of w0 and of w1    a host measures one kind of device at a time;
                             round 1: the GPU of w0               workers that share its cores do so concurrently
                             then:    the CPUs of w0              an all-reduce of gradients
                             then:    w0 ─► w1, w1 ─► w0          a message, answered by one byte
                             then:    two GPUs of a host          the same, from one GPU's memory to the other's
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any

import torch

from pipeline.cluster.hardware.cpu_limits import threads_per_worker
from pipeline.cluster.world import World
from pipeline.core.config.base import FIT
from pipeline.core.log import get_logger
from pipeline.models.dtypes import dtype_name
from pipeline.models.partition import block_table
from pipeline.models.profile_file import (
    MAX_SPREAD,
    BlockCost,
    DeviceCosts,
    Profile,
    ProfiledData,
    SharedCores,
    device_of,
    device_values,
    link_of,
    link_values,
    profile_of,
    save_profile,
)
from pipeline.models.profiler import (
    average_passes,
    conditions_of,
    measure_passes,
    profile_blocks,
    relative_spread,
    tied_size,
)
from pipeline.models.replay.cut import CutModel
from pipeline.replicas.all_reduce import Timeout
from pipeline.replicas.collectives import Collectives
from pipeline.replicas.host_reduce.rendezvous import HostRendezvous
from pipeline.replicas.reducer import DEFAULT_BUCKET_BYTES, GradientReducer
from pipeline.settings import Settings
from pipeline.stage.optim.factory import make_optimizer
from pipeline.stage.optim.gradient_stash import GradientStash
from pipeline.stage.weights import Weights
from pipeline.train.checks.output_paths import Output, check_outputs_writable
from pipeline.train.checks.precision import warn_of_emulated_bfloat16
from pipeline.train.lr.schedules import make_optimizer_factory
from pipeline.train.plan import AMP, Task, microbatch_size
from pipeline.train.profiling.device_survey import RankDevice, rank_device, with_gpu_indices
from pipeline.train.profiling.link_costs import measure_links
from pipeline.train.profiling.memory_model import device_memory

logger = get_logger(__name__, rank_zero_only=True)

REPEATS = 5
BUCKETS = 8  # gradient buckets in the timed all-reduce
PASSES = 5  # most passes through the model for a profile
PROFILE_S = 20.0  # after this long, no further pass begins
QUICK_PASSES = 3  # most passes for a partition without a profile
QUICK_S = 3.0


def measure(settings: Settings, task: Task, collectives: Collectives) -> None:
    """Profile the job's devices and links; called by all ranks, and rank 0 writes the file.

    Raises:
        UserError: the file cannot be written.
        PeerLost: a process has gone away.
    """
    assert settings.measure is not None
    path = Path(settings.measure)
    world = collectives.world
    if world.rank == 0:
        check_outputs_writable([Output("measure", path, "whole file")], rank=0, host=world.host)
    collectives.connect()
    warn_of_emulated_bfloat16(task, settings.amp, world, collectives)
    slot_count = threads_per_worker(torch.get_num_threads())  # how many workers with this many threads fit on the cores
    rank_devices = [RankDevice(*values) for values in _all_gather(list(rank_device(world, world.device)), collectives)]
    slots = dict(_all_gather([world.host, slot_count], collectives))
    places = [(device.host, device.name) for device in rank_devices]
    _warn_of_unmeasured_gpus(world, places, collectives)
    groups = [concurrent_ranks(places, [rank], slots) for ranks in rounds(places) for rank in ranks]
    local_passes: list[DeviceCosts] = []
    for ranks in rounds(places):
        if world.rank in concurrent_ranks(places, ranks, slots):
            local_passes = device_passes(settings, task, world.device, world.host)
        collectives.barrier()
    concurrent_groups = [ranks for ranks in groups if len(ranks) > 1]
    rate = None
    if concurrent_groups:
        rate = _allreduce_bandwidth(concurrent_groups, world, shared_memory=not settings.no_shared_memory)
    links = measure_links(rank_devices, world)
    gathered = collectives.gather_to_zero(
        {"passes": list(map(device_values, local_passes)), "rate": rate, "links": list(map(link_values, links))}
    )
    if gathered is not None:
        passes = [list(map(device_of, report["passes"])) for report in gathered]
        devices = [
            combine_measurements([passes[rank] for rank in ranks], reduce_bytes_per_s=gathered[ranks[0]]["rate"])
            for ranks in sorted(groups)
        ]
        devices = [with_gpu_indices(device, rank_devices) for device in devices]
        all_links = [link_of(link) for report in gathered for link in report["links"]]
        profile = profile_of(devices, all_links)
        save_profile(path, profile)
        logger.info(format_profile(profile))
        logger.info(f"profile written to {path}")
    collectives.close()


def _warn_of_unmeasured_gpus(world: World, places: Sequence[tuple[str, str]], collectives: Collectives) -> None:
    """Warn of a kind of GPU that has no worker, since a plan would mistake it for one of the measured kinds."""
    gpus = torch.cuda.device_count() if world.device.type == "cuda" else 0
    names = (torch.cuda.get_device_name(index) for index in range(gpus))
    missing = next((name for name in names if (world.host, name) not in places), None)
    warning = None
    if missing is not None:
        warning = (
            f"warning: the {missing} of {world.host} is not measured; to include it in plans, run a worker on each of "
            f"the {gpus} GPUs"
        )
    warning = collectives.first_problem(warning)
    if warning is not None:
        logger.warning(warning)


def device_costs(settings: Settings, task: Task, device: torch.device, host: str) -> DeviceCosts:
    """Profile one device with a single worker."""
    return combine_measurements([device_passes(settings, task, device, host)], reduce_bytes_per_s=None)


def device_passes(settings: Settings, task: Task, device: torch.device, host: str) -> list[DeviceCosts]:
    """Return the costs that each of several passes through the model measures on this device."""
    once = _one_pass(settings, task, device)
    passes = measure_passes(lambda number: once(kernels=number == 0), clock=perf_counter, most=PASSES, for_s=PROFILE_S)
    conditions = conditions_of(task.model, batch=microbatch_size(settings), device=device, autocast=AMP[settings.amp])
    conditions = replace(conditions, channels_last=settings.channels_last)
    dtypes = tuple(dtype_name(tensor.dtype) for tensor in task.model.example_inputs())
    optional = {name: getattr(task.train, name, None) for name in ("num_classes", "vocab_size", "places")}
    tied = None
    if settings.task == FIT or isinstance(task.model, CutModel):
        tied = tied_size(task.model)
    data = ProfiledData(
        dtypes,
        **{name: int(value) for name, value in optional.items() if value is not None},
        tied=tied,
        batch_size=settings.batch_size if settings.task == FIT else None,
    )
    return [DeviceCosts(conditions, tuple(costs), host, device_memory(device), data=data) for costs in passes]


def combine_measurements(workers: Sequence[Sequence[DeviceCosts]], *, reduce_bytes_per_s: float | None) -> DeviceCosts:
    """Average the passes of all workers that measured one kind of device on a host, since their speeds may differ.

    Args:
        reduce_bytes_per_s: the all-reduce bandwidth among the workers; None for a single worker.
    """
    passes_by_worker = [[measurement.costs for measurement in worker] for worker in workers]
    cores = None
    if reduce_bytes_per_s is not None:
        spread = min(relative_spread(passes_by_worker), MAX_SPREAD)
        cores = SharedCores(spread, reduce_bytes_per_s)
    all_passes = [costs for passes in passes_by_worker for costs in passes]
    return replace(workers[0][0], costs=average_passes(all_passes), cores=cores)


def quick_block_costs(
    settings: Settings, task: Task, device: torch.device, *, is_shared: bool = False
) -> tuple[BlockCost, ...]:
    """Measure the blocks briefly, since a job is waiting for its partition.

    Args:
        is_shared: other runs use the result, so the optimiser is timed even if this run leaves updates to servers.
    """
    once = _one_pass(settings, task, device, is_shared=is_shared)
    passes = measure_passes(lambda number: once(), clock=perf_counter, most=QUICK_PASSES, for_s=QUICK_S)
    return average_passes(passes)


def _one_pass(
    settings: Settings, task: Task, device: torch.device, *, is_shared: bool = False
) -> Callable[..., list[BlockCost]]:
    """Return a function that profiles all blocks once; measuring their sizes warms them up."""
    batch = microbatch_size(settings)
    optimizer = make_optimizer_factory(settings, task.model)
    if optimizer is GradientStash and is_shared:
        optimizer = make_optimizer(settings.optimizer, learning_rate=settings.learning_rate, momentum=settings.momentum)
    once = partial(
        profile_blocks,
        task.model,
        batch=batch,
        device=device,
        clock=perf_counter,
        repeats=3,
        warmup=0,
        autocast=AMP[settings.amp],
        loss=task.first_loss(batch, device),
        channels_last=settings.channels_last,
    )
    if optimizer is GradientStash:  # servers make the updates
        return once
    return partial(once, make_step=lambda parameters: optimizer(parameters).step)


def rounds(places: Sequence[tuple[str, str]]) -> list[list[int]]:
    """Return the ranks that measure in each round, given their (host, device): each kind on a host once, in turn.

    >>> rounds([("w0", "cpu"), ("w0", "cpu"), ("w0", "card"), ("w1", "cpu")])
    [[0, 3], [2]]
    """
    ranks_by_round: list[list[int]] = []
    for rank, (host, device) in enumerate(places):
        earlier_kinds = {kind for other_host, kind in places[:rank] if other_host == host}
        if device in earlier_kinds:
            continue
        round_index = len(earlier_kinds)
        if round_index == len(ranks_by_round):
            ranks_by_round.append([])
        ranks_by_round[round_index].append(rank)
    return ranks_by_round


def concurrent_ranks(places: Sequence[tuple[str, str]], ranks: Sequence[int], slots: Mapping[str, int]) -> list[int]:
    """Return `ranks` and the CPU workers that measure with them, since these share a host's caches and memory.

    At most `slots[host]` workers measure at once: time-sharing a core is not a cost of a block.

    >>> concurrent_ranks([("w0", "cpu"), ("w0", "cpu"), ("w0", "cpu"), ("w0", "card"), ("w0", "card")], [0], {"w0": 2})
    [0, 1]
    """
    measuring = []
    for rank in ranks:
        host, device = places[rank]
        if device == "cpu":
            cpu_ranks = [other for other, place in enumerate(places) if place == places[rank]]
            measuring += cpu_ranks[: slots[host]]
        else:
            measuring.append(rank)
    return measuring


def format_profile(profile: Profile) -> str:
    """Format a profile: the blocks on every device, and the latency and bandwidth of every link."""
    parts = []
    for device in profile.all_devices:
        parts.append(f"{device.conditions.device} on {device.host or 'this host'}:")
        parts.append(block_table(device.costs))
        if device.cores is not None:
            spread = device.cores.spread
            rate = device.cores.reduce_bytes_per_s
            parts.append(f"concurrent workers differ in speed by {spread:.0%}, and all-reduce at {rate / 1e6:.4g} MB/s")
    for link in profile.links:
        rate = link.sizes[-1] / link.seconds[-1]
        route = f"{link.source} -> {link.target}"
        if link.source == link.target:
            route = f"between the GPUs of {link.source}"
        parts.append(f"{route}: {link.seconds[0] * 1e3:.3g} ms, {rate / 1e6:.4g} MB/s")
    return "\n".join(parts)


def _all_gather(value: Any, collectives: Collectives) -> list[Any]:
    return list(collectives.broadcast_from_zero(collectives.gather_to_zero(value)))


def _allreduce_bandwidth(rank_groups: Sequence[Sequence[int]], world: World, *, shared_memory: bool) -> float | None:
    """Return the bytes per second that this rank sends in all-reduces with its group, if any; a collective."""
    groups = {}
    for ranks in rank_groups:
        group = world.group(ranks)  # all ranks take part in creating each group
        for rank in ranks:
            groups[rank] = group
    first_rank = next((ranks[0] for ranks in rank_groups if world.rank in ranks), world.rank)
    rendezvous = HostRendezvous.of(world, stage=first_rank, enabled=shared_memory)
    if world.rank not in groups:
        rendezvous.connect([], Timeout(world.timeout_s, "no replicas"))
        return None
    buckets = [torch.zeros(DEFAULT_BUCKET_BYTES // 4) for _ in range(BUCKETS)]
    weights = Weights([("", torch.nn.ParameterList(buckets))])
    reducer = GradientReducer(weights, groups[world.rank], timeout_s=world.timeout_s, rendezvous=rendezvous)
    rates = []
    for _ in range(1 + REPEATS):
        weights.gradients[:] = buckets
        start = perf_counter()
        sent_before = reducer.bytes_sent
        reducer.open()
        reducer.finish()
        rates.append((reducer.bytes_sent - sent_before) / (perf_counter() - start))
    reducer.close()
    return median(rates[1:])  # the first repetition is a warm-up
