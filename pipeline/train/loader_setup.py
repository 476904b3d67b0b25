"""Configure the input loader of a first stage for the host that it runs on."""

from __future__ import annotations

from pipeline.cluster.cpu_limits import threads_per_worker
from pipeline.cluster.world import World
from pipeline.data.loader import DeviceNormalisable
from pipeline.data.loader_tuning import default_loader_workers
from pipeline.train.plan import RunPlan, Task, is_stream


def input_ranks(world: World) -> list[int]:
    """Return the ranks on this host that read inputs: its first stages."""
    if world.launcher == "heturun":
        places = world.places
        here = [rank for rank, place in enumerate(places) if place.host == places[world.rank].host]
    else:  # other launchers give a host consecutive ranks, whatever hosts the layout names
        first = world.rank - world.local_rank
        here = list(range(first, first + world.local_size))
    return [rank for rank in here if rank % world.num_stages == 0]


def loader_workers(given: int | None, plan: RunPlan, task: Task, world: World, *, elastic: bool) -> int:
    """Return the number of processes that read this rank's inputs: `given` (--workers), else the default."""
    if is_stream(task.train):  # each process would read all of it, and many streams shard themselves by process
        return 0
    if given is not None:
        return given
    return default_loader_workers(
        on_gpu=world.device.type == "cuda",
        decodes=task.photos,
        augments=isinstance(task.train.inputs, DeviceNormalisable),
        spare_cores=(threads_per_worker(1) - world.local_size) // max(1, len(input_ranks(world))),
        elastic_microbatches=plan.step_schedule.batches_per_epoch * plan.microbatches if elastic else None,
    )
