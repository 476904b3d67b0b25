"""What `heturun profile` has the processes of a job do: measure their devices and the links between their hosts.

w0: cpu cpu gpu   w1: cpu       round 0: the cpus of w0, that of w1       a host measures one kind of device at a time;
                                round 1: the gpu of w0                    workers that share cores do it side by side
                                then   : the cpus of w0                   an all-reduce of gradients
                                then   : w0 ─► w1, w1 ─► w0               a message there, a byte back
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
    device_name,
    measure_passes,
    profile_blocks,
    relative_spread,
)
from pipeline.replicas.collectives import Collectives
from pipeline.replicas.reducer import DEFAULT_BUCKET_BYTES, GradientReducer
from pipeline.settings import Settings
from pipeline.stage.optim.gradient_stash import GradientStash
from pipeline.stage.optim.unwrapped_step import build_optimizer
from pipeline.stage.weights import Weights
from pipeline.train.lr.schedules import make_optimizer_factory
from pipeline.train.output_paths import Output, check_outputs_writable
from pipeline.train.plan import AMP, Task, microbatch_size
from pipeline.train.profiling.memory_check import device_memory

logger = get_logger(__name__, rank_zero_only=True)

SIZES = tuple(4**power for power in range(13))  # bytes: 1, 4, 16, ... 16 MiB
LONG_S = 1.0  # a message that takes longer is the last one
REPEATS = 5
BUCKETS = 8  # of the gradients whose all-reduce is timed
PASSES, PROFILE_S = 5, 20.0  # through a model for a file, and the seconds after which no further one begins
CUT_PASSES, CUT_S = 3, 3.0  # the same for a cut alone
RoundTrip = Callable[[int], float]  # bytes there, one back -> seconds


def measure(settings: Settings, task: Task, others: Collectives) -> None:
    """Measures blocks on every kind of device of every host, and every link between hosts; rank 0 writes the file.

    Raises:
        UserError: the file cannot be written.
        PeerLost: a process has gone away.
    """
    assert settings.measure is not None
    path, world = Path(settings.measure), others.world
    if world.rank == 0:
        check_outputs_writable([Output("measure", path, "whole file")], rank=0, host=world.host)
    others.connect()
    room = threads_per_worker(torch.get_num_threads())  # for workers of so many threads
    told = _known_to_all((world.host, device_name(world.device), room), others)
    places, rooms = [(host, device) for host, device, _ in told], {host: room for host, _, room in told}
    together = [concurrent_ranks(places, [rank], rooms) for ranks in rounds(places) for rank in ranks]
    mine: list[DeviceCosts] = []
    for ranks in rounds(places):
        if world.rank in concurrent_ranks(places, ranks, rooms):
            mine = device_passes(settings, task, world.device, world.host)
        others.barrier()
    rate = _reduce_rate([ranks for ranks in together if len(ranks) > 1], world)
    links = _links([host for host, _ in places], world.rank)
    gathered = others.gather_to_zero(
        {"passes": list(map(device_values, mine)), "rate": rate, "links": list(map(link_values, links))}
    )
    if gathered is not None:
        passes = [list(map(device_of, each["passes"])) for each in gathered]
        devices = [
            combine_measurements([passes[rank] for rank in ranks], reduce_bytes_per_s=gathered[ranks[0]]["rate"])
            for ranks in sorted(together)
        ]
        profile = profile_of(devices, [link_of(link) for each in gathered for link in each["links"]])
        save_profile(path, profile)
        logger.info(described(profile))
        logger.info(f"profile written to {path}")
    others.close()


def device_costs(settings: Settings, task: Task, device: torch.device, host: str) -> DeviceCosts:
    """All that a profile says of this device, where one worker measures alone."""
    return combine_measurements([device_passes(settings, task, device, host)], reduce_bytes_per_s=None)


def device_passes(settings: Settings, task: Task, device: torch.device, host: str) -> list[DeviceCosts]:
    """What one pass through the model after another found on this device."""
    once, optimizer = _one_pass(settings, task, device), make_optimizer_factory(settings)
    if optimizer is not GradientStash:  # else servers make the updates
        once = partial(once, make_step=lambda parameters: build_optimizer(optimizer, parameters).step)
    passes = measure_passes(lambda number: once(kernels=number == 0), clock=perf_counter, most=PASSES, for_s=PROFILE_S)
    conditions = conditions_of(task.model, batch=microbatch_size(settings), device=device, autocast=AMP[settings.amp])
    dtypes = tuple(str(tensor.dtype).removeprefix("torch.") for tensor in task.model.sample(1))
    told = {name: getattr(task.train, name, None) for name in ("num_classes", "vocab_size", "places")}  # all optional
    data = ProfiledData(dtypes, **{name: int(value) for name, value in told.items() if value is not None})
    return [DeviceCosts(conditions, tuple(costs), host, device_memory(device), data=data) for costs in passes]


def combine_measurements(workers: Sequence[Sequence[DeviceCosts]], *, reduce_bytes_per_s: float | None) -> DeviceCosts:
    """One kind of device of a host, from the passes of all who measured it: one core may be busier than another.

    reduce_bytes_per_s: among them; None where there is one.
    """
    passes = [[each.costs for each in worker] for worker in workers]
    cores = (
        None
        if reduce_bytes_per_s is None
        else SharedCores(min(relative_spread(passes), MAX_SPREAD), reduce_bytes_per_s)
    )
    return replace(workers[0][0], costs=average_passes([costs for each in passes for costs in each]), cores=cores)


def quick_block_costs(settings: Settings, task: Task, device: torch.device) -> tuple[BlockCost, ...]:
    """Forwards and backwards alone, and in a hurry: a job waits for them."""
    once = _one_pass(settings, task, device)
    return average_passes(measure_passes(lambda number: once(), clock=perf_counter, most=CUT_PASSES, for_s=CUT_S))


def _one_pass(settings: Settings, task: Task, device: torch.device) -> Callable[..., list[BlockCost]]:
    """Through all blocks; the look at their sizes warms them up."""
    batch = microbatch_size(settings)
    return partial(
        profile_blocks, task.model, batch=batch, device=device, clock=perf_counter, repeats=3, warmup=0,
        autocast=AMP[settings.amp], loss=task.first_loss(batch, device),
    )  # fmt: skip


def rounds(places: Sequence[tuple[str, str]]) -> list[list[int]]:
    """Which ranks measure at the same time, of ranks at these (host, device): each kind of a host once, in turn.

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


def concurrent_ranks(places: Sequence[tuple[str, str]], ranks: Sequence[int], rooms: Mapping[str, int]) -> list[int]:
    """These ranks, and who computes beside them: workers on one host's cores share its caches and its memory.

    As many as there is room for: how a core is shared is no cost of a block.

    >>> concurrent_ranks([("w0", "cpu"), ("w0", "cpu"), ("w0", "cpu"), ("w0", "card"), ("w0", "card")], [0], {"w0": 2})
    [0, 1]
    """
    found = []
    for rank in ranks:
        alike = [other for other, place in enumerate(places) if place == places[rank]]
        found += alike[: rooms[places[rank][0]]] if places[rank][1] == "cpu" else [rank]
    return found


def link_cost(source: str, target: str, round_trip: RoundTrip, *, sizes: Sequence[int] = SIZES) -> LinkCost:
    """What messages take from one host to another, by the times until one byte has come back.

    One byte there and back is twice the latency; that of the answer is taken off the others. Sizes after one that takes
    long are left out.
    """
    times: dict[int, float] = {}
    for size in sizes:
        round_trip(size)  # warms up
        times[size] = median(round_trip(size) for _ in range(REPEATS))
        if times[size] > LONG_S:
            break
    back_s = times[sizes[0]] / 2
    return LinkCost(source, target, tuple(times), tuple(max(seconds - back_s, back_s) for seconds in times.values()))


def described(profile: Profile) -> str:
    """The blocks on every device, and the latency and the bandwidth of every link."""
    parts = []
    for device in profile.all_devices:
        parts.append(f"{device.conditions.device} on {device.host or 'this host'}:")
        parts.append(block_table(device.costs))
        if device.cores is not None:
            spread, rate = device.cores.spread, device.cores.reduce_bytes_per_s
            parts.append(f"side by side, workers differ in pace by {spread:.0%}, and all-reduce {rate / 1e6:.4g} MB/s")
    for link in profile.links:
        rate = link.sizes[-1] / link.seconds[-1]
        parts.append(f"{link.source} -> {link.target}: {link.seconds[0] * 1e3:.3g} ms, {rate / 1e6:.4g} MB/s")
    return "\n".join(parts)


def _known_to_all(value: Any, others: Collectives) -> list[Any]:
    return list(others.broadcast_from_zero(others.gather_to_zero(value)))


def _reduce_rate(teams: Sequence[Sequence[int]], world: World) -> float | None:
    """Bytes per second that this rank sends in all-reduces with its team, if it has one; all ranks call this."""
    groups = {rank: group for ranks in teams for group in [world.group(ranks)] for rank in ranks}
    if world.rank not in groups:
        return None
    buckets = [torch.zeros(DEFAULT_BUCKET_BYTES // 4) for _ in range(BUCKETS)]
    weights = Weights([("", torch.nn.ParameterList(buckets))])
    reducer, rates = GradientReducer(weights, groups[world.rank], timeout_s=world.timeout_s), []
    for _ in range(1 + REPEATS):
        weights.gradients[:] = buckets
        start, before = perf_counter(), reducer.bytes_sent
        reducer.open()
        reducer.finish()
        rates.append((reducer.bytes_sent - before) / (perf_counter() - start))
    return median(rates[1:])


def _links(hosts: Sequence[str], rank: int) -> list[LinkCost]:
    """Those that begin at this rank's host, if it is the first rank there; all ranks go through them in one order."""
    first = {host: hosts.index(host) for host in hosts}
    found = []
    for source, target in permutations(first, 2):
        if rank == first[source]:
            found.append(link_cost(source, target, partial(_there_and_back, to=first[target])))
            dist.send(torch.tensor([0]), first[target])
        elif rank == first[target]:
            _answer(first[source])
    return found


def _there_and_back(size: int, *, to: int) -> float:
    """Seconds of a message of `size` bytes, announced before, and the answer to it."""
    message, answer = torch.zeros(size, dtype=torch.uint8), torch.zeros(1, dtype=torch.uint8)
    dist.send(torch.tensor([size]), to)
    dist.recv(answer, to)  # the other one is ready
    start = perf_counter()
    dist.send(message, to)
    dist.recv(answer, to)
    return perf_counter() - start


def _answer(source: int) -> None:
    """The other end of it, until 0 bytes are announced."""
    size, answer = torch.tensor([0]), torch.zeros(1, dtype=torch.uint8)
    dist.recv(size, source)
    while int(size):
        message = torch.empty(int(size), dtype=torch.uint8)
        dist.send(answer, source)
        dist.recv(message, source)
        dist.send(answer, source)
        dist.recv(size, source)
