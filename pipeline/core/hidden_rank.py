"""Make a user's stream believe that it runs in a single process. Does not import torch.

A stream that was written for DDP asks for its rank, and yields only that rank's samples. But every pipeline takes its
rows of the same stream, so the other samples would never be trained. While the stream's code runs, it therefore sees:

    torch.distributed    a default group of one rank (`single_group.py`), however the functions were imported
    os.environ           0 for each launcher's ranks, and 1 for its sizes

So do the processes that it forks, and the threads that start meanwhile, for as long as they live: there is no way to
know whose work a pool's thread is doing. All other threads, and heturun's own code, see the real values.

What a stream has read earlier cannot be hidden. Left: what it has stored ("size" is the world size). Right: the result.

    its rank                              the ranks find that their data differ
    the size, and it asks for its rank    a refusal; a warning if nothing shows that it has stored the size
    the size, and that it is rank 0       a warning, from the reads that `rank_reads.py` records
"""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import cache, wraps
from types import FrameType, ModuleType
from typing import Any, NamedTuple
from weakref import WeakSet

from pipeline.core import patches, rank_reads, single_group
from pipeline.core.import_hooks import when_imported
from pipeline.core.log import get_logger, logging_rank
from pipeline.core.rank_reads import RANK_VARIABLES, SIZE_VARIABLES, is_data, is_in, true_value
from pipeline.errors import UserError

logger = get_logger(__name__, rank_zero_only=True)

_ALONE = dict.fromkeys(RANK_VARIABLES, "0") | dict.fromkeys(SIZE_VARIABLES, "1")
_GROUP = "torch.distributed"
_GROUP_QUESTIONS = {"rank": "get_rank", "size": "get_world_size"}


class _Reading(NamedTuple):
    """A thread that runs a stream's code, and the threads that existed before that code started."""

    thread: threading.Thread
    earlier_threads: list[threading.Thread]

    def covers(self, thread: threading.Thread) -> bool:
        return thread is self.thread or thread not in self.earlier_threads


@dataclass
class _Streams:
    """What is known of this process's streams.

    Attributes:
        exist: whether `hide_rank_from` has been given a stream.
        own_the_process: whether this process is a DataLoader worker for a stream.
        asked: for "rank" and "size", the variable or module that a stream has queried first.
        earlier_size: the result of `rank_reads.size_read_without_rank`.
        constructors_size: the result of `rank_reads.size_read_by_constructor`.
        size_in_use: a variable that holds the world size, in the code that has queried the rank first.
        said: the kinds of line that have been printed.
    """

    exist: bool = False
    own_the_process: bool = False
    asked: dict[str, str] = field(default_factory=dict)
    earlier_size: str | None = None
    constructors_size: str | None = None
    size_in_use: str | None = None
    said: set[str] = field(default_factory=set)


_streams = _Streams()
_readings: list[_Reading] = []
_threads_of_streams: WeakSet[threading.Thread] = WeakSet()
_searches: list[None] = []  # one entry for each open `streams_as_one_process` context


@contextmanager
def as_one_process() -> Iterator[None]:
    """Hide the rank and the world size from the body, which runs a stream's code."""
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
    """Hide the rank from every `IterableDataset` that is read in the body, once `hide_rank_from` has seen a stream."""
    _searches.append(None)
    try:
        yield
    finally:
        _searches.pop()
    if _streams.exist:
        with _logging_by_variables():
            check_answers()


def hide_rank_from(*sources: Any) -> None:
    """Admit the `IterableDataset`s among these data sets, dicts of them and DataLoaders; ignore all else."""
    for source in sources:
        if isinstance(source, dict):
            hide_rank_from(*source.values())
        elif is_data(source, "IterableDataset"):
            admit_stream(source)
        elif isinstance(source, sys.modules["torch.utils.data"].DataLoader):  # Accelerate's loaders match too
            hide_rank_from(source.dataset)


def admit_stream(stream: Any) -> None:
    """Record that the job is going to read a stream, and install the patches."""
    _adapt_libraries()
    _streams.exist = True
    _streams.earlier_size = _streams.earlier_size or rank_reads.size_read_without_rank(stream)
    _streams.constructors_size = _streams.constructors_size or rank_reads.size_read_by_constructor(stream)


@dataclass(frozen=True)
class RankHidingInit:
    """A `worker_init_fn` that hides the rank in a stream's loader processes, forked or not, then calls `users_init`."""

    users_init: Callable[[int], None] | None = None

    def __call__(self, worker_id: int) -> None:
        _adapt_libraries()
        _streams.own_the_process = True
        if self.users_init is not None:
            self.users_init(worker_id)


# --- what the user is told


def check_answers() -> None:
    """Log once which rank or size a stream was given, if it has asked. Call this after it has yielded a sample.

    Raises:
        UserError: the stream has stored the world size, and asks only for its rank.
    """
    _refuse_a_stored_size()
    name = _streams.earlier_size
    if name is not None and _is_first_time("warning"):
        logger.warning(
            f"warning: {name} was read before training; if the data stream shards by it, only one shard is trained "
            f'on, so build the stream under `with unittest.mock.patch.dict(os.environ, {name}="1"):`'
        )
    _warn_of_a_stored_size()
    if "size" in _streams.asked and _is_first_time("size") and "warning" not in _streams.said and _has_other_ranks():
        logger.info(
            f"the data stream queried {_streams.asked['size']} for the number of processes and got 1, since heturun "
            "itself divides the samples among the pipelines"
        )


def _refuse_a_stored_size() -> None:
    stored = _streams.size_in_use or _streams.constructors_size
    if stored is None or _streams.asked.keys() != {"rank"}:
        return
    source = _streams.asked.pop("rank")  # a program that catches the error may go on to another stream
    _streams.size_in_use = None
    raise UserError(
        f"the data stream has stored the world size ({stored}) and queries {source} for its rank, so it would yield "
        "only one shard: heturun divides the samples itself, and tells every stream that it is rank 0 of 1; make the "
        "stream query the world size whenever it queries its rank"
    )


def _warn_of_a_stored_size() -> None:
    """Warn, once in a process, if a stream seems to yield only the share of rank 0."""
    if _streams.asked.keys() != {"rank"} or not _is_first_time("rank"):
        return
    if _has_other_ranks() and _is_first_time("warning"):
        logger.warning(
            f"warning: a stream queried {_streams.asked['rank']} for its rank, and got 0, since heturun shards the "
            "data itself; if the stream uses a cached world size, it yields only shard 0 and the other shards are "
            "never trained on; make it query the world size whenever it queries its rank"
        )


def _logging_by_variables() -> AbstractContextManager[None]:
    """Return a context in which only rank 0 prints, for code that runs outside the job's calls."""
    rank = true_value("RANK") or true_value("OMPI_COMM_WORLD_RANK") or true_value("SLURM_PROCID")
    return logging_rank(0 if rank in (None, "0") else -1)


def _is_first_time(kind: str) -> bool:
    is_new = kind not in _streams.said
    _streams.said.add(kind)
    return is_new


def _has_other_ranks() -> bool:
    return any(true_value(name) not in (None, "1") for name in SIZE_VARIABLES)


def _note_question(subject: str, source: str) -> None:
    if subject in _streams.asked:
        return
    frame = rank_reads.asker()
    if frame is None or is_in(frame, rank_reads.FRAMEWORKS):
        return
    _streams.asked[subject] = source
    # Unless the program has learnt the world size, a number that equals it is a coincidence. A program for torchrun
    # may have learnt it from its own process group, which is not recorded.
    has_own_group = source == _GROUP and true_value("TORCHELASTIC_RUN_ID") is not None
    if subject == "rank" and (has_own_group or rank_reads.size_read()):
        _streams.size_in_use = rank_reads.size_in_use()


def _note_question_to_group(subject: str) -> None:
    if rank_reads.called_function() in (None, _GROUP_QUESTIONS[subject]):  # otherwise the caller is a collective
        _note_question(subject, _GROUP)


# --- the patches


@cache
def _adapt_libraries() -> None:
    rank_reads.note_reads()  # first, so that it records none of the queries that are answered here
    environ_class = type(os.environ)
    stock_getitem = patches.HIDDEN_RANK.original(environ_class, "__getitem__")

    @wraps(stock_getitem)
    def getitem(environment: Any, name: Any) -> Any:
        if name in _ALONE and true_value(name) is not None and is_asked_by_stream():
            _note_question("rank" if name in RANK_VARIABLES else "size", name)
            return _ALONE[name]
        return stock_getitem(environment, name)

    patches.HIDDEN_RANK.set(environ_class, __getitem__=getitem)
    when_imported("torch.distributed.distributed_c10d", _adapt_group)
    when_imported("torch.utils.data._utils.fetch", _adapt_fetcher)


def _adapt_fetcher(module: ModuleType) -> None:
    """Check a stream at each batch of a DataLoader, in the process that knows what the stream has asked."""
    fetcher_class = patches.HIDDEN_RANK.original(module, "_IterableDatasetFetcher")
    stock_fetch = patches.HIDDEN_RANK.original(fetcher_class, "fetch")

    @wraps(stock_fetch)
    def fetch(*arguments: Any, **keywords: Any) -> Any:
        batch = stock_fetch(*arguments, **keywords)
        _refuse_a_stored_size()
        process = sys.modules["torch.utils.data"].get_worker_info()
        if process is not None and process.id == 0:
            with _logging_by_variables():
                _warn_of_a_stored_size()
        return batch

    patches.HIDDEN_RANK.set(fetcher_class, fetch=fetch)


def _adapt_group(c10d: ModuleType) -> None:
    """Replace the default group, and the tables of all groups, where torch's functions look them up."""
    group = single_group.make_group(sys.modules["torch"], on_question=_note_question_to_group)
    world_class = type(patches.HIDDEN_RANK.original(c10d, "_world"))
    stock_new_group = patches.HIDDEN_RANK.original(c10d, "_new_group_with_tag")
    stock_is_outside = patches.HIDDEN_RANK.original(c10d, "_rank_not_in_group")

    def for_streams(name: str, value: Any) -> property:
        stock: property = patches.HIDDEN_RANK.original(world_class, name)
        return stock.getter(lambda world: value if is_asked_by_stream() else stock.__get__(world))

    @wraps(stock_new_group)
    def new_group(*arguments: Any, **keywords: Any) -> Any:
        return group if is_asked_by_stream() else stock_new_group(*arguments, **keywords)

    @wraps(stock_is_outside)
    def is_outside(given: Any) -> Any:
        """Check the group that a query or a collective was given; all of them call this function."""
        if isinstance(given, c10d.ProcessGroup) and given is not group and is_asked_by_stream():
            raise UserError(
                "the data stream cannot use a process group that was passed to it earlier, because every pipeline "
                "reads the whole stream, each at its own pace; pass group=None"
            )
        return stock_is_outside(given)

    patches.HIDDEN_RANK.set(
        world_class,
        default_pg=for_streams("default_pg", group),
        pg_map=for_streams("pg_map", {group: (single_group.BACKEND, None)}),
        pg_names=for_streams("pg_names", {group: single_group.NAME}),
        pg_group_ranks=for_streams("pg_group_ranks", {group: {0: 0}}),
    )
    patches.HIDDEN_RANK.set(c10d, _new_group_with_tag=new_group, _rank_not_in_group=is_outside)


def is_asked_by_stream() -> bool:
    """Whether the current query for the rank or the world size comes from a stream's code."""
    if not _may_run_stream():
        return False
    frame = rank_reads.asker()
    return frame is not None and not is_in(frame, rank_reads.OUR_PACKAGES) and is_in_stream()


def is_in_stream() -> bool:
    """Whether this thread is running a stream's code, or something that such code has called."""
    if not _may_run_stream():
        return False
    thread = threading.current_thread()
    if _streams.own_the_process or thread in _threads_of_streams:
        return True
    if any(reading.covers(thread) for reading in tuple(_readings)):
        return True
    return bool(_searches) and any(map(_reads_stream, rank_reads.callers()))


def _may_run_stream() -> bool:
    return bool(_readings or _threads_of_streams or _streams.own_the_process or (_searches and _streams.exist))


def _reads_stream(frame: FrameType) -> bool:
    """Whether a frame belongs to an `IterableDataset`'s method, or to a DataLoader that reads such a data set."""
    return frame.f_code.co_name not in rank_reads.CONSTRUCTORS and is_data(rank_reads.data_of(frame), "IterableDataset")
