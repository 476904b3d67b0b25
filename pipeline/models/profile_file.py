"""The file of a profile: what each block of a model costs on each kind of device, and what messages take between hosts.

    {"conditions": {"model": "resnet18", "batch": 32, "inputs": "3x32x32", "device": "cpu", "precision": "float32"},
     "costs": [{"name": "stem", "forward_s": 0.002, "backward_s": 0.004, "output_bytes": 8388608,
                "parameter_bytes": 7424, "activation_bytes": 25166336, "workspace_bytes": 16784640,
                "largest_bytes": 6912, "update_s": 0.0001}, ...],
     "host": "w0", "memory_bytes": 67430612992, "cores": {"spread": 0.06, "reduce_bytes_per_s": 9e8},
     "devices": [{"conditions": {...}, "costs": [...], "host": "w1"}],
     "links": [{"from": "w0", "to": "w1", "bytes": [1, 1048576], "seconds": [0.0001, 0.009]}]}

The first two keys are those of the first device, and enough. `heturun profile` and
--profile write it; whoever plans or simulates reads it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from itertools import pairwise
from math import isfinite
from pathlib import Path
from typing import Any

from pipeline.core.outside import parse_json
from pipeline.core.plain import fault
from pipeline.errors import UserError

MOST_SPREAD = 2


@dataclass(frozen=True)
class BlockCost:
    """One block, measured: seconds per micro-batch, and bytes of what it returns and of its parameters.

    activation_bytes: what autograd keeps of one micro-batch between the block's forward and its backward, its outputs
    included and its inputs not, so that those of neighbours add up. workspace_bytes: what else is needed for a moment,
    gradients among it. None in files that do not say. largest_bytes: of one parameter. update_s: of the optimiser's
    step with its parameters, once for all micro-batches of an update.
    """

    name: str
    forward_s: float
    backward_s: float
    output_bytes: int
    parameter_bytes: int
    activation_bytes: int | None = None
    workspace_bytes: int | None = None
    largest_bytes: int = 0
    update_s: float = 0.0


@dataclass(frozen=True)
class TiedSize:
    """A parameter that is among the `parameter_bytes` of two blocks, which are named."""

    owner: str
    borrower: str
    nbytes: int


@dataclass(frozen=True)
class Conditions:
    """What a profile was measured on; it says nothing about any other."""

    model: str
    batch: int
    inputs: str  # of the first block, without the batch, e.g. "3x32x32"
    device: str
    precision: str


@dataclass(frozen=True)
class SharedCores:
    """What workers lose that compute side by side on the cores of one host.

    spread: the standard deviation of the time that they take for the same work at the same moment, as a share of it.
    reduce_bytes_per_s: that each sends in an all-reduce of gradients, which its cores have to do beside the backward.
    """

    spread: float
    reduce_bytes_per_s: float

    def __post_init__(self) -> None:
        if not 0 <= self.spread <= MOST_SPREAD or not self.reduce_bytes_per_s > 0:
            raise ValueError(f"cores have a spread from 0 to {MOST_SPREAD}, and reduce more than 0 bytes/s; got {self}")


@dataclass(frozen=True)
class DeviceCosts:
    """The cost of every block, in order, on one device.

    host: where that is, "" if nobody said. memory_bytes: of a card, or of the host whose cores these are.
    cores: where several workers have measured on them.
    """

    conditions: Conditions
    costs: tuple[BlockCost, ...]
    host: str = ""
    memory_bytes: int | None = None
    cores: SharedCores | None = None


@dataclass(frozen=True)
class LinkCost:
    """What messages from one host to another take: `seconds[i]` for one of `sizes[i]` bytes, sizes growing."""

    source: str
    target: str
    sizes: tuple[int, ...]
    seconds: tuple[float, ...]

    def __post_init__(self) -> None:
        if not self.sizes or len(self.sizes) != len(self.seconds):
            raise ValueError(f"a link has as many seconds as sizes, and one at least; got {self.sizes}, {self.seconds}")
        if self.sizes[0] < 1 or any(a >= b for a, b in pairwise(self.sizes)):
            raise ValueError(f"the sizes of a link's messages grow, from 1 byte or more; got {self.sizes}")
        if not all(isfinite(each) and each > 0 for each in self.seconds):
            raise ValueError(f"a message takes more than 0 seconds; got {self.seconds}")

    def time_s(self, num_bytes: float) -> float:
        """Seconds of one message of any size: on straight lines between those measured.

        A smaller one takes what the smallest did, a larger one as long per byte as the largest.

        >>> link = LinkCost("w0", "w1", (10, 1000), (1.0, 2.0))
        >>> link.time_s(1), link.time_s(505), link.time_s(3000)
        (1.0, 1.5, 6.0)
        """
        if num_bytes <= self.sizes[0]:
            return self.seconds[0]
        for (low, least_s), (high, most_s) in pairwise(zip(self.sizes, self.seconds, strict=True)):
            if num_bytes <= high:
                return least_s + (most_s - least_s) * (num_bytes - low) / (high - low)
        return self.seconds[-1] * num_bytes / self.sizes[-1]


@dataclass(frozen=True)
class Profile:
    """The cost of every block of a model, in order, and under which conditions: those of the first device.

    devices: further ones, of another kind or on another host. links: from host to host, each direction for itself.
    """

    conditions: Conditions
    costs: tuple[BlockCost, ...]
    devices: tuple[DeviceCosts, ...] = ()
    links: tuple[LinkCost, ...] = ()
    host: str = ""
    memory_bytes: int | None = None
    cores: SharedCores | None = None

    @property
    def everywhere(self) -> tuple[DeviceCosts, ...]:
        """All devices, the first one first."""
        return (DeviceCosts(self.conditions, self.costs, self.host, self.memory_bytes, self.cores), *self.devices)

    def link(self, source: str, target: str) -> LinkCost | None:
        """What was measured from one host to the other, or at least the other way; None if neither was."""
        ways = {(link.source, link.target): link for link in self.links}
        return ways.get((source, target)) or ways.get((target, source))


def profile_of(devices: Sequence[DeviceCosts], links: Sequence[LinkCost] = ()) -> Profile:
    """These devices, of which there is at least one, as one profile."""
    first, *others = devices
    return Profile(
        first.conditions, first.costs, tuple(others), tuple(links), first.host, first.memory_bytes, first.cores
    )


def save_profile(path: Path, profile: Profile) -> None:
    """Write the profile as JSON, whole or not at all.

    Raises:
        UserError: the file cannot be written.
    """
    partial = path.with_name(path.name + ".partial")
    try:
        partial.write_text(json.dumps(profile_values(profile), indent=1) + "\n", encoding="utf-8")
        partial.replace(path)
    except OSError as error:
        raise UserError(
            f"cannot write profile {path}: {error.strerror}; give a file in a folder that exists"
        ) from error


def read_costs(path: Path) -> Profile:
    """The profile in a file, whatever it was measured on.

    Raises:
        UserError: there is no such file, or it is no profile.
    """
    try:
        return parse_profile_values(parse_json(path.read_bytes()))
    except OSError as error:
        remedy = f"measure one: heturun profile --out {path} -- python3 train_resnet.py ..."
        raise UserError(f"cannot read profile {path}: {error.strerror}; {remedy}") from error
    except (ValueError, KeyError, TypeError, OverflowError, AttributeError) as error:
        raise UserError(f"{path} is not a profile ({fault(error)}); delete it to measure again") from error


def profile_values(profile: Profile) -> dict[str, Any]:
    """What stands in the file; what nobody measured is left out."""
    first, *others = (device_values(device) for device in profile.everywhere)
    links = list(map(link_values, profile.links))
    return first | ({"devices": others} if others else {}) | ({"links": links} if links else {})


def link_values(link: LinkCost) -> dict[str, Any]:
    """A link as the file has it."""
    return {"from": link.source, "to": link.target, "bytes": list(link.sizes), "seconds": list(link.seconds)}


def device_values(device: DeviceCosts) -> dict[str, Any]:
    """A device as the file has it."""
    costs = [{key: value for key, value in asdict(cost).items() if value is not None} for cost in device.costs]
    known = {"host": device.host, "memory_bytes": device.memory_bytes, "cores": device.cores and asdict(device.cores)}
    return {"conditions": asdict(device.conditions), "costs": costs} | {key: known[key] for key in known if known[key]}


def parse_profile_values(raw: Mapping[str, Any]) -> Profile:
    """The opposite of `profile_values`; ValueError, KeyError or TypeError if it is none."""
    devices = [device_of(each) for each in (raw, *raw.get("devices", ()))]
    return profile_of(devices, [link_of(each) for each in raw.get("links", ())])


def device_of(raw: Mapping[str, Any]) -> DeviceCosts:
    """The opposite of `device_values`."""
    conditions = Conditions(**{field.name: raw["conditions"][field.name] for field in fields(Conditions)})
    costs, memory = tuple(_read_cost(cost) for cost in raw["costs"]), raw.get("memory_bytes")
    cores = raw.get("cores")
    shared = None if cores is None else SharedCores(*(float(cores[field.name]) for field in fields(SharedCores)))
    return DeviceCosts(conditions, costs, str(raw.get("host", "")), None if memory is None else int(memory), shared)


def _read_cost(raw: Mapping[str, Any]) -> BlockCost:
    kept, more = (raw.get(key) for key in ("activation_bytes", "workspace_bytes"))
    return BlockCost(
        str(raw["name"]),
        float(raw["forward_s"]),
        float(raw["backward_s"]),
        int(raw["output_bytes"]),
        int(raw["parameter_bytes"]),
        None if kept is None else int(kept),
        None if more is None else int(more),
        int(raw.get("largest_bytes", 0)),
        float(raw.get("update_s", 0.0)),
    )


def link_of(raw: Mapping[str, Any]) -> LinkCost:
    """The opposite of `link_values`."""
    sizes, seconds = tuple(map(int, raw["bytes"])), tuple(map(float, raw["seconds"]))
    return LinkCost(str(raw["from"]), str(raw["to"]), sizes, seconds)
