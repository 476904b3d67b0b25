"""How the ranks of a job agree on which replicas all-reduce through shared memory.

    gather   who replicates which stage on which host, and is willing
    gather   the handles of the segments and pipes, or why one could not be created
    gather   why one could not be attached

Every rank decides from the same gathered values. The replicas of a stage use shared memory all together or not at all.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch.distributed as dist

from pipeline.cluster.json_collectives import gather_values
from pipeline.cluster.world import World
from pipeline.replicas.all_reduce import BucketSpec, GroupSum, Timeout
from pipeline.replicas.host_reduce.all_reduce import HostAllReduce, bucket_offsets
from pipeline.replicas.host_reduce.signals import Member, create_pipe, open_pipe
from pipeline.transport.shared_memory import Handle, SharedMemoryUnavailable, attach, create, log_fallback

Hosts = list[list[int]]  # the ranks of a stage's replicas, host by host


class Offer(NamedTuple):
    """What a rank says first. Ranks with equal `stage` average together; `buckets` identifies their layout."""

    stage: int
    host: str
    willing: bool
    buckets: Sequence[int]


def sharing_stages(offers: Sequence[Offer]) -> dict[int, Hosts]:
    """Return the stages whose replicas are all willing and alike, and of which some host has several."""
    stages: dict[int, dict[str, list[int]]] = {}
    first: dict[int, Offer] = {}
    refused = set()
    for rank, offer in enumerate(offers):
        stages.setdefault(offer.stage, {}).setdefault(offer.host, []).append(rank)
        if not offer.willing or offer.buckets != first.setdefault(offer.stage, offer).buckets:
            refused.add(offer.stage)
    return {
        stage: list(hosts.values())
        for stage, hosts in stages.items()
        if stage not in refused and any(len(ranks) > 1 for ranks in hosts.values())
    }


@dataclass(frozen=True)
class HostRendezvous:
    """One rank's part in the agreement.

    Attributes:
        stage: the same number on the ranks that average together.
        gather: all-gathers a JSON value over the job, in rank order.
        new_group: creates a Gloo group of some ranks; all ranks call it.
        enabled: whether this rank may use shared memory.
    """

    rank: int
    stage: int
    host: str
    gather: Callable[[Any], list[Any]]
    new_group: Callable[[Sequence[int]], Any]
    enabled: bool = True

    @staticmethod
    def of(world: World, *, stage: int, enabled: bool = True) -> HostRendezvous:
        """Return the rendezvous of a rank of a static job, after `World.connect`."""

        def gather(value: Any) -> list[Any]:
            with world.waiting("setting up shared memory", range(world.size)):
                return gather_values(value, dist.group.WORLD)

        host = f"{world.host} {socket.gethostname()}"  # hosts of a cluster file stay apart, even on one machine
        return HostRendezvous(world.rank, stage, host, gather, world.group, enabled)

    def connect(self, specs: Sequence[BucketSpec], timeout: Timeout, *, on_cpu: bool = True) -> HostAllReduce | None:
        """Return the all-reduce of these buckets, or None if it has to use torch.distributed. All ranks call it."""
        layout = [len(specs), bucket_offsets(specs)[-1]]
        offer = Offer(self.stage, self.host, self.enabled and on_cpu and bool(specs), layout)
        stages = sharing_stages([Offer(*values) for values in self.gather(offer)])
        if not stages:
            return None
        local = next((ranks for ranks in stages.get(self.stage, ()) if self.rank in ranks), [])
        members: dict[int, Member] = {}
        problems = self._share(local if len(local) > 1 else [], layout[1], members)
        if problems and self.rank == 0:
            log_fallback(next(f"rank {rank}: {problem}" for rank, problem in problems.items()))
        stages = {
            stage: hosts
            for stage, hosts in stages.items()
            if not any(rank in problems for ranks in hosts for rank in ranks)
        }
        across_hosts = self._connect_hosts(stages, timeout)
        if self.stage not in stages:
            for member in members.values():
                member.close()
            return None
        sizes = [len(ranks) for ranks in stages[self.stage]]
        return HostAllReduce(
            specs, self.rank, members, owners=min(sizes), replicas=sum(sizes), across_hosts=across_hosts,
            timeout=timeout,
        )  # fmt: skip

    def _share(self, local: Sequence[int], nbytes: int, members: dict[int, Member]) -> dict[int, str]:
        """Fill `members` with the `local` ranks, as far as that works; return the problems of all ranks by rank."""
        address = None
        problem = ""
        try:
            if local:
                member = Member(create(nbytes), create_pipe())
                members[self.rank] = member
                address = [member.segment.handle, member.pipe.fileno(), os.fstat(member.pipe.fileno()).st_ino]
        except SharedMemoryUnavailable as error:
            problem = str(error)
        addresses = self.gather(address)
        try:
            for rank in local:
                if rank != self.rank and all(addresses[peer] for peer in local):
                    values, descriptor, inode = addresses[rank]
                    handle = Handle.parse(values)
                    members[rank] = Member(attach(handle, writable=True), open_pipe(handle.pid, int(descriptor), inode))
        except SharedMemoryUnavailable as error:
            problem = str(error)
        return {rank: reason for rank, reason in enumerate(self.gather(problem)) if reason}

    def _connect_hosts(self, stages: Mapping[int, Hosts], timeout: Timeout) -> GroupSum | None:
        """Create a group for the owners of each chunk on several hosts; return this rank's, if it has one."""
        group_sum = None
        for hosts in stages.values():
            if len(hosts) < 2:
                continue
            for owners in zip(*hosts, strict=False):
                group = self.new_group(sorted(owners))
                if self.rank in owners:
                    group_sum = GroupSum(group, timeout)
        return group_sum
