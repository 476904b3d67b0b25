"""The file of a profile: what each block of a model costs on each kind of device, and what messages take between hosts.

    {"format": 2,
     "conditions": {"model": "resnet18", "batch": 32, "inputs": "3x32x32", "device": "cpu", "precision": "float32"},
     "costs": [{"name": "stem", "forward_s": 0.002, "backward_s": 0.004, "output_bytes": 8388608,
                "parameter_bytes": 7424, "activation_bytes": 25166336, "workspace_bytes": 16784640,
                "largest_bytes": 6912, "update_s": 0.0001}, ...],
     "host": "w0", "memory_bytes": 67430612992, "cores": {"spread": 0.06, "reduce_bytes_per_s": 9e8},
     "data": {"dtypes": ["float32"], "num_classes": 10},
     "devices": [{"conditions": {...}, "costs": [...], "host": "w1"}],
     "links": [{"from": "w0", "to": "w1", "bytes": [1, 1048576], "seconds": [0.0001, 0.009]}]}

"conditions" and "costs" describe the first device, and are enough. `heturun profile` and --profile write the file;
`heturun simulate` and `heturun plan` read it. A file without "format" has format 1, which lacks only "data".
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from itertools import pairwise
from math import isfinite, prod
from pathlib import Path
from typing import Any

from pipeline.core.io.json_fields import LARGEST_COUNT, JsonFields
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.io.text_files import UnreadableFile, read_text
from pipeline.core.limits import quoted
from pipeline.errors import UserError

FORMAT = 2
MAX_SPREAD = 2
MAX_SECONDS = 1e6  # of one block or one message
MAX_SAMPLE_SIZE = 10**12  # numbers in one input of one sample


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
    """A parameter that is among the `parameter_bytes` of two blocks: the first that uses it, and another.

    name: of the parameter, the same in the entries of all its borrowers. frozen: it is not trained, and not sent.
    """

    owner: str
    borrower: str
    nbytes: int
    name: str = ""
    frozen: bool = False


@dataclass(frozen=True)
class Conditions:
    """What a profile was measured on; it says nothing about any other."""

    model: str
    batch: int
    inputs: str  # of the first block, without the batch, e.g. "3x32x32"
    device: str
    precision: str

    @property
    def shapes(self) -> tuple[tuple[int, ...], ...]:
        """The shape of each input. Single spaces separate them in `inputs`, where a scalar's is empty.

        >>> Conditions("m", 1, "3x8x8  4", "cpu", "float32").shapes
        ((3, 8, 8), (), (4,))
        """
        return shapes_of(self.inputs)


def shapes_of(inputs: str) -> tuple[tuple[int, ...], ...]:
    """Parse `Conditions.inputs`."""
    return tuple(tuple(map(int, shape.split("x"))) if shape else () for shape in inputs.split(" "))


@dataclass(frozen=True)
class ProfiledData:
    """What the model was told about its data set, so that it can be built again without the data.

    dtypes: of each input, as "float32". places: the parallel streams of a text that is read in order, else 0.
    """

    dtypes: tuple[str, ...]
    num_classes: int | None = None
    vocab_size: int | None = None
    places: int = 0


@dataclass(frozen=True)
class SharedCores:
    """What workers lose that compute side by side on the cores of one host.

    spread: the standard deviation of the time that they take for the same work at the same moment, as a share of it.
    reduce_bytes_per_s: that each sends in an all-reduce of gradients, which its cores have to do beside the backward.
    """

    spread: float
    reduce_bytes_per_s: float

    def __post_init__(self) -> None:
        if not 0 <= self.spread <= MAX_SPREAD or not self.reduce_bytes_per_s > 0:
            raise ValueError(f"cores have a spread from 0 to {MAX_SPREAD}, and reduce more than 0 bytes/s; got {self}")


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
    data: ProfiledData | None = None


@dataclass(frozen=True)
class LinkCost:
    """What messages from one host to another take: `seconds[i]` for one of `sizes[i]` bytes, sizes growing."""

    source: str
    target: str
    sizes: tuple[int, ...]
    seconds: tuple[float, ...]

    def __post_init__(self) -> None:
        if not self.sizes or len(self.sizes) != len(self.seconds):
            counts = f"{len(self.seconds)} and {len(self.sizes)}"
            raise ValueError(f"a link has as many seconds as sizes, and one at least; got {counts}")
        if self.sizes[0] < 1 or any(a >= b for a, b in pairwise(self.sizes)):
            raise ValueError(f"the sizes of a link's messages grow, from 1 byte or more; got {quoted(self.sizes)}")
        if not all(isfinite(each) and each > 0 for each in self.seconds):
            raise ValueError(f"a message takes more than 0 seconds; got {quoted(self.seconds)}")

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
    data: ProfiledData | None = None

    @property
    def all_devices(self) -> tuple[DeviceCosts, ...]:
        """All devices, the first one first."""
        first = DeviceCosts(self.conditions, self.costs, self.host, self.memory_bytes, self.cores, self.data)
        return (first, *self.devices)

    def link(self, source: str, target: str) -> LinkCost | None:
        """What was measured from one host to the other, or at least the other way; None if neither was."""
        ways = {(link.source, link.target): link for link in self.links}
        return ways.get((source, target)) or ways.get((target, source))


def profile_of(devices: Sequence[DeviceCosts], links: Sequence[LinkCost] = ()) -> Profile:
    """These devices, of which there is at least one, as one profile."""
    first, *others = devices
    return Profile(
        first.conditions,
        first.costs,
        tuple(others),
        tuple(links),
        first.host,
        first.memory_bytes,
        first.cores,
        first.data,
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


def read_profile_file(path: Path) -> Profile:
    """The profile in a file, whatever it was measured on.

    Raises:
        UserError: there is no such file, it is no profile, or it has a newer format.
    """
    try:
        text = read_text(path, option="profile")
    except UnreadableFile as error:
        remedy = f"measure one: heturun profile --out {path} -- python3 train_resnet.py ..."
        raise UserError(f"cannot read profile {path}: {error.reason}; {remedy}") from error
    try:
        return parse_profile_values(parse_json(text, unique_keys=True))
    except UserError as error:
        raise UserError(f"profile {path} {error}") from None
    except ValueError as error:
        raise UserError(f"{path} is not a profile ({error}); delete it to measure again, or correct it") from error


def profile_values(profile: Profile) -> dict[str, Any]:
    """What stands in the file; what nobody measured is left out."""
    first, *others = (device_values(device) for device in profile.all_devices)
    links = list(map(link_values, profile.links))
    return {"format": FORMAT} | first | ({"devices": others} if others else {}) | ({"links": links} if links else {})


def link_values(link: LinkCost) -> dict[str, Any]:
    """A link as the file has it."""
    return {"from": link.source, "to": link.target, "bytes": list(link.sizes), "seconds": list(link.seconds)}


def device_values(device: DeviceCosts) -> dict[str, Any]:
    """A device as the file has it."""
    costs = [{key: value for key, value in asdict(cost).items() if value is not None} for cost in device.costs]
    known: dict[str, Any] = {
        "host": device.host,
        "memory_bytes": device.memory_bytes,
        "cores": device.cores and asdict(device.cores),
    }
    if device.data is not None:
        data = asdict(device.data) | {"dtypes": list(device.data.dtypes)}
        known["data"] = {key: value for key, value in data.items() if value is not None}
    return {"conditions": asdict(device.conditions), "costs": costs} | {key: known[key] for key in known if known[key]}


def parse_profile_values(raw: Mapping[str, Any]) -> Profile:
    """The opposite of `profile_values`.

    Raises:
        UserError: the format is newer than this version reads.
        ValueError: it is no profile; the message names the place.
    """
    number = raw.get("format", 1) if isinstance(raw, dict) else 1  # first, for a newer format may have any keys
    if type(number) is not int or number < 1:
        raise ValueError(f"format is {quoted(number)}, expected a whole number from 1 to {FORMAT}")
    if number > FORMAT:
        raise UserError(
            f"has format {quoted(number)}, and this version of heturun reads formats up to {FORMAT}; "
            "upgrade heturun, or measure again"
        )
    top = JsonFields(raw, "", ("format", *_keys(DeviceCosts), "devices", "links"))
    devices = [_read_device(top, "")]
    for index, each in enumerate(top.array("devices")):
        devices.append(_read_device(JsonFields(each, f"devices[{index}]", _keys(DeviceCosts)), f"devices[{index}], "))
    return profile_of(devices, [link_of(each, f"links[{index}]") for index, each in enumerate(top.array("links"))])


def device_of(raw: Mapping[str, Any]) -> DeviceCosts:
    """The opposite of `device_values`."""
    return _read_device(JsonFields(raw, "", _keys(DeviceCosts)), "")


def link_of(raw: Mapping[str, Any], where: str = "link") -> LinkCost:
    """The opposite of `link_values`."""
    link = JsonFields(raw, where, ("from", "to", "bytes", "seconds"))
    values = link.text("from"), link.text("to"), link.counts("bytes"), link.numbers("seconds", most=MAX_SECONDS)
    try:
        return LinkCost(*values)
    except ValueError as error:
        raise link.error(str(error)) from None


def _keys(kind: type[Any]) -> tuple[str, ...]:
    return tuple(field.name for field in fields(kind))


def _read_device(device: JsonFields, prefix: str) -> DeviceCosts:
    conditions = _read_conditions(JsonFields(device["conditions"], f"{prefix}conditions", _keys(Conditions)))
    costs = tuple(_read_cost(cost, f"{prefix}block {index}") for index, cost in enumerate(device.array("costs")))
    if not costs:
        raise device.error("no 'costs' in it")
    cores = data = None
    if "cores" in device:
        shared = JsonFields(device["cores"], f"{prefix}cores", _keys(SharedCores))
        rate = shared.number("reduce_bytes_per_s", most=LARGEST_COUNT)
        cores = SharedCores(shared.number("spread", most=MAX_SPREAD), rate)
    if "data" in device:
        data = _read_data(JsonFields(device["data"], f"{prefix}data", _keys(ProfiledData)), len(conditions.shapes))
    host = device.text("host") if "host" in device else ""
    return DeviceCosts(conditions, costs, host, device.optional_count("memory_bytes"), cores, data)


def _read_conditions(given: JsonFields) -> Conditions:
    inputs = re.sub(r"(?<=\d) *[xX\u00d7] *(?=\d)", "x", given.text("inputs"))
    shapes = len(inputs) <= 10_000 and all(re.fullmatch(r"([0-9]{1,12}(x[0-9]{1,12})*)?", s) for s in inputs.split(" "))
    if not shapes or any(prod(shape) > MAX_SAMPLE_SIZE for shape in shapes_of(inputs)):
        raise given.error(f"inputs is {quoted(inputs)}, expected the shape of a sample, such as '3x32x32'")
    return Conditions(given.text("model"), given.count("batch"), inputs, given.text("device"), given.text("precision"))


def _read_data(given: JsonFields, num_inputs: int) -> ProfiledData:
    dtypes = tuple(map(str, given.array("dtypes")))
    if len(dtypes) != num_inputs:
        raise given.error(f"{len(dtypes)} dtypes for {num_inputs} inputs")
    places = given.optional_count("places") or 0
    return ProfiledData(dtypes, given.optional_count("num_classes"), given.optional_count("vocab_size"), places)


def _read_cost(raw: Any, where: str) -> BlockCost:
    if isinstance(raw, dict) and isinstance(raw.get("name"), str):
        where += f", {quoted(raw['name'])}"
    cost = JsonFields(raw, where, _keys(BlockCost))
    return BlockCost(
        cost.text("name"),
        cost.number("forward_s", most=MAX_SECONDS),
        cost.number("backward_s", most=MAX_SECONDS),
        cost.count("output_bytes"),
        cost.count("parameter_bytes"),
        cost.optional_count("activation_bytes"),
        cost.optional_count("workspace_bytes"),
        cost.optional_count("largest_bytes") or 0,
        cost.number("update_s", most=MAX_SECONDS) if "update_s" in cost else 0.0,
    )
