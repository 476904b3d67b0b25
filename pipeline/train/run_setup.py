"""Describe what start-up has decided beyond the options. The metrics record the description for `heturun compare`."""

import socket
import traceback
from typing import Annotated, NamedTuple

from pipeline.cluster.world import World
from pipeline.core.agreement import Fold
from pipeline.core.config.base import FIT
from pipeline.core.io.formatting import plural
from pipeline.core.log import get_logger
from pipeline.core.plugins import is_plugin
from pipeline.core.sections import format_partitions
from pipeline.models.dtypes import dtype_name
from pipeline.models.flops import training_flops
from pipeline.models.global_rng import kept_generators
from pipeline.models.profiler import device_name
from pipeline.models.replay.cut import CutModel
from pipeline.replicas.collectives import Collectives
from pipeline.report.utilisation import Gpus, peak_flops
from pipeline.settings import Settings
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.train.checks.precision import compute_dtype
from pipeline.train.plan import AMP, RunPlan, Task

logger = get_logger(__name__)

KNOWN_PACKAGES = ("torch", "torchvision", "transformers", "pipeline")


class Devices(NamedTuple):
    """The devices of a job's workers. `shared_gpus` names each GPU that several of them may use."""

    workers_by_name: Annotated[dict[str, int], Fold.SUM]
    own_gpus: Annotated[int, Fold.SUM]
    shared_gpus: Annotated[frozenset[str], Fold.UNION]


def gather_devices(plan: RunPlan, collectives: Collectives) -> Devices:
    """Return the job's devices; a late joiner gets only its own. All ranks call it."""
    world = collectives.world
    name = device_name(world.device)
    if plan.settings.emulate is not None:
        name = "emulated device"
    is_gpu = world.device.type == "cuda"
    gpu = f"{world.host} {socket.gethostname()} {world.device}"  # other launchers ignore the layout's hosts
    shared = frozenset([gpu] if is_gpu and world.shares_gpu else [])
    devices = Devices({name: 1}, int(is_gpu and not shared), shared)
    if collectives.joined_late:  # the job has recorded the devices already
        return devices
    return collectives.agree(devices, if_cut_off=devices)


def describe_setup(plan: RunPlan, task: Task, world: World, devices: Devices) -> dict[str, str | int]:
    """Return the run's layout, devices, precision and partition."""
    layout = world.placement.shape_text
    with GENERATOR_LOCK:
        precision = dtype_name(compute_dtype(task.model.skeletons, plan.settings.amp))
    if AMP[plan.settings.amp] is not None:
        precision += " mixed"
    return {
        "layout": layout,
        "devices": _describe_devices(devices, world),
        "precision": precision,
        "blocks_per_stage": format_partitions(plan.partitions),
    }


def _describe_devices(devices: Devices, world: World) -> str:
    """Return a text such as "8 x Tesla T4 on 2 hosts". It counts workers, so it says if they share GPUs."""
    counts = [f"{workers} x {name}" for name, workers in sorted(devices.workers_by_name.items())]
    hosts = len({place.host for place in world.places})
    if world.launcher != "heturun":  # other launchers ignore the hosts that the layout names
        hosts = max(1, world.size // world.local_size)
    is_shared = world.shares_gpu and "cpu" not in devices.workers_by_name
    return f"{' and '.join(counts)} on {plural(hosts, 'host')}{', sharing GPUs' if is_shared else ''}"


def gpus_of(devices: Devices, depths: tuple[int, ...]) -> Gpus | None:
    """Return the GPUs of a job whose pipelines have `depths` workers; None if a worker computes on a CPU."""
    count = devices.own_gpus + len(devices.shared_gpus)
    if not count or "cpu" in devices.workers_by_name:
        return None
    name, *others = devices.workers_by_name
    is_shared = count < sum(devices.workers_by_name.values())
    return Gpus(depths, count, None if others or is_shared else peak_flops(name))


def has_built_in_model(settings: Settings, task: Task) -> bool:
    """Return whether the model is heturun's own, also in a user's copy of a training script."""
    if settings.task == FIT or is_plugin(settings.model) or settings.emulate or isinstance(task.model, CutModel):
        return False
    classes = {type(module) for block in task.model.skeletons for module in block.modules()}
    return all(kind.__module__.partition(".")[0] in KNOWN_PACKAGES for kind in classes)


def flops_per_sample(settings: Settings, task: Task, world: World) -> float | None:
    """Return the FLOPs of training a built-in model on one sample; None on a CPU, or if they cannot be counted."""
    if world.device.type != "cuda" or settings.evaluate:
        return None
    with GENERATOR_LOCK, kept_generators(world.device):
        try:
            return training_flops(task.model) if has_built_in_model(settings, task) else None
        except Exception:  # a forward that reads values cannot run on the meta device
            logger.debug(traceback.format_exc())
            return None
