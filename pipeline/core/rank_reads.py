"""Record which code of a worker's program reads its rank or the number of ranks. Does not import torch.

Data that the program has divided by such a number look healthy on each rank. Recording changes no value. The records
drive the checks of `core/hidden_rank.py`, of a stream, and of `api/own_batches.py`, of a loop's own loader.
"""

import inspect
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, wraps
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, NamedTuple

from pipeline.core import patches
from pipeline.core.import_hooks import when_imported
from pipeline.core.system_calls import memfd_create
from pipeline.errors import UserError

GLOBAL_RANK_VARIABLES = frozenset({
    "RANK", "SLURM_PROCID", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK", "MV2_COMM_WORLD_RANK",
})  # fmt: skip
RANK_VARIABLES = GLOBAL_RANK_VARIABLES | {
    "LOCAL_RANK", "GROUP_RANK", "NODE_RANK", "ROLE_RANK", "SLURM_LOCALID", "SLURM_NODEID",
    "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID",
}  # fmt: skip
SIZE_VARIABLES = frozenset({
    "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE", "SLURM_NTASKS", "SLURM_NPROCS",
    "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS_PER_NODE", "SLURM_NNODES", "SLURM_JOB_NUM_NODES", "OMPI_COMM_WORLD_SIZE",
    "OMPI_COMM_WORLD_LOCAL_SIZE", "PMI_SIZE", "MPI_LOCALNRANKS", "MV2_COMM_WORLD_SIZE",
})  # fmt: skip
GROUP_SIZE = "the size of the process group"
_NO_GROUP = "that there is no process group"

OUR_PACKAGES = ("pipeline", "heturun")
# These libraries read the rank and the size for their own purposes, some at every step.
FRAMEWORKS = ("transformers", "accelerate", "trl", "peft", "torch.utils.data.dataloader")
# These modules only forward a query from their caller.
_MESSENGERS = (
    "os", "collections.abc", "_collections_abc", "torch.distributed", __name__, "pipeline.core.hidden_rank",
    "pipeline.core.single_group", "pipeline.unchanged.hidden_group", "pipeline.unchanged.script_barriers",
)  # fmt: skip
CONSTRUCTORS = ("__init__", "__post_init__")
_DATA_METHODS = (*CONSTRUCTORS, "__iter__", "__next__", "__len__", "set_epoch", "fetch")
_DEEPEST_ATTRIBUTE = 3  # as in self.options.size
_SHARED_FILE = "heturun-size-read-by-a-loader-process"


class _Read(NamedTuple):
    """A record that the code of `module` has read `name`.

    Attributes:
        by_script: whether that module is the user's own, and not an installed library.
        by_data: whether a data set or a sampler has called that code.
        under_construction: the classes whose constructors have called that code.
    """

    name: str
    module: str
    by_script: bool
    by_data: bool
    under_construction: frozenset[type]

    @property
    def is_of_size(self) -> bool:
        return self.name == GROUP_SIZE or self.name in SIZE_VARIABLES


_reads: set[_Read] = set()
_shared_files: list[int] = []  # holds at most one descriptor, which `watch_loaders` opens


@cache
def note_reads() -> None:
    """Start recording the program's reads."""
    environ_class = type(os.environ)
    stock_getitem = patches.RANK_READS.original(environ_class, "__getitem__")

    @wraps(stock_getitem)
    def getitem(environment: Any, name: Any) -> Any:
        value = stock_getitem(environment, name)
        if name in GLOBAL_RANK_VARIABLES or (name in SIZE_VARIABLES and value != "1"):
            _note(name)
        return value

    patches.RANK_READS.set(environ_class, __getitem__=getitem)
    when_imported("torch.distributed.distributed_c10d", _note_group_reads)


def _note_group_reads(c10d: ModuleType) -> None:
    with suppress(UserError):  # no program is to fail for the sake of a warning
        world_class = type(patches.RANK_READS.original(c10d, "_world"))
        stock_property = patches.RANK_READS.original(world_class, "default_pg")

        def default_pg(world: Any) -> Any:
            group = stock_property.fget(world)
            if group is None:
                _note(_NO_GROUP)
            elif _shared_files and called_function() == "get_world_size":
                _note(GROUP_SIZE)
            return group

        patches.RANK_READS.set(world_class, default_pg=stock_property.getter(default_pg))


def _note(name: str) -> None:
    frame = asker()
    if frame is None or is_in(frame, OUR_PACKAGES + FRAMEWORKS):
        return
    has_data = False
    classes = set()
    for caller in callers():
        has_data = has_data or is_data(data_of(caller), "Dataset", "Sampler")
        if caller.f_code.co_name in CONSTRUCTORS:
            classes.add(type(caller.f_locals.get("self")))
    read = _Read(name, _module_of(frame), _is_of_script(frame), has_data, frozenset(classes))
    if read in _reads:
        return
    _reads.add(read)
    if read.by_data and read.is_of_size:
        _tell_parent(name)


def true_value(name: str) -> str | None:
    """Return the real value of an environment variable, whoever asks, without recording the read."""
    value = os.environb.get(os.fsencode(name))
    return None if value is None else os.fsdecode(value)


# --- what the records show


def rank_read() -> str | None:
    """Return the name of a variable from which the script or its data have read the rank, if there is one."""
    names = [
        read.name for read in tuple(_reads) if read.name in GLOBAL_RANK_VARIABLES and (read.by_script or read.by_data)
    ]
    return min(names, default=None)


def size_read() -> str | None:
    """Return the name of a number of ranks above 1 that the script or its data have read, if there is one."""
    names = [read.name for read in tuple(_reads) if read.is_of_size and read.by_script]
    return size_read_by_data() or min(names, default=None)


def size_read_by_data() -> str | None:
    """Like `size_read`, for data sets and samplers only; after `watch_loaders`, also in loader processes."""
    names = [read.name for read in tuple(_reads) if read.is_of_size and read.by_data]
    for descriptor in _shared_files:
        names += os.pread(descriptor, 4096, 0).decode().splitlines()
    return min(names, default=None)


def size_read_without_rank(stream: Any) -> str | None:
    """Return the name of a number of ranks by which a stream may be "rank 0 of N" on every rank, if there is one.

    Either a stream's constructor has read the number, or the script has read it and looked for a process group before
    one existed. Code that also reads its rank from the environment gives the ranks different shares, which they notice.
    """
    of_streams = _reads_of_constructors(stream)
    modules_with_rank = {read.module for read in of_streams if read.name in GLOBAL_RANK_VARIABLES}
    names = {read.name for read in of_streams if read.module not in modules_with_rank}
    of_script = {read.name for read in tuple(_reads) if read.by_script}
    if _NO_GROUP in of_script and not of_script & GLOBAL_RANK_VARIABLES:
        names |= of_script
    return min(names & SIZE_VARIABLES, default=None)


def size_read_by_constructor(stream: Any = None) -> str | None:
    """Return the name of a number of ranks above 1 that was read while `stream` or any `IterableDataset` was built."""
    return min((read.name for read in _reads_of_constructors(stream) if read.is_of_size), default=None)


def _reads_of_constructors(stream: Any) -> list[_Read]:
    return [read for read in tuple(_reads) if any(_is_class_of(stream, kind) for kind in read.under_construction)]


def _is_class_of(stream: Any, kind: type) -> bool:
    """Whether objects of a class are this stream, or other streams, which it may wrap."""
    return isinstance(stream, kind) or issubclass(kind, sys.modules["torch.utils.data"].IterableDataset)


# --- loader processes


def watch_loaders() -> None:
    """From now on, also record what this process's loader processes read, and who queries the process group's size."""
    note_reads()
    if not _shared_files:
        with suppress(OSError):
            _shared_files.append(memfd_create(_SHARED_FILE))


def _tell_parent(name: str) -> None:
    """Write to the file of the parent's `watch_loaders`. Only forks inherit that file, so it is found by its name."""
    processes = sys.modules.get("multiprocessing.process")
    parent = None if processes is None else processes.parent_process()
    if parent is None:
        return
    for path in Path(f"/proc/{parent.pid}/fd").glob("*"):
        with suppress(OSError):  # the parent closes descriptors meanwhile
            if _SHARED_FILE in os.readlink(path):
                path.write_text(name)


# --- who is asking


def callers() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def asker() -> FrameType | None:
    """Return the frame of the code that is asking for a variable or for the process group."""
    return next((frame for frame in callers() if not is_in(frame, _MESSENGERS)), None)


def size_in_use() -> str | None:
    """Return a variable that equals the world size, if the `asker`, or the stream's code that called it, uses one."""
    size = int(true_value("WORLD_SIZE") or true_value("OMPI_COMM_WORLD_SIZE") or true_value("SLURM_NTASKS") or 1)
    frame = asker() if size > 1 else None
    while frame is not None and not is_in(frame, (*OUR_PACKAGES, *FRAMEWORKS, "torch")):
        for name, value in _values_in_use(frame):
            if type(value) is int and value == size:
                return f"{name} is {size}"
        frame = frame.f_back
    return None


def _values_in_use(frame: FrameType) -> Iterator[tuple[str, Any]]:
    """Yield a frame's arguments, closure and globals, and the attributes and entries of these that its code names."""
    code = frame.f_code
    names = [name for name in (*code.co_names, *code.co_consts) if isinstance(name, str)]
    given = (*code.co_varnames[: code.co_argcount + code.co_kwonlyargcount], *code.co_freevars)
    values = {name: frame.f_globals[name] for name in code.co_names if name in frame.f_globals}
    values |= {name: value for name, value in frame.f_locals.items() if name in given}
    for _ in range(_DEEPEST_ATTRIBUTE):
        yield from values.items()
        values = {
            f"{path}.{name}": member
            for path, owner in values.items()
            for name in names
            if (member := _member(owner, name)) is not None
        }


def _member(owner: object, name: str) -> Any:
    """Return an entry or an attribute without running the owner's code; None if there is none."""
    if isinstance(owner, dict) and name in owner:
        return dict.__getitem__(owner, name)
    return inspect.getattr_static(owner, name, None)


def called_function() -> str | None:
    """Return the name of the function of torch.distributed that the `asker` has called, if it has called one."""
    name = None
    for frame in callers():
        if not is_in(frame, _MESSENGERS):
            break
        if is_in(frame, ("torch.distributed",)):
            name = frame.f_code.co_name
    return name


def data_of(frame: FrameType) -> Any:
    """Return the object that a frame builds, or from which it takes samples; None if it does neither."""
    if frame.f_code.co_name not in _DATA_METHODS:
        return None
    owner = frame.f_locals.get("self")
    if is_in(frame, ("torch.utils.data._utils.fetch",)):
        return getattr(owner, "dataset", None)
    return owner


def is_data(value: Any, *classes: str) -> bool:
    """Whether a value belongs to one of these classes of torch.utils.data."""
    module = sys.modules.get("torch.utils.data")
    return any(issubclass(type(value), getattr(module, name, ())) for name in classes)


def is_in(frame: FrameType, modules: tuple[str, ...]) -> bool:
    """Whether a frame runs the code of one of these modules or packages."""
    return _is_among(_module_of(frame), modules)


@cache
def _is_among(name: str, modules: tuple[str, ...]) -> bool:
    return any(name == module or name.startswith(f"{module}.") for module in modules)


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _is_of_script(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    is_installed = "/site-packages/" in file or "/dist-packages/" in file
    return not is_installed and _module_of(frame).partition(".")[0] not in sys.stdlib_module_names
