"""Estimate how long a relaunch under --replan waits for state to reach the hosts of its new layout."""

from collections import defaultdict
from collections.abc import Mapping
from itertools import accumulate, pairwise

from pipeline.placement import Placement
from pipeline.planning.links import message_time, occupied_links
from pipeline.replan.workload import Layout, Workload
from pipeline.schedules.orders import SCHEDULES
from pipeline.schedules.pipeline_spec import worker_of

WorkerBlocks = list[tuple[str, set[int]]]  # the host and the blocks of each worker of a pipeline


def blocks_of_workers(placement: Placement, layout: Layout) -> list[WorkerBlocks]:
    """Return which blocks the workers of each pipeline hold."""
    v_shaped = layout.schedule in SCHEDULES and SCHEDULES[layout.schedule].v_shaped
    pipelines = []
    for devices, counts in zip(placement.pipelines, layout.partitions, strict=True):
        workers: WorkerBlocks = [(device.host, set()) for device in devices]
        for stage, (start, stop) in enumerate(pairwise(accumulate(counts, initial=0))):
            _, blocks = workers[worker_of(stage, len(devices), v_shaped=v_shaped)]
            blocks.update(range(start, stop))
        pipelines.append(workers)
    return pipelines


def transfer_s(
    workload: Workload, writers: WorkerBlocks, readers: list[WorkerBlocks], lacking_frozen: Mapping[str, float]
) -> float:
    """Return the seconds in which the pipelines `readers` fetch the snapshot that the pipeline `writers` takes.

    A host fetches a writer's whole part if it needs any of it, and frozen weights one by one. The transfers from one
    host share its link, and so do the transfers to one host, and the transfers through a relay.

    Args:
        lacking_frozen: the share of the job's frozen weights that each host has to fetch; 0 by default.
    """
    costs = workload.profile.costs
    message_s = message_time(workload.profile, workload.bandwidth or None)
    needed_by_host: dict[str, set[int]] = defaultdict(set)
    for pipeline in readers:
        for host, blocks in pipeline:
            needed_by_host[host] |= blocks

    sending_s: dict[str, float] = defaultdict(float)
    receiving_s: dict[str, float] = defaultdict(float)
    occupied_s: dict[tuple[str, str], float] = defaultdict(float)
    for source, written in writers:
        part_bytes = (1 + workload.moments) * sum(costs[block].trained_bytes for block in written)
        for target, needed in needed_by_host.items():
            if target == source or written.isdisjoint(needed):
                continue
            frozen_bytes = sum(costs[block].frozen_bytes or 0 for block in written & needed)
            seconds = message_s(source, target, part_bytes + frozen_bytes * lacking_frozen.get(target, 0.0))
            sending_s[source] += seconds
            receiving_s[target] += seconds
            for link in occupied_links(source, target, workload.relay_host):
                occupied_s[link] += seconds
    return max([*sending_s.values(), *receiving_s.values(), *occupied_s.values()], default=0.0)
