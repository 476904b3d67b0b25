"""Describe what start-up has decided beyond the options. The metrics record the description for `heturun compare`."""

from typing import Annotated, NamedTuple

from pipeline.core.agreement import Fold
from pipeline.core.io.formatting import plural
from pipeline.core.sections import format_partitions
from pipeline.models.dtypes import dtype_name
from pipeline.models.profiler import device_name
from pipeline.replicas.collectives import Collectives
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.train.checks.precision import compute_dtype
from pipeline.train.plan import AMP, RunPlan, Task


class _Devices(NamedTuple):
    workers_by_name: Annotated[dict[str, int], Fold.SUM]


def describe_setup(plan: RunPlan, task: Task, collectives: Collectives) -> dict[str, str | int]:
    """Return the run's layout, devices, precision and partition. All ranks call it."""
    world = collectives.world
    layout = world.placement.shape_text
    with GENERATOR_LOCK:
        precision = dtype_name(compute_dtype(task.model.skeletons, plan.settings.amp))
    if AMP[plan.settings.amp] is not None:
        precision += " mixed"
    return {
        "layout": layout,
        "devices": _describe_devices(plan, collectives),
        "precision": precision,
        "blocks_per_stage": format_partitions(plan.partitions),
    }


def _describe_devices(plan: RunPlan, collectives: Collectives) -> str:
    """Return a text such as "8 x Tesla T4 on 2 hosts". It counts workers, so it says if they share GPUs."""
    world = collectives.world
    name = device_name(world.device)
    if plan.settings.emulate is not None:
        name = "emulated device"
    devices = _Devices({name: 1})
    if not collectives.joined_late:  # for a late joiner, the job has recorded the devices already
        devices = collectives.agree(devices, if_cut_off=devices)
    counts = [f"{workers} x {name}" for name, workers in sorted(devices.workers_by_name.items())]
    hosts = len({place.host for place in world.places})
    if world.launcher != "heturun":  # other launchers ignore the hosts that the layout names
        hosts = max(1, world.size // world.local_size)
    is_shared = world.shares_gpu and "cpu" not in devices.workers_by_name
    return f"{' and '.join(counts)} on {plural(hosts, 'host')}{', sharing GPUs' if is_shared else ''}"
