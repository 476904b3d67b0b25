"""The job of `heturun profile`: measure the blocks on every device, and the links between hosts.

w0: cpu cpu gpu   w1: cpu    round 0: the CPUs of w0 and of w1    a host measures one kind of device at a time;
                             round 1: the GPU of w0               workers that share its cores do so concurrently
                             then:    the CPUs of w0              an all-reduce of gradients
                             then:    w0 ─► w1, w1 ─► w0          a message, answered by one byte
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import permutations
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any

import torch
import torch.distributed as dist

from pipeline.cluster.cpu_limits import threads_per_worker
from pipeline.cluster.world import World
from pipeline.core.config.base import FIT
from pipeline.core.log import get_logger
from pipeline.models.partition import block_table
from pipeline.models.profile_file import (
    MAX_SPREAD,
    BlockCost,
    DeviceCosts,
    LinkCost,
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
from pipeline.stage.optim.gradient_stash import GradientStash
from pipeline.stage.optim.unwrapped_step import build_optimizer
from pipeline.stage.weights import Weights
from pipeline.train.lr.schedules import make_optimizer_factory
from pipeline.train.output_paths import Output, check_outputs_writable
from pipeline.train.plan import AMP, Task, microbatch_size
from pipeline.train.precision import warn_of_emulated_bfloat16
from pipeline.train.profiling.device_survey import RankDevice, rank_device, with_gpu_indices
from pipeline.train.profiling.memory_model import device_memory

logger = get_logger(__name__, rank_zero_only=True)

SIZES = tuple(4**power for power in range(13))  # bytes: 1, 4, 16, ... 16 MiB
LONG_S = 1.0  # no larger message is tried after one that takes this long
REPEATS = 5
BUCKETS = 8  # of the gradients whose all-reduce is timed
PASSES, PROFILE_S = 5, 20.0  # passes for a profile, and the seconds after which no further one begins
QUICK_PASSES, QUICK_S = 3, 3.0  # the same for a partition without a profile
RoundTrip = Callable[[int], float]  # bytes there, one back -> seconds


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
    slot_count = threads_per_worker(torch.get_num_threads())  # the workers of this many threads that fit on the cores
    rank_devices = [RankDevice(*values) for values in _all_gather(list(rank_device(world, world.device)), collectives)]
    slots = dict(_all_gather([world.host, slot_count], collectives))
    places = [(device.host, device.name) for device in rank_devices]
    _warn_of_unmeasured_gpus(world, places, collectives)
    groups = [concurrent_ranks(places, [rank], slots) for ranks in rounds(places) for rank in ranks]
    mine: list[DeviceCosts] = []
    for ranks in rounds(places):
        if world.rank in concurrent_ranks(places, ranks, slots):
            mine = device_passes(settings, task, world.device, world.host)
        collectives.barrier()
    sharing = [ranks for ranks in groups if len(ranks) > 1]
    rate = _allreduce_bandwidth(sharing, world, shared_memory=not settings.no_shared_memory) if sharing else None
    links = _links([host for host, _ in places], world.rank)
    gathered = collectives.gather_to_zero(
        {"passes": list(map(device_values, mine)), "rate": rate, "links": list(map(link_values, links))}
    )
    if gathered is not None:
        passes = [list(map(device_of, each["passes"])) for each in gathered]
        devices = [
            combine_measurements([passes[rank] for rank in ranks], reduce_bytes_per_s=gathered[ranks[0]]["rate"])
            for ranks in sorted(groups)
        ]
        devices = [with_gpu_indices(device, rank_devices) for device in devices]
        profile = profile_of(devices, [link_of(link) for each in gathered for link in each["links"]])
        save_profile(path, profile)
        logger.info(format_profile(profile))
        logger.info(f"profile written to {path}")
    collectives.close()


def _warn_of_unmeasured_gpus(world: World, places: Sequence[tuple[str, str]], collectives: Collectives) -> None:
    """Warn of a kind of GPU that has no worker, since a plan would take it for one of the measured kinds."""
    gpus = torch.cuda.device_count() if world.device.type == "cuda" else 0
    names = (torch.cuda.get_device_name(index) for index in range(gpus))
    missing = next((name for name in names if (world.host, name) not in places), None)
    warning = None
    if missing is not None:
        warning = (
            f"warning: the {missing} of {world.host} is not measured; to plan for it, give all {gpus} GPUs a worker"
        )
    if (warning := collectives.first_problem(warning)) is not None:
        logger.warning(warning)


def device_costs(settings: Settings, task: Task, device: torch.device, host: str) -> DeviceCosts:
    """Profile one device with a single worker."""
    return combine_measurements([device_passes(settings, task, device, host)], reduce_bytes_per_s=None)


def device_passes(settings: Settings, task: Task, device: torch.device, host: str) -> list[DeviceCosts]:
    """Return the costs that each of several passes through the model measures on this device."""
    once = _one_pass(settings, task, device)
    passes = measure_passes(lambda number: once(kernels=number == 0), clock=perf_counter, most=PASSES, for_s=PROFILE_S)
    conditions = conditions_of(task.model, batch=microbatch_size(settings), device=device, autocast=AMP[settings.amp])
    dtypes = tuple(str(tensor.dtype).removeprefix("torch.") for tensor in task.model.example_inputs())
    optional = {
        name: getattr(task.train, name, None) for name in ("num_classes", "vocab_size", "places")
    }  # all optional
    tied = tied_size(task.model) if settings.task == FIT or isinstance(task.model, CutModel) else None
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
        reduce_bytes_per_s: the all-reduce bandwidth among them; None for a single worker.
    """
    passes = [[each.costs for each in worker] for worker in workers]
    cores = (
        None
        if reduce_bytes_per_s is None
        else SharedCores(min(relative_spread(passes), MAX_SPREAD), reduce_bytes_per_s)
    )
    return replace(workers[0][0], costs=average_passes([costs for each in passes for costs in each]), cores=cores)


def quick_block_costs(settings: Settings, task: Task, device: torch.device) -> tuple[BlockCost, ...]:
    """Measure the blocks briefly, since a job is waiting for its partition."""
    once = _one_pass(settings, task, device)
    return average_passes(measure_passes(lambda number: once(), clock=perf_counter, most=QUICK_PASSES, for_s=QUICK_S))


def _one_pass(settings: Settings, task: Task, device: torch.device) -> Callable[..., list[BlockCost]]:
    """Return a function that profiles all blocks once; measuring their sizes warms them up."""
    batch, optimizer = microbatch_size(settings), make_optimizer_factory(settings, task.model)
    once = partial(
        profile_blocks, task.model, batch=batch, device=device, clock=perf_counter, repeats=3, warmup=0,
        autocast=AMP[settings.amp], loss=task.first_loss(batch, device),
    )  # fmt: skip
    if optimizer is GradientStash:  # servers make the updates
        return once
    return partial(once, make_step=lambda parameters: build_optimizer(optimizer, parameters).step)


def rounds(places: Sequence[tuple[str, str]]) -> list[list[int]]:
    """Return the ranks that measure in each round, given their (host, device): each kind on a host once, in turn.

    >>> rounds([("w0", "cpu"), ("w0", "cpu"), ("w0", "card"), ("w1", "cpu")])
    [[0, 3], [2]]
    """
    found: list[list[int]] = []
    for rank, (host, device) in enumerate(places):
        if (host, device) not in places[:rank]:
            turn = len({other for where, other in places[:rank] if where == host})
            found += [[]] if turn == len(found) else []
            found[turn].append(rank)
    return found


def concurrent_ranks(places: Sequence[tuple[str, str]], ranks: Sequence[int], slots: Mapping[str, int]) -> list[int]:
    """Return `ranks` and the CPU workers that measure with them, since these share a host's caches and memory.

    At most `slots[host]` do: time-sharing a core is not a cost of a block.

    >>> concurrent_ranks([("w0", "cpu"), ("w0", "cpu"), ("w0", "cpu"), ("w0", "card"), ("w0", "card")], [0], {"w0": 2})
    [0, 1]
    """
    found = []
    for rank in ranks:
        same_device = [other for other, place in enumerate(places) if place == places[rank]]
        found += same_device[: slots[places[rank][0]]] if places[rank][1] == "cpu" else [rank]
    return found


def link_cost(source: str, target: str, round_trip: RoundTrip, *, sizes: Sequence[int] = SIZES) -> LinkCost:
    """Measure the one-way time of each message size, from round trips that are answered by one byte.

    The round trip of one byte is twice the latency, and the reply's latency is subtracted. Stops after the first size
    that takes longer than `LONG_S`.
    """
    times: dict[int, float] = {}
    for size in sizes:
        round_trip(size)  # warms up
        times[size] = median(round_trip(size) for _ in range(REPEATS))
        if times[size] > LONG_S:
            break
    back_s = times[sizes[0]] / 2
    return LinkCost(source, target, tuple(times), tuple(max(seconds - back_s, back_s) for seconds in times.values()))


def format_profile(profile: Profile) -> str:
    """Format a profile: the blocks on every device, and the latency and bandwidth of every link."""
    parts = []
    for device in profile.all_devices:
        parts.append(f"{device.conditions.device} on {device.host or 'this host'}:")
        parts.append(block_table(device.costs))
        if device.cores is not None:
            spread, rate = device.cores.spread, device.cores.reduce_bytes_per_s
            parts.append(f"concurrent workers differ in speed by {spread:.0%}, and all-reduce {rate / 1e6:.4g} MB/s")
    for link in profile.links:
        rate = link.sizes[-1] / link.seconds[-1]
        parts.append(f"{link.source} -> {link.target}: {link.seconds[0] * 1e3:.3g} ms, {rate / 1e6:.4g} MB/s")
    return "\n".join(parts)


def _all_gather(value: Any, collectives: Collectives) -> list[Any]:
    return list(collectives.broadcast_from_zero(collectives.gather_to_zero(value)))


def _allreduce_bandwidth(rank_groups: Sequence[Sequence[int]], world: World, *, shared_memory: bool) -> float | None:
    """Return the bytes per second that this rank sends in all-reduces with its group, if any; a collective."""
    groups = {rank: group for ranks in rank_groups for group in [world.group(ranks)] for rank in ranks}
    first = next((ranks[0] for ranks in rank_groups if world.rank in ranks), world.rank)
    rendezvous = HostRendezvous.of(world, stage=first, enabled=shared_memory)
    if world.rank not in groups:
        rendezvous.connect([], Timeout(world.timeout_s, "no replicas"))
        return None
    buckets = [torch.zeros(DEFAULT_BUCKET_BYTES // 4) for _ in range(BUCKETS)]
    weights = Weights([("", torch.nn.ParameterList(buckets))])
    reducer, rates = GradientReducer(weights, groups[world.rank], timeout_s=world.timeout_s, rendezvous=rendezvous), []
    for _ in range(1 + REPEATS):
        weights.gradients[:] = buckets
        start, before = perf_counter(), reducer.bytes_sent
        reducer.open()
        reducer.finish()
        rates.append((reducer.bytes_sent - before) / (perf_counter() - start))
    reducer.close()
    return median(rates[1:])


def _links(hosts: Sequence[str], rank: int) -> list[LinkCost]:
    """Measure the links from this host, if this is its first rank; all ranks visit the links in the same order."""
    first = {host: hosts.index(host) for host in hosts}
    found = []
    for source, target in permutations(first, 2):
        if rank == first[source]:
            found.append(link_cost(source, target, partial(_round_trip, to=first[target])))
            dist.send(torch.tensor([0]), first[target])
        elif rank == first[target]:
            _echo(first[source])
    return found


def _round_trip(size: int, *, to: int) -> float:
    """Return the seconds for sending `size` bytes, announced beforehand, and receiving the reply."""
    message, reply = torch.zeros(size, dtype=torch.uint8), torch.zeros(1, dtype=torch.uint8)
    dist.send(torch.tensor([size]), to)
    dist.recv(reply, to)  # the receiver is ready
    start = perf_counter()
    dist.send(message, to)
    dist.recv(reply, to)
    return perf_counter() - start


def _echo(source: int) -> None:
    """Reply to the messages of `_round_trip` until a size of 0 is announced."""
    size, reply = torch.tensor([0]), torch.zeros(1, dtype=torch.uint8)
    dist.recv(size, source)
    while int(size):
        message = torch.empty(int(size), dtype=torch.uint8)
        dist.send(reply, source)
        dist.recv(message, source)
        dist.send(reply, source)
        dist.recv(size, source)
