"""A layout for scripts whose launcher only starts processes: each has the whole model, and they are replicas."""

from __future__ import annotations

from pipeline.cluster.rank_info import RankInfo
from pipeline.placement import Device, Placement


def replicas(me: RankInfo, *, gpus: int) -> Placement:
    """One row of as many devices as there are processes; `gpus`: of each host, which its processes take in turn.

    Of the others a process only knows how many are on its own host, and not which: they stand in any order.
    """
    kind, shared = ("gpu" if gpus else "cpu"), me.local_size > gpus
    here = [Device(me.host, kind, number % max(1, gpus), shared) for number in range(me.local_size)]
    mine = here.pop(me.local_rank)
    elsewhere = [Device(f"host of another {number}", kind, 0) for number in range(me.size - me.local_size)]
    row = [*here, *elsewhere]
    return Placement("replicas", ((*row[: me.rank], mine, *row[me.rank :]),))
