"""Let a user's stream find itself in a single process. Does not import torch.

A stream that was written for DDP asks for its rank, and yields only that rank's samples. But every pipeline takes its
rows of one and the same stream, so the other samples would never be trained. While its code runs, it therefore sees:

    torch.distributed    no default group; `get_rank` is 0 and `get_world_size` 1, however they were imported
    os.environ           0 for each launcher's ranks, and 1 for its sizes

So do the threads that it starts and the processes that it forks. The rest of the program, and heturun, see the truth.
A rank that the stream was given earlier cannot be hidden; the ranks then find that their data differ.
Nor can a number of ranks that it has stored, so one that seems to have done that gets a warning.
"""

from __future__ import annotations

import os
import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, wraps
from types import FrameType, ModuleType
from typing import Any, NamedTuple, NoReturn
from weakref import WeakSet

from pipeline.core import patches
from pipeline.core.import_hooks import when_imported
from pipeline.core.log import get_logger
from pipeline.errors import UserError

logger = get_logger(__name__)
rank_zero_logger = get_logger(__name__, rank_zero_only=True)

RANK_VARIABLES = frozenset({
    "RANK", "LOCAL_RANK", "GROUP_RANK", "NODE_RANK", "ROLE_RANK", "SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID",
    "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "PMI_RANK", "PMIX_RANK", "MPI_LOCALRANKID",
    "MV2_COMM_WORLD_RANK",
})  # fmt: skip
SIZE_VARIABLES = frozenset({
    "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE", "SLURM_NTASKS", "SLURM_NPROCS",
    "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS_PER_NODE", "SLURM_NNODES", "SLURM_JOB_NUM_NODES", "OMPI_COMM_WORLD_SIZE",
    "OMPI_COMM_WORLD_LOCAL_SIZE", "PMI_SIZE", "MPI_LOCALNRANKS", "MV2_COMM_WORLD_SIZE",
})  # fmt: skip
_ALONE = dict.fromkeys(RANK_VARIABLES, "0") | dict.fromkeys(SIZE_VARIABLES, "1")
_GROUP = "torch.distributed"
_OUR_PACKAGES = ("pipeline", "heturun")
# Modules that only pass a question on.
_MESSENGERS = ("os", "collections.abc", "_collections_abc", _GROUP, __name__, "pipeline.unchanged.hidden_group")
_STREAM_METHODS = ("__iter__", "__next__", "__len__", "set_epoch")
_SIZE_NAME = re.compile(r"(?i)(.*_)?(world(_?size)?|(n|num)_?(replicas|ranks)|dp_size)")


class _Reading(NamedTuple):
    """A thread that runs a stream's code, and the threads that there were before."""

    thread: threading.Thread
    earlier_threads: list[threading.Thread]

    def covers(self, thread: threading.Thread) -> bool:
        return thread is self.thread or thread not in self.earlier_threads


class _OnlyProcess:
    """The default process group as a stream finds it."""

    def rank(self) -> int:
        _asked_of_group.add("rank")
        return 0

    def size(self) -> int:
        _asked_of_group.add("size")
        return 1

    def __getattr__(self, name: str) -> NoReturn:
        raise UserError(
            "a stream uses torch.distributed's default group, but not all ranks read it at the same time; ask "
            "torch.distributed.is_initialized() first, which is False there"
        )


_readings: list[_Reading] = []
_threads_of_streams: WeakSet[threading.Thread] = WeakSet()
_searches: list[None] = []  # one for each `streams_as_one_process` that is open
_asked: dict[str, str] = {}  # what streams have asked for, with the true answer
_asked_of_group: set[str] = set()  # of "existence", "rank" and "size"
_stored_sizes: dict[str, int] = {}  # what looks like a number of ranks, in a stream that has asked for the group
_explained: set[str] = set()


@contextmanager
def as_one_process() -> Iterator[None]:
    """Run a stream's code in the body."""
    _adapt_libraries()
    reading = _Reading(threading.current_thread(), threading.enumerate())
    _readings.append(reading)
    try:
        yield
    finally:
        threads = threading.enumerate()
        if threads != reading.earlier_threads:
            _threads_of_streams.update(set(threads) - set(reading.earlier_threads))
        _readings.remove(reading)


@contextmanager
def streams_as_one_process() -> Iterator[None]:
    """Treat likewise every `IterableDataset` that other code reads in the body, as a Trainer's loaders do."""
    _adapt_libraries()
    _searches.append(None)
    try:
        yield
    finally:
        _searches.pop()
        explain_answers()


def explain_answers() -> None:
    """Say once what a stream has been told, if it has asked. Call this after it has yielded a sample."""
    if not (_asked or _asked_of_group):
        return
    sizes = [name for name, true in _asked.items() if name not in RANK_VARIABLES and true != "1"]
    if sizes and "size" not in _explained:
        _explained.add("size")
        rank_zero_logger.info(
            f"a stream asks {sizes[0]} for the number of processes, and is told that it is alone; heturun divides its "
            "samples among the pipelines"
        )
    _warn_of_a_stored_size()


def _warn_of_a_stored_size() -> None:
    """Warn, once in a process, if a stream seems to yield only the share of rank 0."""
    if "rank" in _explained or "size" in _asked_of_group or _asked.keys() & SIZE_VARIABLES:
        return
    ranks = [name for name, true in _asked.items() if name in RANK_VARIABLES and true == "1"]
    warn = rank_zero_logger.warning
    if _stored_sizes:
        name, size = min(_stored_sizes.items())
        question = f"with {name} = {size} asks for its rank"
    elif "rank" in _asked_of_group:
        question = "calls get_rank"
    elif ranks and _GROUP not in _asked:
        question = f"reads {ranks[0]}"
        warn = logger.warning  # on rank 1: rank 0 was told the truth, and cannot know whether there are others
    else:
        return
    _explained.add("rank")
    warn(
        f"warning: a stream {question}, and is told 0, since heturun divides its samples itself; if it yields only a "
        "share by a number of ranks that it already knows, the rest is never trained; let it ask for that number "
        "where it asks for its rank"
    )


def _note_stored_sizes() -> None:
    """Look for a number of ranks among the values of the stream that is asking for the group.

    A stream that finds no group asks nothing more, so its questions do not show whether it knows that size already.
    """
    for frame in _callers():
        if not _runs_stream(frame):
            continue
        used_names = frame.f_code.co_names
        used_globals = {name: frame.f_globals.get(name) for name in used_names}
        attributes = getattr(frame.f_locals.get("self"), "__dict__", {})
        if "get_world_size" in used_names:  # it asks for the size again, so a stored one matters only if it is used
            attributes = {name: attributes.get(name) for name in used_names}
        for name, value in {**used_globals, **frame.f_locals, **attributes}.items():
            if type(value) is int and value > 1 and _SIZE_NAME.fullmatch(name):
                _stored_sizes[name] = value


@cache
def _adapt_libraries() -> None:
    environ_class = type(os.environ)
    stock_getitem = patches.HIDDEN_RANK.original(environ_class, "__getitem__")

    @wraps(stock_getitem)
    def getitem(environment: Any, name: Any) -> Any:
        value = stock_getitem(environment, name)
        if name in _ALONE and _is_asked_by_stream():
            _asked[name] = value
            return _ALONE[name]
        return value

    patches.HIDDEN_RANK.set(environ_class, __getitem__=getitem)
    when_imported("torch.distributed.distributed_c10d", _adapt_group)
    when_imported("torch.utils.data._utils.fetch", _adapt_fetcher)


def _adapt_fetcher(module: ModuleType) -> None:
    """Let a DataLoader's first process give the warning, since its parent does not learn what the stream has asked."""
    fetcher_class = patches.HIDDEN_RANK.original(module, "_IterableDatasetFetcher")
    stock_fetch = patches.HIDDEN_RANK.original(fetcher_class, "fetch")

    @wraps(stock_fetch)
    def fetch(*arguments: Any, **keywords: Any) -> Any:
        batch = stock_fetch(*arguments, **keywords)
        process = sys.modules["torch.utils.data"].get_worker_info()
        if process is not None and process.id == 0:
            _warn_of_a_stored_size()
        return batch

    patches.HIDDEN_RANK.set(fetcher_class, fetch=fetch)


def _adapt_group(c10d: ModuleType) -> None:
    """Hide the default group where all of torch's queries look it up."""
    world_class = type(patches.HIDDEN_RANK.original(c10d, "_world"))
    stock_property = patches.HIDDEN_RANK.original(world_class, "default_pg")
    stock_get_default_group = patches.HIDDEN_RANK.original(c10d, "_get_default_group")

    def default_pg(world: Any) -> Any:
        group = stock_property.fget(world)
        if not _is_asked_by_stream():
            return group
        if "existence" not in _asked_of_group:
            _asked_of_group.add("existence")
            _note_stored_sizes()
        if group is not None:
            _asked[_GROUP] = str(group.size())
        return None

    @wraps(stock_get_default_group)
    def get_default_group() -> Any:
        if _is_asked_by_stream():
            return _OnlyProcess()
        return stock_get_default_group()

    patches.HIDDEN_RANK.set(world_class, default_pg=stock_property.getter(default_pg))
    patches.HIDDEN_RANK.set(c10d, _get_default_group=get_default_group)


def _is_asked_by_stream() -> bool:
    if not (_readings or _searches or _threads_of_streams):
        return False
    asker = next((frame for frame in _callers() if not _is_in(frame, _MESSENGERS)), None)
    if asker is None or _is_in(asker, _OUR_PACKAGES):
        return False
    thread = threading.current_thread()
    if thread in _threads_of_streams or any(reading.covers(thread) for reading in tuple(_readings)):
        return True
    return bool(_searches) and any(map(_runs_stream, _callers()))


def _callers() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def _is_in(frame: FrameType, modules: tuple[str, ...]) -> bool:
    return _is_among(str(frame.f_globals.get("__name__")), modules)


@cache
def _is_among(name: str, modules: tuple[str, ...]) -> bool:
    return any(name == module or name.startswith(f"{module}.") for module in modules)


def _runs_stream(frame: FrameType) -> bool:
    """Whether a frame is that of an `IterableDataset`'s method, or of a DataLoader that takes samples from one."""
    function = frame.f_code.co_name
    if function in _STREAM_METHODS:
        data = frame.f_locals.get("self")
    elif function == "fetch" and _is_in(frame, ("torch.utils.data",)):
        data = frame.f_locals["self"].dataset
    else:
        return False
    return isinstance(data, sys.modules["torch.utils.data"].IterableDataset)
