"""Measure the links of a job for `heturun profile`: between its hosts, and between two GPUs of each host."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import permutations
from statistics import median
from time import perf_counter

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.cluster.hardware.devices import CPU
from pipeline.cluster.world import World
from pipeline.models.profile_file import LinkCost
from pipeline.train.profiling.device_survey import RankDevice

SIZES = tuple(4**power for power in range(13))  # bytes: 1, 4, 16, ... 16 MiB
LONG_S = 1.0  # no larger message is tried after one that takes this long
REPEATS = 5
RoundTrip = Callable[[int], float]  # message size in bytes -> seconds until the one-byte reply has arrived


def measure_links(devices: Sequence[RankDevice], world: World) -> list[LinkCost]:
    """Return the links that this rank has measured, given every rank's device. All ranks call it."""
    hosts = [device.host for device in devices]
    first_rank = {host: hosts.index(host) for host in hosts}
    links = []
    for source, target in permutations(first_rank, 2):
        links += _measure_pair(
            devices, world.rank, first_rank[source], first_rank[target], device=CPU, gloo=world.job_group, nccl=None
        )
    for ranks in gpu_pairs(devices):
        nccl = world.group(ranks, "nccl") if world.uses_nccl else None  # all ranks take part in creating it
        links += _measure_pair(devices, world.rank, *ranks, device=world.device, gloo=world.job_group, nccl=nccl)
    return links


def gpu_pairs(devices: Sequence[RankDevice]) -> list[tuple[int, int]]:
    """Return the ranks of the first two GPUs of each host that has several."""
    rank_by_gpu = defaultdict[str, dict[int, int]](dict)  # host -> GPU index -> rank
    for rank, device in enumerate(devices):
        if device.gpu is not None:
            rank_by_gpu[device.host].setdefault(device.gpu, rank)
    ranks_by_host = [list(ranks.values()) for ranks in rank_by_gpu.values()]
    return [(ranks[0], ranks[1]) for ranks in ranks_by_host if len(ranks) > 1]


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
    latency_s = times[sizes[0]] / 2
    one_way_s = tuple(max(seconds - latency_s, latency_s) for seconds in times.values())
    return LinkCost(source, target, tuple(times), one_way_s)


def _measure_pair(
    devices: Sequence[RankDevice],
    rank: int,
    source: int,
    target: int,
    *,
    device: torch.device,
    gloo: dist.ProcessGroup,
    nccl: dist.ProcessGroup | None,
) -> list[LinkCost]:
    """Take this rank's part in measuring the link between two ranks; only the source returns the link's cost."""
    if rank == target:
        _Connection(source, device, gloo, nccl).echo()
    if rank != source:
        return []
    connection = _Connection(target, device, gloo, nccl)
    link = link_cost(devices[source].host, devices[target].host, connection.round_trip)
    connection.end_echo()
    return [link]


@dataclass(frozen=True)
class _Connection:
    """Messages between `device` and the device of rank `peer`: over NCCL, or else through the hosts' memory."""

    peer: int
    device: torch.device
    gloo: dist.ProcessGroup
    nccl: dist.ProcessGroup | None

    def round_trip(self, size: int) -> float:
        """Return the seconds for sending `size` bytes, announced beforehand, and receiving the reply."""
        message = self._bytes(size)
        reply = self._bytes(1)
        dist.send(torch.tensor([size]), self.peer, group=self.gloo)
        self._receive(reply)  # the receiver is ready
        start = perf_counter()
        self._send(message)
        self._receive(reply)
        return perf_counter() - start

    def end_echo(self) -> None:
        dist.send(torch.tensor([0]), self.peer, group=self.gloo)

    def echo(self) -> None:
        """Reply to the peer's round trips until it ends them."""
        size = torch.tensor([0])
        reply = self._bytes(1)
        dist.recv(size, self.peer, group=self.gloo)
        while int(size):
            message = self._bytes(int(size))
            self._send(reply)
            self._receive(message)
            self._send(reply)
            dist.recv(size, self.peer, group=self.gloo)

    def _bytes(self, size: int) -> Tensor:
        return torch.zeros(size, dtype=torch.uint8, device=self.device)

    def _send(self, tensor: Tensor) -> None:
        if self.nccl is None:
            dist.send(tensor.cpu(), self.peer, group=self.gloo)
        else:
            self._over_nccl(dist.P2POp(dist.isend, tensor, self.peer, self.nccl))

    def _receive(self, tensor: Tensor) -> None:
        if self.nccl is not None:
            self._over_nccl(dist.P2POp(dist.irecv, tensor, self.peer, self.nccl))
        elif self.device.type == "cpu":
            dist.recv(tensor, self.peer, group=self.gloo)
        else:
            on_host = torch.empty_like(tensor, device=CPU)
            dist.recv(on_host, self.peer, group=self.gloo)
            tensor.copy_(on_host)

    def _over_nccl(self, operation: dist.P2POp) -> None:
        for work in dist.batch_isend_irecv([operation]):
            work.wait()  # the stream waits, not the host
        torch.cuda.synchronize(self.device)
