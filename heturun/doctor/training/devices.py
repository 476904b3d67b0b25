"""Choose the devices of the training check from the hosts' inventories, and say what cannot be tried on them."""

from collections.abc import Mapping, Sequence
from itertools import chain, zip_longest

from heturun.doctor.host_info import Inventory
from heturun.launch.cluster_config import Cluster
from pipeline.core.tested_versions import release_numbers
from pipeline.placement import Device, rcpu, rgpu
from pipeline.selfcheck.scenarios import OLDEST_VERSIONS, Scenario


def choose_devices(cluster: Cluster, inventories: Mapping[str, Inventory]) -> list[Device]:
    """Return each host's GPUs, as far as a cluster file allows, or else its CPU.

    The hosts take turns, so that neighbouring stages use the network.
    """
    by_host = []
    for host, inventory in inventories.items():
        node = cluster.node(host)
        count = len(inventory.gpus)
        if cluster.from_file:
            count = min(count, node.workers)
        if node.gpus is not None:
            count = min(count, node.gpus)
        gpus = [rgpu(host, index) for index in range(count)]
        by_host.append(gpus or [rcpu(host, 0)])
    return [device for device in chain(*zip_longest(*by_host)) if device is not None]


def why_no_nccl(devices: Sequence[Device], inventories: Mapping[str, Inventory]) -> str:
    """Return why a job on these devices does not use NCCL, or "" if it must."""
    if len(devices) < 2 or any(device.kind == "cpu" for device in devices):
        return "needs at least two GPUs, and a GPU on every host"
    if len({inventory.vendor for inventory in inventories.values()}) > 1:
        return "NCCL cannot connect NVIDIA and AMD GPUs"
    if not all("NCCL" in inventory.versions for inventory in inventories.values()):
        return "torch was built without NCCL"
    return ""


def why_not_tried(scenario: Scenario, devices: Sequence[Device], inventories: Mapping[str, Inventory]) -> str:
    """Return what a scenario lacks here, or ""."""
    if scenario.needs_gpus and any(device.kind == "cpu" for device in devices):
        return "needs a GPU on every host"
    if scenario.needs_one_host and len(inventories) > 1:
        return "needs a single host's file system; also run the check without -c"
    for host, inventory in inventories.items():
        requirements = []
        for library in scenario.libraries:
            oldest = OLDEST_VERSIONS[library]
            if release_numbers(inventory.versions.get(library, "")) < release_numbers(oldest):
                requirements.append(f"'{library}>={oldest}'")
        if requirements:
            return f"on {host}, pip install {' '.join(requirements)}"
    return ""
