"""How the ranks of a job agree on which replicas all-reduce through shared memory, and which share a host.

    1. gather   each rank's stage and host, and whether it may use shared memory
    2. gather   the handles of the segments and pipes that the ranks have created
    3. gather   the errors of the ranks that could not create or attach them

Every rank decides from the same gathered values. Either all replicas of a stage use shared memory, or none does.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import torch.distributed as dist

from pipeline.cluster.json_collectives import gather_values
from pipeline.replicas.all_reduce import BucketSpec, FlatMean, Mean, Timeout
from pipeline.replicas.host_reduce.all_reduce import HostAllReduce, bucket_offsets
from pipeline.replicas.host_reduce.signals import Member, create_pipe, open_pipe
from pipeline.replicas.int8_mean import GlooInt8Mean, HostGroups, largest_quantised
from pipeline.transport.shared_memory import Handle, SharedMemoryUnavailable, attach, create, log_fallback

if TYPE_CHECKING:  # `World` imports `cryptography`, which the hook for DDP does not need
    from pipeline.cluster.world import World

Hosts = list[list[int]]  # the ranks of a stage's replicas, host by host


class Offer(NamedTuple):
    """A rank's message in the first gather.

    Attributes:
        stage: ranks with an equal number average together.
        willing: whether the rank may use shared memory.
        buckets: the number of buckets and their total bytes, which must be equal on all replicas.
    """

    stage: int
    host: str
    willing: bool
    buckets: Sequence[int]


def sharing_stages(offers: Sequence[Offer]) -> dict[int, Hosts]:
    """Return the stages that use shared memory: all replicas are willing, have equal buckets, and two share a host."""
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
        new_group: creates a process group of some ranks, with a backend; all ranks must call it.
        enabled: whether this rank may use shared memory.
    """

    rank: int
    stage: int
    host: str
    gather: Callable[[Any], list[Any]]
    new_group: Callable[[Sequence[int], str], Any]
    enabled: bool = True

    @staticmethod
    def of(world: World, *, stage: int, enabled: bool = True) -> HostRendezvous:
        """Return the rendezvous of a rank of a static job, after `World.connect`."""

        def gather(value: Any) -> list[Any]:
            with world.waiting("setting up shared memory", range(world.size)):
                return gather_values(value, world.job_group)

        # Different hosts of a cluster file count as different, even if they are one machine.
        host = f"{world.replica_host(world.rank)} {socket.gethostname()}"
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
        between_hosts = None
        for hosts in stages.values():
            if len(hosts) > 1:
                between_hosts = self._own_group(zip(*hosts, strict=False)) or between_hosts
        if self.stage not in stages:
            for member in members.values():
                member.close()
            return None
        sizes = [len(ranks) for ranks in stages[self.stage]]
        across_hosts: Mean | None = None
        if between_hosts is not None and (largest := largest_quantised(specs)):
            groups = HostGroups(None, between_hosts, len(sizes), sum(sizes))
            across_hosts = GlooInt8Mean(groups, largest // min(sizes), timeout)
        elif between_hosts is not None:
            across_hosts = FlatMean(between_hosts, sum(sizes), timeout)
        return HostAllReduce(
            specs, self.rank, members, owners=min(sizes), replicas=sum(sizes), across_hosts=across_hosts,
            timeout=timeout,
        )  # fmt: skip

    def _share(self, local: Sequence[int], nbytes: int, members: dict[int, Member]) -> dict[int, str]:
        """Map the shared memory of the `local` ranks into `members`; return the error of every rank that has failed."""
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

    def host_groups(self, *, is_wanted: bool, nccl: bool) -> HostGroups | None:
        """Create the process groups inside and between hosts, for an exchange on a thread or a side stream.

        All ranks must call it. A rank that passes `is_wanted=False` joins no group, and gets None.
        """
        stages: dict[tuple[int, bool], dict[str, list[int]]] = {}
        offers = self.gather([self.stage, self.host, is_wanted, nccl])
        for rank, (stage, host, wants_groups, has_nccl) in enumerate(offers):
            if wants_groups:
                stages.setdefault((stage, has_nccl), {}).setdefault(host, []).append(rank)

        own_groups = None
        for (stage, has_nccl), ranks_by_host in stages.items():
            hosts = list(ranks_by_host.values())
            sizes = [len(ranks) for ranks in hosts]
            # A reduce-scatter needs hosts of equal size. Gloo's reduce-scatter sends as much as an all-reduce.
            owners = sizes[0] if has_nccl and len(set(sizes)) == 1 else 1
            backend = "nccl" if has_nccl else "gloo"
            inside = self._own_group([ranks for ranks in hosts if len(ranks) > 1], backend)
            between = self._own_group(list(zip(*hosts, strict=False))[:owners], backend)
            if stage == self.stage:
                own_groups = HostGroups(inside, between, len(hosts), sum(sizes), owners)
        return own_groups

    def _own_group(self, members: Iterable[Sequence[int]], backend: str = "gloo") -> dist.ProcessGroup | None:
        """Create a group of each list of ranks, and return the one that this rank is in."""
        own_group = None
        for ranks in members:
            group = self.new_group(sorted(ranks), backend)
            if self.rank in ranks:
                own_group = group
        return own_group
