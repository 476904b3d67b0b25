"""Find out which device each rank has, and what the blocks cost on it.

Devices with the same name count as equal and are not timed, so that noise cannot change the partition. In a job with
several kinds, the first rank of each kind times a matrix product in the job's precision.
"""

from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import NamedTuple

import torch

from pipeline.cluster.hardware.devices import choose_device, cuda_device_count
from pipeline.cluster.world import World
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.models.dtypes import dtype_name
from pipeline.models.layered import LayeredModel
from pipeline.models.profile_file import DeviceCosts, Profile
from pipeline.models.profiler import device_name
from pipeline.planning.device_types import SAME_BENCHMARK, costs_by_rank, costs_of_kind, resized
from pipeline.replicas.collectives import Collectives
from pipeline.stage.rng import GENERATOR_LOCK
from pipeline.train.checks.precision import compute_dtype
from pipeline.train.profiling.benchmark import benchmark
from pipeline.train.profiling.memory_model import device_memory

logger = get_logger(__name__)


class RankDevice(NamedTuple):
    """A rank's device; `name` is as in profiles, and `gpu` is its index on its host, or None for a CPU."""

    host: str
    name: str
    gpu: int | None
    memory_bytes: int


def rank_device(world: World, device: torch.device) -> RankDevice:
    """Describe a device of this rank's host."""
    gpu = device.index if device.type == "cuda" else None
    if gpu is not None and world.identity.own_gpu:  # every rank sees its own GPU as GPU 0
        gpu = world.local_rank
    return RankDevice(world.host, device_name(device), gpu, device_memory(device))


def with_gpu_indices(costs: DeviceCosts, devices: Sequence[RankDevice]) -> DeviceCosts:
    """Record which of its host's GPUs a measurement stands for, if that host has several kinds of device."""
    on_host = [device for device in devices if device.host == costs.host]
    alike = [device for device in on_host if device.name == costs.conditions.device]
    if len(alike) == len(on_host):
        return costs
    return replace(costs, gpus=tuple(sorted({device.gpu for device in alike if device.gpu is not None})))


class DeviceSurvey:
    """The devices of a job's ranks. The survey starts empty; after `gather`, the leader knows all devices."""

    def __init__(self, model: LayeredModel, amp: str) -> None:
        self._model = model
        self._amp = amp
        self.is_gathered = False
        self._devices: dict[int, RankDevice] = {}  # rank -> device
        self._speeds: dict[str, float] = {}  # device name -> FLOP/s; empty if all devices are of one kind

    def gather(self, collectives: Collectives) -> None:
        """Send every rank's device to the leader. All ranks call this method; a second call does nothing."""
        world = collectives.world
        if self.is_gathered or world.size == 1:
            return
        self.is_gathered = True
        collectives.connect()
        if not collectives.joined_late:
            rows = collectives.gather_to_zero([world.rank, *rank_device(world, world.device)])
            self._devices = {rank: RankDevice(*values) for rank, *values in rows or ()}
        timed_ranks = collectives.broadcast_from_zero(self._ranks_to_time())
        if not timed_ranks or collectives.joined_late:
            return
        own_speed = None
        if world.rank in timed_ranks:
            own_speed = [device_name(world.device), benchmark(world.device, self._dtype())]
        self._speeds = dict(filter(None, collectives.gather_to_zero(own_speed) or ()))
        self._log_speeds()

    def look_at_host(self, world: World) -> None:
        """Find the devices that the ranks of this host would have, for a dry run."""
        if not cuda_device_count():
            return
        workers = world.placement.workers()
        devices = {}
        for worker in workers:
            if worker.device.host == workers[world.rank].device.host and worker.local_rank < world.local_size:
                identity = replace(world.identity, rank=worker.rank, local_rank=worker.local_rank)
                with suppress(UserError):  # that rank reports the error when the job starts
                    devices[worker.rank] = choose_device(world.device_option, world.placement, identity).device
        described = {device: rank_device(world, device) for device in set(devices.values())}
        self._devices = {rank: described[device] for rank, device in devices.items()}
        for rank in self._ranks_to_time():
            device = devices[rank]
            with torch.cuda.device(device) if device.type == "cuda" else nullcontext():
                self._speeds[device_name(device)] = benchmark(device, self._dtype())
        self._log_speeds()

    def costs_by_rank(self, profile: Profile, world: World) -> list[DeviceCosts]:
        """Return each rank's costs: the profile's entry for its kind of device, else the first entry, rescaled."""
        costs = costs_by_rank(world.placement, profile)
        costs_on = {
            device: costs_of_kind(profile, device.host, device.name) or self._scaled(profile.all_devices[0], device)
            for device in set(self._devices.values())
        }
        for rank, device in self._devices.items():
            costs[rank] = costs_on[device]
        return costs

    def for_all_kinds(self, measured: DeviceCosts) -> list[DeviceCosts]:
        """Return the entries of a new profile: `measured`, and estimates from it for the job's other device kinds."""
        devices = list(self._devices.values()) if self._speeds else []
        entries = {(measured.host, measured.conditions.device): measured}
        for device in devices:
            entries.setdefault((device.host, device.name), self._scaled(measured, device))
        return [with_gpu_indices(entry, devices) for entry in entries.values()]

    def _scaled(self, measured: DeviceCosts, device: RankDevice) -> DeviceCosts:
        speed = self._relative_speed(device.name, to=measured.conditions.device)
        return DeviceCosts(
            conditions=replace(measured.conditions, device=device.name),
            costs=resized(measured.costs, 1, speed=speed),
            host=device.host,
            memory_bytes=device.memory_bytes,
            data=measured.data,
        )

    def _relative_speed(self, name: str, *, to: str) -> float:
        if name not in self._speeds or to not in self._speeds:  # the rank that was to time the device has been lost
            return 1.0
        ratio = self._speeds[name] / self._speeds[to]
        return 1.0 if 1 / SAME_BENCHMARK <= ratio <= SAME_BENCHMARK else ratio

    def _ranks_to_time(self) -> list[int]:
        first_rank: dict[str, int] = {}
        for rank, device in self._devices.items():
            first_rank.setdefault(device.name, rank)
        return list(first_rank.values()) if len(first_rank) > 1 else []

    def _dtype(self) -> torch.dtype:
        with GENERATOR_LOCK:
            return compute_dtype(self._model.skeletons, self._amp)

    def _log_speeds(self) -> None:
        if not self._speeds:
            return
        first = next(iter(self._speeds))
        speeds = ", ".join(f"{name} {self._relative_speed(name, to=first):.3g}" for name in self._speeds)
        logger.info(
            f"the devices differ; relative {dtype_name(self._dtype())} matmul speed: {speeds}; run heturun plan to "
            "find the best layout and per-pipeline batch sizes for them"
        )
