"""Placement: a table of devices, its stages and pipelines, and the rank of every worker.

    pipe_2_2 = [[rgpu("w0", 0), rgpu("w1", 0)],     row = stage, column = pipeline
                [rgpu("w0", 1), rgpu("w1", 1)]]

                   pipeline 0     pipeline 1        rank = pipeline * num_stages + stage
        stage 0    w0:gpu0  0     w1:gpu0  2
        stage 1    w0:gpu1  1     w1:gpu1  3

Equal adjacent rows are one stage that holds both rows' blocks. Pipelines of unequal depth are written one by one, and
their ranks are consecutive in the same way:

    mixed = pipelines([rgpu("w0", 0)], [rgpu("w1", 0), rgpu("w1", 1), rgpu("w1", 2)])
"""

import json
import re
import socket
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate, groupby, pairwise
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, override

from pipeline.core.io.formatting import plural
from pipeline.core.io.safe_parse import parse_json
from pipeline.core.limits import MAX_WORKERS, shorten
from pipeline.core.plugins import find, run
from pipeline.errors import UserError

LOCAL = "localhost"
DEFAULT_FILE = "device_list.py"
DEFAULT_NAME = "my_device"
_SHAPE = re.compile(r"([1-9][0-9]*)x([1-9][0-9]*)")  # stages x pipelines
_DEPTHS = re.compile(r"[1-9][0-9]*(\+[1-9][0-9]*)+")  # the number of stages in each pipeline
_MISSPELT_SHAPE = re.compile(r"[(\[]?[1-9][0-9]*(( *[,xX*\u00d7] *| +)[1-9][0-9]*)+[)\]]?")  # such as 2,1


class Place(NamedTuple):
    """A worker's position in the layout, and its host."""

    pipeline: int
    stage: int
    host: str


@dataclass(frozen=True)
class Device:
    """A GPU or CPU of a host, printed as "w0:gpu3". `shared` allows several workers on this GPU."""

    host: str
    kind: str  # "gpu" or "cpu"
    index: int
    shared: bool = field(default=False, compare=False)

    def __post_init__(self) -> None:
        if not isinstance(self.host, str) or not self.host:
            raise UserError(f"invalid device host {self.host!r}: expected a host name, as in rgpu('w0', 0)")
        if isinstance(self.index, bool) or not isinstance(self.index, int) or self.index < 0:
            raise UserError(
                f"device {self.index!r} of {self.host}: expected a whole number of at least 0, as in gpu(0)"
            )

    @override
    def __str__(self) -> str:
        return f"{self.host}:{self.kind}{self.index}"


def gpu(index: int, *, shared: bool = False) -> Device:
    """GPU `index` of the only host."""
    return Device(LOCAL, "gpu", index, shared)


def cpu(index: int) -> Device:
    """A CPU worker of the only host; any number of workers may have the same index."""
    return Device(LOCAL, "cpu", index)


def rgpu(host: str, index: int, *, shared: bool = False) -> Device:
    """GPU `index` of a host of the cluster file."""
    return Device(host, "gpu", index, shared)


def rcpu(host: str, index: int) -> Device:
    """A CPU worker of a host of the cluster file."""
    return Device(host, "cpu", index)


class PipelineList(tuple[tuple[Device, ...], ...]):
    """The result of `pipelines`; its type distinguishes it from a table of rows."""


def pipelines(*devices: Sequence[Device]) -> PipelineList:
    """A layout written pipeline by pipeline, each as the devices of its stages; the depths may differ."""
    if not _is_table(devices):
        raise UserError(
            f"pipelines{shorten(repr(devices))}: expected a list of devices for each pipeline, as in "
            "pipelines([gpu(0)], [gpu(1), gpu(2)])"
        )
    return PipelineList(map(tuple, devices))


class Worker(NamedTuple):
    """One process of the job; `local_rank` is its index among the job's processes on the same host."""

    rank: int
    pipeline: int
    stage: int
    device: Device
    local_rank: int


@dataclass(frozen=True)
class Placement:
    """A named layout. Its `rows` are as written, one or several equal rows per stage; its columns are pipelines.

    `siblings` are the other layouts of the same file, so that an error can suggest one that fits. `listed_depths` is
    set by `of_pipelines`; a row then has a device for each pipeline that is deep enough, and no rows are merged.

    Raises:
        UserError: no rows, rows of unequal length, or two workers on a GPU without `shared=True`.
    """

    name: str
    rows: tuple[tuple[Device, ...], ...]
    siblings: tuple[Placement, ...] = field(default=(), compare=False, repr=False)
    listed_depths: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        _check_shape(self)
        _check_shared(self)

    @staticmethod
    def of_pipelines(name: str, devices: Sequence[Sequence[Device]]) -> Placement:
        """Return the layout with these devices in each pipeline."""
        depths = tuple(map(len, devices))
        rows = tuple(tuple(column[s] for column in devices if s < len(column)) for s in range(max(depths, default=0)))
        return Placement(name, rows, listed_depths=depths)

    @property
    def is_shape(self) -> bool:
        """Whether this is a shape such as 2x2 or 1+3, whose devices `--device` chooses, and not from a file."""
        return is_shape(self.name)

    @property
    def stages(self) -> tuple[tuple[Device, ...], ...]:
        """The rows after merging equal adjacent ones."""
        return self.rows if self.listed_depths else tuple(row for row, _ in groupby(self.rows))

    @property
    def rows_per_stage(self) -> tuple[int, ...]:
        """The number of written rows that were merged into each stage."""
        return (1,) * self.num_stages if self.listed_depths else self.rows_of(0)

    def rows_of(self, pipeline: int) -> tuple[int, ...]:
        """Return the `rows_per_stage` of one pipeline."""
        if self.listed_depths:
            return (1,) * self.depths[pipeline]
        return tuple(len(list(same)) for _, same in groupby(self.rows))

    @cached_property
    def depths(self) -> tuple[int, ...]:
        """The number of stages of each pipeline."""
        return self.listed_depths or (len(self.stages),) * self.num_pipelines

    @cached_property
    def pipelines(self) -> tuple[tuple[Device, ...], ...]:
        """The devices of each pipeline, by stage."""
        rows = [iter(row) for row in self.stages]
        return tuple(tuple(next(row) for row in rows[:depth]) for depth in self.depths)

    @property
    def is_rectangle(self) -> bool:
        """Whether all pipelines have the same depth."""
        return len(set(self.depths)) == 1

    @property
    def num_stages(self) -> int:
        """The depth of all pipelines; raises `UserError` unless the layout `is_rectangle`."""
        if not self.is_rectangle:
            raise UserError(
                f"layout {self.name} has pipelines of unequal depth, which this command does not support; choose a "
                "layout such as 2x2"
            )
        return self.depths[0]

    @property
    def shape_text(self) -> str:
        """The depths and the number of pipelines, for messages."""
        pipelines = plural(len(self.depths), "pipeline")
        if self.is_rectangle:
            return f"{plural(self.depths[0], 'stage')} x {pipelines}"
        return f"{pipelines} of {depths_text(self.depths)} stages"

    @property
    def num_pipelines(self) -> int:
        return len(self.rows[0])

    @property
    def size(self) -> int:
        """The number of workers in the job."""
        return sum(self.depths)

    @property
    def hosts(self) -> tuple[str, ...]:
        """Every host, in the order of first mention."""
        return tuple(dict.fromkeys(device.host for row in self.rows for device in row))

    def workers(self) -> tuple[Worker, ...]:
        """Return all workers in rank order: the stages of pipeline 0, then of pipeline 1, and so on."""
        seen = Counter[str]()
        workers: list[Worker] = []
        for pipeline, devices in enumerate(self.pipelines):
            for stage, device in enumerate(devices):
                workers.append(Worker(len(workers), pipeline, stage, device, seen[device.host]))
                seen[device.host] += 1
        return tuple(workers)

    def ranks_of(self, pipeline: int) -> range:
        """Return the ranks of a pipeline, by stage."""
        return self._ranks[pipeline]

    @cached_property
    def _ranks(self) -> tuple[range, ...]:
        return _consecutive(self.depths)

    def alone(self, pipeline: int) -> Placement:
        """Return the layout that has only this pipeline."""
        return Placement.of_pipelines(self.name, [self.pipelines[pipeline]])

    def with_devices(self, devices: Sequence[Device]) -> Placement:
        """Return the same layout with rank r on `devices[r]`."""
        moved = Placement.of_pipelines(self.name, [[devices[rank] for rank in ranks] for ranks in self._ranks])
        if self.listed_depths:
            return moved
        rows = (row for row, count in zip(moved.rows, self.rows_per_stage, strict=True) for _ in range(count))
        return Placement(self.name, tuple(rows))

    def on_cluster(self, hosts: Sequence[str]) -> Placement:
        """Return the layout with `localhost` replaced by the cluster's host, if the cluster has only one host."""
        if len(hosts) != 1 or LOCAL not in self.hosts:
            return self
        rows = tuple(tuple(replace(d, host=hosts[0]) if d.host == LOCAL else d for d in row) for row in self.rows)
        return replace(self, rows=rows)

    def to_json(self) -> str:
        rows = [[[d.host, d.kind, d.index, d.shared] for d in row] for row in self.rows]
        listed = {"depths": self.listed_depths} if self.listed_depths else {}
        return json.dumps({"name": self.name, "rows": rows, **listed})

    @staticmethod
    def from_json(text: str) -> Placement:
        """The inverse of `to_json`; raises `ValueError` for other text."""
        values = parse_json(text)
        rows = tuple(tuple(Device(*device) for device in row) for row in values["rows"])
        return Placement(values["name"], rows, listed_depths=tuple(values.get("depths", ())))


class AvailableDevice(NamedTuple):
    """A device that the planner may use, as in the cluster file; `speed` is relative to the profiled device."""

    device: Device
    name: str = ""
    memory_gb: float | None = None
    speed: float | None = None


class HostLimits(NamedTuple):
    """A host's capacity according to the cluster file or -w.

    Attributes:
        gpus: the number of GPUs; None if not specified.
        raised: the advice on adding workers, to which an error message appends the number.
    """

    workers: int
    gpus: int | None = None
    raised: str = "set its workers to"


def load_placement(spec: str | None, *, directory: Path) -> Placement:
    """Load the layout that `--placement` names.

    Args:
        spec: None (`my_device` of device_list.py), NAME (in device_list.py), FILE.py:NAME, FILE.py (its `my_device`),
            or a shape such as 2x3: 2 stages x 3 pipelines on this machine, on CPUs unless `--device` says otherwise.
            The shape 1+3 is a pipeline of one stage and a pipeline of three stages.
        directory: the location of device_list.py; also searched for FILE.py, after the current directory.

    Raises:
        UserError: the file or name is missing, the file raises, or the value is not a table of devices.
    """
    shape = _SHAPE.fullmatch(spec or "")
    if shape is not None:
        _check_size(f"--placement {shorten(shape[0])}", float(shape[1]) * float(shape[2]))
        return grid(int(shape[1]), int(shape[2]))
    if spec is not None and _DEPTHS.fullmatch(spec):
        _check_size(f"--placement {shorten(spec)}", sum(map(float, spec.split("+"))))
        return of_depths([int(depth) for depth in spec.split("+")])
    if spec is not None and _MISSPELT_SHAPE.fullmatch(spec):
        numbers = re.findall("[0-9]+", spec)
        as_shape = f"{'x'.join(numbers)} (stages x pipelines) or " if len(numbers) == 2 else ""
        raise UserError(f"--placement {spec}: expected {as_shape}{'+'.join(numbers)} (stages in each pipeline)")
    path, name = _locate(spec, directory)
    tables = _run_device_list(path)
    source = f"--placement {spec}" if spec else f"layout {name}"
    layouts = {key: value for key, value in tables.items() if not key.startswith("_") and _is_table(value)}
    if name not in tables:
        raise UserError(f"{source}: {path} does not define {name}; it defines {', '.join(layouts) or 'no layouts'}")
    if not _is_table(tables[name]):
        raise UserError(
            f"{source}: {name} in {path} is not a table of devices; write rows of devices, as in [[gpu(0)]]"
        )
    _check_size(source, sum(map(len, tables[name])))
    canonical_name = next((key for key, value in layouts.items() if value is tables[name]), name)
    siblings = tuple(
        _valid(key, table) for key, table in layouts.items() if key not in (canonical_name, name, DEFAULT_NAME)
    )
    return replace(_as_layout(canonical_name, tables[name]), siblings=tuple(filter(None, siblings)))


def _run_device_list(path: Path) -> dict[str, Any]:
    """Run a file of layouts, which may import its devices from `hetu`, as SDPipe's does."""
    hetu = ModuleType("hetu")
    vars(hetu).update(cpu=cpu, gpu=gpu, rcpu=rcpu, rgpu=rgpu, ndarray=hetu)
    try:
        return run(path, modules={"hetu": hetu, "hetu.ndarray": hetu})
    except UserError as error:
        if not isinstance(error.__cause__, ValueError | IndexError) or b"gethostname" not in path.read_bytes():
            raise
        raise UserError(
            f"{error}; the file reads this machine's host name, {socket.gethostname()}, but SDPipe's device list "
            "expects a name like w0; hard-code the host names in the file, or pass --placement 2x2 to run locally"
        ) from error


def is_shape(spec: str) -> bool:
    """Return whether a value of --placement is a shape such as 2x2 or 1+3."""
    return bool(_SHAPE.fullmatch(spec) or _DEPTHS.fullmatch(spec))


def depths_text(depths: Sequence[int]) -> str:
    """Return the stages of the pipelines as "1+3", or as "2" if all have two."""
    return str(depths[0]) if len(set(depths)) == 1 else "+".join(map(str, depths))


def of_depths(depths: Sequence[int], device: Callable[[int], Device] = cpu) -> Placement:
    """Return the layout of a shape such as "1+3" on this machine, or a `grid` if the depths are equal."""
    if len(set(depths)) == 1:
        return grid(depths[0], len(depths), device)
    return Placement.of_pipelines(depths_text(depths), [list(map(device, ranks)) for ranks in _consecutive(depths)])


def _consecutive(lengths: Sequence[int]) -> tuple[range, ...]:
    return tuple(range(*ends) for ends in pairwise(accumulate(lengths, initial=0)))


def grid(stages: int, pipelines: int, device: Callable[[int], Device] = cpu) -> Placement:
    """Return the layout of a shape such as "2x3" on this machine; a pipeline's stages get consecutive devices."""
    rows = tuple(tuple(device(stages * pipeline + stage) for pipeline in range(pipelines)) for stage in range(stages))
    return Placement(f"{stages}x{pipelines}", rows)


def spread(shape: Placement, workers: Mapping[str, int]) -> Placement:
    """Return a shape on hosts with these numbers of workers, which it fills in order.

    Each pipeline stays on one host, unless the shape fits only if pipelines span hosts.

    Raises:
        UserError: the hosts have too few workers.
    """
    if shape.size > sum(workers.values()):
        raise UserError(
            f"layout {shape.name}: needs {shape.size} workers, but the cluster file's hosts have "
            f"{sum(workers.values())}; use a smaller --placement, or add hosts or workers to that file"
        )
    slots = [rcpu(host, index) for host, number in workers.items() for index in range(number)]
    devices: list[Device] = []
    used = Counter[str]()
    for depth in shape.depths:
        with_room = [host for host in workers if used[host] + depth <= workers[host]]
        if not with_room:
            return shape.with_devices(slots)
        host = with_room[0]
        devices += [rcpu(host, used[host] + stage) for stage in range(depth)]
        used[host] += depth
    return shape.with_devices(devices)


def shape_gpu_index(option: str, local_rank: int, *, workers: int, gpus: int) -> int | None:
    """Return the GPU that `--device option` gives one of a host's `workers` in a shape, or None for the CPU.

    >>> [shape_gpu_index(option, 3, workers=4, gpus=2) for option in ("cpu", "cuda", "auto")]
    [None, 1, None]
    """
    if option == "cpu" or gpus < (workers if option == "auto" else 1):
        return None
    return local_rank % gpus


def check(placement: Placement, hosts: Mapping[str, HostLimits]) -> None:
    """Raise `UserError` if the cluster's hosts cannot hold the layout."""
    problem = _fit_problem(placement, hosts)
    if problem is None:
        return
    fitting = [layout.name for layout in placement.siblings if _fit_problem(layout, hosts) is None]
    choose = f", or set --placement to a layout that fits: {', '.join(fitting)}" if fitting else ""
    raise UserError(f"layout {placement.name}: {problem}{choose}")


def _fit_problem(placement: Placement, hosts: Mapping[str, HostLimits]) -> str | None:
    """Return why the hosts cannot hold the layout, or None."""
    placement = placement.on_cluster(tuple(hosts))
    unknown = [host for host in placement.hosts if host not in hosts]
    if unknown:
        return f"host {unknown[0]} is not in the cluster file, which has {', '.join(hosts)}; add it there"
    needed = Counter(worker.device.host for worker in placement.workers())
    for host, number in needed.items():
        if number > hosts[host].workers:
            return f"needs {number} workers on {host}, which has {hosts[host].workers}; {hosts[host].raised} {number}"
    return _missing_gpu(placement, hosts)


def _missing_gpu(placement: Placement, hosts: Mapping[str, HostLimits]) -> str | None:
    for device in (device for row in placement.rows for device in row):
        gpus = hosts[device.host].gpus
        if device.kind == "gpu" and gpus is not None and device.index >= gpus:
            have = f"gpus: {gpus} (gpu0 to gpu{gpus - 1})" if gpus else "gpus: 0"
            return f"uses {device}, but the cluster file lists {device.host} with {have}; correct one of them"
    return None


def _check_size(given: str, devices: float) -> None:
    if devices > MAX_WORKERS:
        raise UserError(f"{given}: exceeds the limit of {MAX_WORKERS:,} workers; use fewer stages or pipelines")


def _check_shape(placement: Placement) -> None:
    if not placement.rows or not placement.rows[0]:
        raise UserError(f"layout {placement.name} is empty; write rows of devices, as in [[gpu(0)]]")
    first = len(placement.rows[0])
    depths = placement.listed_depths
    if depths:
        widths = [sum(depth > stage for depth in depths) for stage in range(len(placement.rows))]
        if min(depths) < 1 or sum(widths) != sum(depths) or widths != list(map(len, placement.rows)):
            raise UserError(f"layout {placement.name}: expected a device for every stage of every pipeline")
        return
    for number, row in enumerate(placement.rows):
        if len(row) != first:
            raise UserError(
                f"layout {placement.name}: row {number} has {len(row)} devices and row 0 has {first}; "
                "a row is a stage and needs one device for every pipeline; for unequal depths write "
                "pipelines([a], [b, c])"
            )


def _check_shared(placement: Placement) -> None:
    devices = [device for row in placement.stages for device in row if device.kind == "gpu"]
    uses = Counter(devices)
    for device in devices:
        if uses[device] > 1 and not device.shared:
            call = f"gpu({device.index}" if device.host == LOCAL else f"rgpu({device.host!r}, {device.index}"
            raise UserError(
                f"layout {placement.name}: {device} is used by {uses[device]} workers; to share it, write {call}, "
                "shared=True) for each of them"
            )


def _locate(spec: str | None, directory: Path) -> tuple[Path, str]:
    """Return the file and the variable name that `spec` refers to."""
    directories: tuple[Path, ...] = (Path(), directory)
    if spec is not None and spec.endswith(".py"):
        file = spec
        name = DEFAULT_NAME
    elif spec is not None and ":" in spec:
        file, _, name = spec.rpartition(":")
    else:
        file = DEFAULT_FILE
        name = DEFAULT_NAME if spec is None else spec
        directories = (directory,)
    source = f"--placement {spec}" if spec else "no --placement"
    return find(file, directories, given=source, option="--placement"), name


def _is_table(value: object) -> bool:
    if not isinstance(value, list | tuple) or not value:
        return False
    return all(isinstance(row, list | tuple) and row and all(isinstance(d, Device) for d in row) for row in value)


def _as_layout(name: str, table: Sequence[Sequence[Device]]) -> Placement:
    if isinstance(table, PipelineList):
        return Placement.of_pipelines(name, table)
    return Placement(name, tuple(tuple(row) for row in table))


def _valid(name: str, table: Sequence[Sequence[Device]]) -> Placement | None:
    """Return the table as a layout to suggest, or None if it is invalid."""
    try:
        return _as_layout(name, table)
    except UserError:
        return None
