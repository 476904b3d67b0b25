"""Estimate a synchroniser's memory: its footprint in the registry, plus what the topology and the options add.

The figures come from `bench/sync_memory.py --with OPTIONS` and `--replicas N`.
"""

from math import ceil

from pipeline.core.all_reduce_codecs import BF16
from pipeline.core.memory_footprint import BF16_BUCKETS, NO_FOOTPRINT, Footprint
from pipeline.core.topologies.matrices import is_uniform
from pipeline.errors import UserError, attempt
from pipeline.replicas.carrier import mixes_on_device
from pipeline.schedules.orders import schedule_of
from pipeline.sync import make_synchroniser
from pipeline.sync.config import GossipConfig, SyncConfig
from pipeline.sync.decentralized.base import topology_of
from pipeline.sync.registry import AVERAGING, GOSSIPING, IN_PLACE, SERVED, SYNCHRONISERS, resolve_local_steps

RING_NEIGHBOURS = 2  # the footprints in the registry assume a ring
NCCL_SCRATCH = Footprint(0, 1, 0)  # gossip receives whole tensors on the GPU; an average receives only slices
MEAN_BESIDE_A_BATCH = Footprint(1, 0, 0)  # under 2BW, the next batch runs during a blocking round
IN_PARTS = Footprint(1.5, 1.5, 1.2)  # overlapped rounds keep the corrections and the parts in transit
IN_PARTS_ON_GPU = Footprint(0, 0, 1.2, staged=1)  # the corrections and the parts are in host memory
SWAPS_ON_GPU = Footprint(7, 8, 8)  # includes the side stream's memory pool, which activations cannot reuse
AVERAGED_MOMENT = Footprint(3, 3, 3)  # sent, received, mixed
OUTER = Footprint(2, 2, 2)  # anchor and momentum, in host memory
ROUND_VECTORS = 4  # copies of a fragment while its round runs
OUTCOME_VECTORS = 3  # copies of a fragment from the end of its round until the result is applied
QUASI_GLOBAL = Footprint(2, 3, 2)


def sync_footprint(
    settings: SyncConfig, pipelines: int, *, moments: int, on_gpu: bool = False, stages: int = 1
) -> Footprint:
    """Return the footprint of one of `pipelines` replicas; a custom synchroniser is assumed to average weights.

    Args:
        moments: the optimiser's state values per weight.
        on_gpu: count only the memory of the GPU that holds the weights, not the host's memory.
        stages: the number of workers in a pipeline.
    """
    name = settings.synchroniser
    if pipelines == 1 and name not in SERVED:
        return NO_FOOTPRINT
    if settings.all_reduce_codec == BF16:
        return BF16_BUCKETS
    if settings.streams:
        return IN_PLACE if on_gpu else _streaming_on_host(settings, pipelines, stages)
    entry = SYNCHRONISERS.get(name)
    footprint = AVERAGING if entry is None else entry.footprint
    per_moment = AVERAGED_MOMENT
    if name == "preduce" and settings.overlap_sync:
        footprint = IN_PARTS_ON_GPU if on_gpu else IN_PARTS
        per_moment = footprint._replace(stop=0)
    elif name == "preduce" and on_gpu:
        footprint = IN_PLACE
    elif name == "adpsgd" and on_gpu and settings.adpsgd_matching != "sync":
        footprint = SWAPS_ON_GPU
    if name == "local_sgd" and settings.team > 1:
        footprint = AVERAGING
    if footprint == IN_PLACE and schedule_of(settings.pipeline).delayed:
        footprint = footprint.plus(MEAN_BESIDE_A_BATCH, 1)

    averaged_moments = moments if settings.sync_momentum == "average" else 0
    if name in GOSSIPING:
        extra_neighbours = _num_neighbours(settings, pipelines) - RING_NEIGHBOURS
        footprint = footprint.plus(SYNCHRONISERS[name].neighbour, extra_neighbours)
        if _mixes_over_nccl(settings):
            footprint = footprint.plus(NCCL_SCRATCH, 1 + averaged_moments)
    if settings.outer != "none" and not on_gpu:
        footprint = footprint.plus(OUTER, 1)
    if settings.sync_momentum == "quasi-global":
        footprint = footprint.plus(QUASI_GLOBAL, 1)
    return footprint.plus(per_moment, averaged_moments)


def _streaming_on_host(settings: SyncConfig, pipelines: int, stages: int) -> Footprint:
    """Return the footprint of the outer state and the running rounds; a whole fragment may be on one stage."""
    fragments = settings.fragments or 1
    local_steps = resolve_local_steps("local_sgd", settings.local_steps)
    fragment_share = min(1.0, stages / fragments)  # fraction of a stage's weights in one fragment
    is_compressed = settings.outer == "sparseloco" or settings.compressor not in (None, "none")
    copies_per_message = 0.5 if is_compressed else 1.0
    working_copies = fragment_share * (ROUND_VECTORS + pipelines * copies_per_message)

    rounds_under_way = ceil((settings.overlap_steps or 0) * fragments / local_steps)
    finished_rounds = max(0, rounds_under_way - 1)
    finished_copies = OUTCOME_VECTORS * min(1.0, fragment_share * finished_rounds)
    while_training = finished_copies
    if rounds_under_way > 0:
        while_training += working_copies
    rounds = Footprint(while_training, finished_copies + working_copies, 1 + working_copies)
    return OUTER.plus(rounds, 1)


def _mixes_over_nccl(settings: SyncConfig) -> bool:
    if settings.replica_transport != "nccl":
        return False
    sync = attempt(lambda: make_synchroniser(settings))  # a plan also tries combinations that a run would refuse
    return not isinstance(sync, UserError) and mixes_on_device(settings.replica_transport, sync)


def _num_neighbours(settings: GossipConfig, pipelines: int) -> float:
    """Return the mean number of neighbours; a star's hub has more, but the mean fits a host with the whole star."""
    matrices = attempt(lambda: topology_of(settings).of(max(2, pipelines // settings.team)))
    if isinstance(matrices, UserError):  # a plan may use fewer pipelines; in a run, the synchroniser raises the error
        return RING_NEIGHBOURS
    if SYNCHRONISERS[settings.synchroniser].whole_mean and is_uniform(matrices[0]):
        return RING_NEIGHBOURS
    mean_degrees = []
    for matrix in matrices:
        num_edges = sum(len(row.keys() - {replica}) for replica, row in enumerate(matrix))
        mean_degrees.append(num_edges / len(matrix))
    return max(mean_degrees)
