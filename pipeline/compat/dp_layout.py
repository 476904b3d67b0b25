"""Data-parallel placement for scripts whose launcher only starts processes: every process holds the whole model."""

from pipeline.cluster.rank_info import RankInfo
from pipeline.placement import Device, Placement


def replicas(me: RankInfo, *, gpus: int) -> Placement:
    """Return a one-stage placement with a device per process; a host's processes take its `gpus` GPUs round-robin.

    A process knows only how many others share its host, not which ranks they are, so only its own position is exact.
    """
    kind = "gpu" if gpus else "cpu"
    shared = me.local_size > gpus
    here = [Device(me.host, kind, number % max(1, gpus), shared) for number in range(me.local_size)]
    mine = here.pop(me.local_rank)
    elsewhere = [Device(f"other host {number}", kind, 0) for number in range(me.size - me.local_size)]
    row = [*here, *elsewhere]
    return Placement("replicas", ((*row[: me.rank], mine, *row[me.rank :]),))
