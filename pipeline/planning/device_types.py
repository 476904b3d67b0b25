"""Match devices with a profile's measurements, group them into kinds, and scale block costs to each kind."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from math import inf, log

from pipeline.errors import UserError
from pipeline.models.profile_file import BlockCost, DeviceCosts, Profile
from pipeline.placement import LOCAL, AvailableDevice, Device, Placement
from pipeline.planning.links import CPU, profiled_host
from pipeline.planning.problem import DeviceKind

GB = 1e9
WAITED_FOR_DEVICE = 0.9  # a launch taking this share of a block's time may be GPU-bound, and scales with the GPU
SAME_BENCHMARK = 1.15  # the ratio within which two devices' benchmarks count as equal


def costs_by_rank(placement: Placement, profile: Profile) -> list[DeviceCosts]:
    """Return the measurement of each worker's device; a host that the profile lacks gets the profile's first device."""
    measured = _comparable(profile)
    costs = []
    for worker in placement.workers():
        on_host = _on_host(worker.device.host, measured)
        if on_host:
            costs.append(_of_device(worker.device, on_host, may_be_gpu=placement.is_shape))
        else:
            costs.append(measured[0])
    return costs


def costs_of_kind(profile: Profile, host: str, name: str) -> DeviceCosts | None:
    """Return the measurement of the kind of device with this name: from `host`, else from any host, else None."""
    alike = [entry for entry in _comparable(profile) if entry.conditions.device == name]
    return next(iter(_on_host(host, alike) or alike), None)


def describe_guesses(devices: Sequence[Device], measured: Sequence[DeviceCosts]) -> str:
    """Return a line on the devices of hosts with unequal GPUs that the profile does not identify; "" if none."""
    guesses = []
    for device in devices:
        on_host = _on_host(device.host, measured)
        gpu_names = {entry.conditions.device for entry in on_host} - {CPU}
        if len(gpu_names) > 1 and not any(device.index in entry.gpus for entry in on_host):
            name = _of_device(device, on_host, may_be_gpu=True).conditions.device
            guesses.append(f"device {device.index} of {device.host} is a {name}")
    if not guesses:
        return ""
    return f"assuming that {', '.join(guesses)}; if not, run heturun profile again on all devices"


def _comparable(profile: Profile) -> list[DeviceCosts]:
    """Return the profile's devices that were measured under the same conditions as its first device."""
    return [
        entry
        for entry in profile.all_devices
        if replace(entry.conditions, device=profile.conditions.device) == profile.conditions
        and len(entry.costs) == len(profile.costs)
    ]


def _on_host(host: str, measured: Sequence[DeviceCosts]) -> list[DeviceCosts]:
    host = profiled_host(host)
    if host == LOCAL and len({entry.host for entry in measured}) == 1:  # whatever the profiled job called its host
        return list(measured)
    return [entry for entry in measured if entry.host == host]


def _of_device(device: Device, on_host: Sequence[DeviceCosts], *, may_be_gpu: bool) -> DeviceCosts:
    """Return a device's measurement, chosen from the measurements of its host.

    Args:
        may_be_gpu: a CPU stands for the GPU with its index, as in a shape or a cluster file without `gpus`.
    """
    cpus = [entry for entry in on_host if entry.conditions.device == CPU]
    if cpus and device.kind == "cpu" and not may_be_gpu:
        return cpus[0]
    for entry in on_host:
        if device.index in entry.gpus:
            return entry
    # A profile without indices still lists the kinds in the order of their first ranks.
    in_order = list({entry.conditions.device: entry for entry in on_host if entry.conditions.device != CPU}.values())
    if device.kind == "cpu" or not in_order:
        in_order += cpus[:1]
    return in_order[min(device.index, len(in_order) - 1)]


def kinds_of(
    offers: Sequence[AvailableDevice], measured: Sequence[DeviceCosts], *, batch: int, parts: Collection[int]
) -> tuple[tuple[DeviceKind, ...], tuple[tuple[Device, int], ...]]:
    """Return the device kinds, and each device with the index of its kind.

    `batch` is a pipeline's batch size, and `parts` the candidate numbers of micro-batches. Costs are scaled linearly
    from the nearest measured batch size.

    Raises:
        UserError: a device has neither a measurement nor a speed.
    """
    kinds: list[DeviceKind] = []
    devices = []
    for offer in offers:
        like, speed = _measurements_for(offer, measured)
        kind = DeviceKind(
            name=offer.name or like[0].conditions.device,
            costs={count: _scaled(like, max(1, batch // count), speed) for count in sorted(parts)},
            memory_bytes=memory_of(offer, like, offers),
            cores=None if offer.name else like[0].cores,
            is_cpu=not offer.name and like[0].conditions.device == CPU,
        )
        kinds += [] if kind in kinds else [kind]
        # A cluster file may omit a host's GPUs; a profile measured there shows them.
        device = offer.device if offer.name or like[0].conditions.device == CPU else replace(offer.device, kind="gpu")
        devices.append((device, kinds.index(kind)))
    return tuple(kinds), tuple(devices)


def memory_of(offer: AvailableDevice, like: Sequence[DeviceCosts], offers: Sequence[AvailableDevice]) -> float:
    """Return a device's memory: as configured, or as measured. CPU workers share their host's memory."""
    if offer.memory_gb is not None:
        return offer.memory_gb * GB
    host = offer.device.host
    on_cores = like[0].conditions.device == CPU
    known = [entry.memory_bytes for entry in like if entry.memory_bytes and (entry.host == host or not on_cores)]
    if not known:
        return inf
    return min(known) / (sum(other.device.host == host for other in offers) if on_cores else 1)


def _measurements_for(offer: AvailableDevice, measured: Sequence[DeviceCosts]) -> tuple[list[DeviceCosts], float]:
    """Return the measurements to use for a device, and its speed relative to them."""
    host = offer.device.host
    for fits in (
        [entry for entry in measured if entry.conditions.device == offer.name and entry.host == host],
        [entry for entry in measured if entry.conditions.device == offer.name],
    ):
        if fits:
            return fits, 1.0
    on_host = [] if offer.name else _on_host(host, measured)
    candidates = on_host or measured
    reference = candidates[0]  # a given speed is relative to this measurement
    if on_host and offer.speed is None:
        reference = _of_device(offer.device, on_host, may_be_gpu=True)
    like = [entry for entry in candidates if entry.conditions.device == reference.conditions.device]
    if offer.name and offer.speed is None:
        known = ", ".join(dict.fromkeys(entry.conditions.device for entry in measured))
        raise UserError(
            f"{offer.device} is a {offer.name}, but the profile was measured only on {known}; set the device's "
            "relative speed in the cluster file, as in {speed: 2}"
        )
    return like, offer.speed or 1.0


def _scaled(measured: Sequence[DeviceCosts], samples: int, speed: float) -> tuple[BlockCost, ...]:
    nearest = min(measured, key=lambda entry: abs(log(entry.conditions.batch / samples)))
    return resized(nearest.costs, samples / nearest.conditions.batch, speed=speed)


def resized(
    costs: tuple[BlockCost, ...], share: float, *, speed: float = 1.0, overhead: float = 0.0
) -> tuple[BlockCost, ...]:
    """Return the costs for `share` times as many samples, on a device that is `speed` times as fast.

    Args:
        overhead: the share of the measured passes' time that does not depend on the samples.
    """
    if share == speed == 1:
        return costs
    time = (overhead + (1 - overhead) * share) / speed

    def size(value: int | None, *, fixed: int = 0) -> int | None:
        return None if value is None else min(value, fixed) + round(max(0, value - fixed) * share)

    def launch_s(cost: BlockCost) -> float | None:
        if cost.launch_s is None or cost.launch_s < WAITED_FOR_DEVICE * (cost.forward_s + cost.backward_s):
            return cost.launch_s
        return cost.launch_s / max(1.0, speed)

    return tuple(
        replace(
            cost,
            forward_s=cost.forward_s * time,
            backward_s=cost.backward_s * time,
            output_bytes=round(cost.output_bytes * share),
            activation_bytes=size(cost.activation_bytes),
            workspace_bytes=size(cost.workspace_bytes, fixed=cost.trained_bytes),  # includes the gradients
            update_s=cost.update_s / speed,
            launch_s=launch_s(cost),
        )
        for cost in costs
    )
