"""Read and write profile files: the cost of each block on each kind of device, and message times between hosts.

    {"format": 2,
     "conditions": {"model": "resnet18", "batch": 32, "inputs": "3x32x32", "device": "cpu", "precision": "float32"},
     "costs": [{"name": "stem", "forward_s": 0.002, "backward_s": 0.004, "output_bytes": 8388608,
                "parameter_bytes": 7424, "activation_bytes": 25166336, "workspace_bytes": 16784640,
                "largest_bytes": 6912, "update_s": 0.0001}, ...],
     "host": "w0", "memory_bytes": 67430612992, "cores": {"spread": 0.06, "reduce_bytes_per_s": 9e8},
     "data": {"dtypes": ["float32"], "num_classes": 10},
     "devices": [{"conditions": {...}, "costs": [...], "host": "w1", "gpus": [0, 2]}],
     "links": [{"from": "w0", "to": "w1", "bytes": [1, 1048576], "seconds": [0.0001, 0.009]}]}

"conditions" and "costs" describe the first device, and are enough. `heturun profile` and --profile write the file;
`heturun simulate` and `heturun plan` read it. A file without "format" has format 1, which lacks only "data".
Unknown keys and negative numbers are refused. Without "gpus", a host's kinds of device are taken in the file's order.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from itertools import pairwise
from math import isfinite, prod
from pathlib import Path
from typing import Annotated, Any

import msgspec

from pipeline.core.activation_compression import compressed_share
from pipeline.core.io.atomic_write import atomic_replace
from pipeline.core.io.records import Share, convert, read_record
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.io.text_files import UnreadableFile, read_text
from pipeline.core.limits import quoted
from pipeline.errors import UserError

FORMAT = 2
MAX_SPREAD = 2
MAX_SECONDS = 1e6  # longest time of one block or one message
MAX_SAMPLE_SIZE = 10**12  # most elements in one input of one sample


Seconds = Annotated[float, msgspec.Meta(le=MAX_SECONDS)]


@dataclass(frozen=True)
class BlockCost:
    """Measured cost of one block: seconds per micro-batch, and sizes in bytes.

    Attributes:
        activation_bytes: what autograd saves for one micro-batch, including the block's outputs but not its inputs, so
            that the values of consecutive blocks add up. None if the file does not have it.
        workspace_bytes: further temporary memory, including gradients. None if the file does not have it.
        largest_bytes: the size of the largest trained parameter.
        update_s: the optimiser step for the block's parameters, once per update.
        frozen_bytes: the part of `parameter_bytes` that is not trained, and so not averaged. None if there is none.
        output_float32, output_float16: the shares of `output_bytes` in large tensors of float32 and of 16-bit floats,
            which --activation-compression shrinks. Without them, all of the output counts as float32.
        launch_s: on a GPU, the host's time to launch the forward and the backward, whatever the batch.
        trained_float16: the share of the trained bytes that is in 16-bit floats. None if there is none.
    """

    name: str
    forward_s: Seconds
    backward_s: Seconds
    output_bytes: int
    parameter_bytes: int
    activation_bytes: int | None = None
    workspace_bytes: int | None = None
    largest_bytes: int = 0
    update_s: Seconds = 0.0
    frozen_bytes: int | None = None
    output_float32: Share | None = None
    output_float16: Share | None = None
    launch_s: Seconds | None = None
    trained_float16: Share | None = None

    @property
    def trained_bytes(self) -> int:
        return self.parameter_bytes - (self.frozen_bytes or 0)

    def sent_bytes(self, compression: str | None) -> int:
        """Return the size of the block's output under this --activation-compression."""
        if compression is None:
            return self.output_bytes
        half = self.output_float16 or 0.0
        wide = 1 - half if self.output_float32 is None else min(self.output_float32, 1 - half)
        return round(self.output_bytes * compressed_share(compression, wide=wide, half=half))


@dataclass(frozen=True)
class TiedSize:
    """A tied parameter, which counts in the `parameter_bytes` of its first user (`owner`) and of a block with a copy.

    Attributes:
        borrower: the block with the copy.
        name: the parameter's name, the same in the entries of all its copies.
        frozen: the parameter is not trained, and so not sent.
    """

    owner: str
    borrower: str
    nbytes: int
    name: str = ""
    frozen: bool = False


@dataclass(frozen=True)
class Conditions:
    """The conditions under which a profile was measured; it is valid only for these.

    Attributes:
        channels_last: the blocks ran in that memory format. For the other format, the times are only a guess.
    """

    model: str
    batch: int
    inputs: str  # input shapes of the first block, without the batch dimension, e.g. "3x32x32"
    device: str
    precision: str
    channels_last: bool = False

    @property
    def shapes(self) -> tuple[tuple[int, ...], ...]:
        """The shape of each input. Single spaces separate the shapes in `inputs`, where a scalar's shape is empty.

        >>> Conditions("m", 1, "3x8x8  4", "cpu", "float32").shapes
        ((3, 8, 8), (), (4,))
        """
        return shapes_of(self.inputs)


def shapes_of(inputs: str) -> tuple[tuple[int, ...], ...]:
    """Parse `Conditions.inputs`."""
    return tuple(tuple(map(int, shape.split("x"))) if shape else () for shape in inputs.split(" "))


@dataclass(frozen=True)
class ProfiledData:
    """Properties of the data set that are needed to rebuild the model without the data.

    Attributes:
        dtypes: the dtype of each input, such as "float32".
        places: the number of parallel text streams for a stateful language model, else 0.
        tied: the tied parameters of a model that the settings alone cannot rebuild; None for any other model.
        batch_size: the batch size of one pipeline, which a script may compute.
    """

    dtypes: tuple[str, ...]
    num_classes: int | None = None
    vocab_size: int | None = None
    places: int = 0
    tied: tuple[TiedSize, ...] | None = None
    batch_size: int | None = None


@dataclass(frozen=True)
class SharedCores:
    """Interference between workers that share the CPU cores of one host.

    Attributes:
        spread: the relative standard deviation of their times for the same work at the same moment.
        reduce_bytes_per_s: each worker's all-reduce throughput; the reduction competes with the backward for cores.
    """

    spread: float
    reduce_bytes_per_s: float

    def __post_init__(self) -> None:
        if not 0 <= self.spread <= MAX_SPREAD or not self.reduce_bytes_per_s > 0:
            raise ValueError(
                f"`spread` must be between 0 and {MAX_SPREAD}, and `reduce_bytes_per_s` must be positive; got {self}"
            )


@dataclass(frozen=True)
class DeviceCosts:
    """The cost of every block, in order, on one device.

    Attributes:
        host: the device's host; "" if unknown.
        memory_bytes: the memory of the GPU, or of the host for a CPU.
        cores: present if several workers were measured on the same cores.
        gpus: the indices of the GPUs of this kind, on a host with several kinds of device. Older files lack them.
    """

    conditions: Conditions
    costs: tuple[BlockCost, ...]
    host: str = ""
    memory_bytes: int | None = None
    cores: SharedCores | None = None
    data: ProfiledData | None = None
    gpus: tuple[int, ...] = ()


@dataclass(frozen=True)
class LinkCost:
    """Transfer times from one host to another: `seconds[i]` for a message of `sizes[i]` bytes, in increasing size."""

    source: str
    target: str
    sizes: tuple[int, ...]
    seconds: tuple[Seconds, ...]

    def __post_init__(self) -> None:
        if not self.sizes or len(self.sizes) != len(self.seconds):
            counts = f"{len(self.sizes)} sizes and {len(self.seconds)} times"
            raise ValueError(f"a link needs at least one message size, and a transfer time for each size; got {counts}")
        if self.sizes[0] < 1 or any(a >= b for a, b in pairwise(self.sizes)):
            raise ValueError(
                f"a link's message sizes must increase, starting at 1 byte or more; got {quoted(self.sizes)}"
            )
        if not all(isfinite(seconds) and seconds > 0 for seconds in self.seconds):
            raise ValueError(f"a link's transfer times must be positive and finite; got {quoted(self.seconds)}")

    def time_s(self, num_bytes: float) -> float:
        """Return the seconds for a message of any size, by linear interpolation.

        Below the smallest measured size the time is constant; above the largest it is proportional to the size.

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
    """A model's block costs and their conditions on the first device, and optionally on others.

    Attributes:
        devices: further devices, of another kind or on another host.
        links: transfer times between hosts, one entry per direction.
    """

    conditions: Conditions
    costs: tuple[BlockCost, ...]
    devices: tuple[DeviceCosts, ...] = ()
    links: tuple[LinkCost, ...] = ()
    host: str = ""
    memory_bytes: int | None = None
    cores: SharedCores | None = None
    data: ProfiledData | None = None
    gpus: tuple[int, ...] = ()

    @property
    def all_devices(self) -> tuple[DeviceCosts, ...]:
        """The first device, followed by `devices`."""
        first = DeviceCosts(self.conditions, self.costs, self.host, self.memory_bytes, self.cores, self.data, self.gpus)
        return (first, *self.devices)

    def link(self, source: str, target: str) -> LinkCost | None:
        """Return the link from `source` to `target`, else the reverse one; None if neither was measured."""
        by_hosts = {(link.source, link.target): link for link in self.links}
        return by_hosts.get((source, target)) or by_hosts.get((target, source))


def profile_of(devices: Sequence[DeviceCosts], links: Sequence[LinkCost] = ()) -> Profile:
    """Combine one or more devices and their links into a profile."""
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
        first.gpus,
    )


def save_profile(path: Path, profile: Profile) -> None:
    """Write the profile as JSON, atomically.

    Raises:
        UserError: the file cannot be written.
    """
    with atomic_replace(f"profile {path}", path) as temporary:
        temporary.write_text(json.dumps(profile_values(profile), indent=1) + "\n", encoding="utf-8")


def read_profile_file(path: Path) -> Profile:
    """Read a profile without checking its conditions.

    Raises:
        UserError: the file is missing, is not a profile, or has a newer format.
    """
    try:
        text = read_text(path, option="profile")
    except UnreadableFile as error:
        remedy = f"create it with: heturun profile --out {path} -- python3 train_resnet.py ..."
        raise UserError(f"cannot read profile {path}: {error.reason}; {remedy}") from error
    try:
        return parse_profile_values(parse_json(text, unique_keys=True))
    except UserError as error:
        raise UserError(f"profile {path} {error}") from None
    except ValueError as error:
        raise UserError(f"{path} is not a profile ({error}); fix it, or delete it to measure a new one") from error


def profile_values(profile: Profile) -> dict[str, Any]:
    """Convert a profile to JSON values, omitting what was not measured."""
    first, *others = (device_values(device) for device in profile.all_devices)
    links = list(map(link_values, profile.links))
    return {"format": FORMAT} | first | ({"devices": others} if others else {}) | ({"links": links} if links else {})


def link_values(link: LinkCost) -> dict[str, Any]:
    """Convert a link to JSON values."""
    return {"from": link.source, "to": link.target, "bytes": list(link.sizes), "seconds": list(link.seconds)}


def device_values(device: DeviceCosts) -> dict[str, Any]:
    """Convert a device's costs to JSON values."""
    costs = [{key: value for key, value in asdict(cost).items() if value is not None} for cost in device.costs]
    known: dict[str, Any] = {
        "host": device.host,
        "gpus": list(device.gpus),
        "memory_bytes": device.memory_bytes,
        "cores": device.cores and asdict(device.cores),
    }
    if device.data is not None:
        data = asdict(device.data) | {"dtypes": list(device.data.dtypes)}
        data["tied"] = None if data["tied"] is None else list(data["tied"])
        known["data"] = {key: value for key, value in data.items() if value is not None}
    conditions = asdict(device.conditions)
    if not device.conditions.channels_last:
        del conditions["channels_last"]
    return {"conditions": conditions, "costs": costs} | {key: known[key] for key in known if known[key]}


def parse_profile_values(raw: Mapping[str, Any]) -> Profile:
    """Parse the result of `profile_values`.

    Raises:
        UserError: the format is newer than this version reads.
        ValueError: the values are not a profile; the message names the invalid entry.
    """
    number = raw.get("format", 1) if isinstance(raw, dict) else 1  # first, since a newer format may have any keys
    if type(number) is not int or number < 1:
        raise ValueError(f"format is {quoted(number)}, expected a whole number from 1 to {FORMAT}")
    if number > FORMAT:
        raise UserError(
            f"has format {quoted(number)}, and this version of heturun reads formats up to {FORMAT}; "
            "upgrade heturun, or measure again"
        )
    if isinstance(raw, dict):
        raw = {key: value for key, value in raw.items() if key != "format"}
    devices = partial(_read_each, "devices", device_of)
    return _read_device(Profile, raw, "", devices=devices, links=partial(_read_each, "links", link_of))


def device_of(raw: Mapping[str, Any], where: str = "") -> DeviceCosts:
    """Parse the result of `device_values`."""
    return _read_device(DeviceCosts, raw, where)


def link_of(raw: Mapping[str, Any], where: str = "link") -> LinkCost:
    """Parse the result of `link_values`."""
    return read_record(LinkCost, raw, where, renamed={"source": "from", "target": "to", "sizes": "bytes"})


def _read_each(key: str, read: Callable[[Any, str], Any], raw: Any) -> tuple[Any, ...]:
    return tuple(read(element, f"{key}[{index}]") for index, element in enumerate(convert(key, raw, list)))


def _read_device[Device: (DeviceCosts, Profile)](kind: type[Device], raw: Any, where: str, **readers: Any) -> Device:
    tied = partial(_read_each, "tied", partial(read_record, TiedSize))
    device = read_record(
        kind,
        raw,
        where,
        conditions=lambda conditions: read_record(Conditions, conditions, "conditions", inputs=_read_inputs),
        costs=_read_costs,
        cores=lambda cores: read_record(SharedCores, cores, "cores"),
        data=lambda data: read_record(ProfiledData, data, "data", tied=tied),
        **readers,
    )
    num_inputs = len(device.conditions.shapes)
    if device.data is not None and len(device.data.dtypes) != num_inputs:
        problem = f"{len(device.data.dtypes)} dtypes for {num_inputs} inputs, expected one per input"
        raise ValueError(f"{where} data: {problem}".lstrip())
    return device


def _read_inputs(raw: Any) -> str:
    inputs = re.sub(r"(?<=\d) *[xX\u00d7] *(?=\d)", "x", str(raw))
    shapes = len(inputs) <= 10_000 and all(re.fullmatch(r"([0-9]{1,12}(x[0-9]{1,12})*)?", s) for s in inputs.split(" "))
    if not shapes or any(prod(shape) > MAX_SAMPLE_SIZE for shape in shapes_of(inputs)):
        raise ValueError(f"inputs is {quoted(inputs)}, expected the shape of a sample, such as '3x32x32'")
    return inputs


def _read_costs(raw: Any) -> tuple[BlockCost, ...]:
    costs = []
    for index, cost in enumerate(convert("costs", raw, list)):
        where = f"block {index}"
        if isinstance(cost, dict) and isinstance(cost.get("name"), str):
            where += f", {quoted(cost['name'])}"
        costs.append(read_record(BlockCost, cost, where))
    if not costs:
        raise ValueError("costs is empty, expected one entry per block")
    return tuple(costs)
