"""Loader processes, which read micro-batches on request, and are replaced if they die.

    training thread   submit(keys) ─────────────────────────────────────────► result
    one thread each          └─► send ──────────────► receive, pin the memory ─┘
    loader process                  └─► read the samples ─┘

torch's DataLoader cannot replace a process or withdraw a request, and its processes share a queue and locks, which a
killed process leaves unusable. Here each process has its own pipe. Tensors travel through torch's shared memory.

The processes are forks, unless a user's DataLoader has a `multiprocessing_context`. A fork may inherit a lock that
another thread held at that moment. If a fork's first read waits for such a lock (`stalls.py`), it is forked once more.
"""

import multiprocessing
import os
import pickle
import random
import signal
import sys
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from multiprocessing.connection import Connection
from queue import SimpleQueue
from threading import Event
from time import monotonic, perf_counter
from types import TracebackType
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch

from pipeline.core import patches
from pipeline.core.device_thread import DeviceThread
from pipeline.core.error_report import bad_sample_of, mark_bad_sample
from pipeline.core.log import get_logger
from pipeline.core.stateless_rng import draw
from pipeline.errors import SampleReadError, UserError, first_line
from pipeline.loading.loader_options import IN_PROCESS, LoaderOptions
from pipeline.loading.stalls import is_deadlocked, offer_stack, read_stack, waits_for_lock
from pipeline.torch_internals import ExceptionWrapper, loader_worker

logger = get_logger(__name__)
job_logger = get_logger(__name__, rank_zero_only=True)

MAX_REPLACEMENTS = 3  # most replacements of one process within the window below
REPLACEMENT_WINDOW_S = 3600.0
POLL_S = 0.25  # time between two checks that the other end of a pipe is alive
LONG_WAIT_S = 30.0  # after waiting this long for a micro-batch, a warning shows its process's stack
_PRELOADED = (__name__, "pipeline.hf_trainer.trainer")
EXIT_S = 2.0  # time for the processes to finish their reads and exit
SAMPLES_ON_GPU = (
    "the samples are on a GPU, which loader processes cannot use; use --workers 0, or keep the samples on the CPU"
)
_SPAWN_REMEDY = (
    "pass multiprocessing_context='spawn' to the DataLoader of a map-style data set, or "
    "dataloader_multiprocessing_context='spawn' to a Trainer"
)
_GPU_IN_FORK = ("Cannot re-initialize CUDA in forked subprocess", "CUDA error: initialization error")

Keys = list[tuple[int, int]]


def has_used_gpu_in_fork(error: Exception) -> bool:
    """Return whether this is CUDA's refusal to work in a forked process."""
    return isinstance(error, RuntimeError) and any(text in str(error) for text in _GPU_IN_FORK)


def may_replace_loader(replaced_at: Sequence[float], now: float) -> bool:
    """Return whether a loader process that has died is replaced, given the times of its earlier replacements.

    >>> may_replace_loader([0.0, 10.0, 20.0], 30.0), may_replace_loader([0.0, 10.0, 20.0], 3605.0)
    (False, True)
    """
    recent = [time for time in replaced_at if now - time < REPLACEMENT_WINDOW_S]
    return len(recent) < MAX_REPLACEMENTS


def programs_start_method() -> str:
    """Return how `multiprocessing` would start a process, without keeping the program from choosing that later."""
    return multiprocessing.get_start_method(allow_none=True) or _default_start_method()


def _default_start_method() -> str:
    return multiprocessing.get_all_start_methods()[0]


@cache
def _warn_once_of_ignored_start_method(method: str) -> None:
    if method not in ("fork", _default_start_method()):
        job_logger.warning(
            f"warning: your script's start method is {method!r}, but heturun forks its loader "
            f"processes; to use {method!r} with a map-style data set, pass multiprocessing_context={method!r} to its "
            "DataLoader"
        )


class Reader(Protocol):
    """Reads micro-batches. A result depends on its keys alone, so a replacement reads the same."""

    def read_for_sending(self, keys: Any, /) -> Any:
        """Read a micro-batch, in a loader process."""

    def describe_reads(self) -> str:
        """Describe what each process is reading."""


@dataclass(eq=False)
class Read:
    """A request for one micro-batch, to the process with the number `process`.

    Attributes:
        keys: the keys of the micro-batch's samples, or whatever else the `Reader` takes.
        seconds: how long the read has occupied that process, once it is done.
    """

    keys: Any
    process: int
    future: Future[Any] = field(default_factory=Future)
    seconds: float = 0.0


class _Role(NamedTuple):
    """What a new process needs to become a loader."""

    reader: Reader
    options: LoaderOptions
    number: int
    processes: int
    seed: int
    follows_deadlock: bool = False  # whether an earlier process with this number has inherited a lock


class LoaderProcesses:
    """`count` loader processes for one thread. They end with `close`, or when this object is collected.

    Args:
        received: converts what a process has sent, on another thread.
        timeout_s: the longest wait for a result; 0 for no limit.
        seed: process i gets seed + i.

    Raises:
        UserError: the data cannot be pickled for `options.context`.
    """

    def __init__(
        self,
        reader: Reader,
        count: int,
        *,
        received: Callable[[Any], Any],
        timeout_s: float,
        options: LoaderOptions = IN_PROCESS,
        seed: int = 0,
    ) -> None:
        self._reader = reader
        self._count = count
        self._received = received
        self._timeout_s = timeout_s
        self._reads: list[Read] = []  # reads whose results have not been taken
        self._replaced_at: list[list[float]] = [[] for _ in range(count)]
        self._processes: list[_Process] = []
        self.close = weakref.finalize(self, _end_all, self._processes, self._reads, os.getpid())
        if options.context is None and options.dataset is not None:
            _warn_once_of_ignored_start_method(programs_start_method())
        for number in range(count):
            role = _Role(reader, options, number, max(count, options.workers), seed + number)
            self._processes.append(_Process(role, received))

    def submit(self, keys: Any, *, turn: int) -> Read:
        """Have a micro-batch read by the process whose `turn` it is."""
        read = Read(keys, turn % self._count)
        self._reads.append(read)
        self._processes[read.process].request(read)
        return read

    def withdraw(self, read: Read) -> None:
        """Drop a request whose result is not needed."""
        read.future.cancel()
        self._reads.remove(read)

    def result(self, read: Read, *, is_long: bool = False) -> Any:
        """Wait for a micro-batch, and raise what reading it has raised. No timeout applies if the read `is_long`.

        Raises:
            SampleReadError: the read's process has sent nothing in time, or keeps dying.
        """
        waited_s = 0.0  # counted in slices, so that a suspension of the job does not cause a timeout
        while not wait([read.future], POLL_S).done:
            if not is_long:
                waited_s += POLL_S
            process = self._processes[read.process]
            if not process.is_alive():
                self._replace_dead(process)
                waited_s = 0.0
            elif not process.role.follows_deadlock and process.has_inherited_lock():
                self._replace_deadlocked(process)
                waited_s = 0.0
            elif 0 < self._timeout_s <= waited_s:
                raise SampleReadError(self._describe_timeout(process))
            elif waited_s == LONG_WAIT_S:
                reads = self._reader.describe_reads()
                logger.warning(f"warning: waiting for data for {waited_s:g} s; {reads}; {process.describe_stack()}")
        self._reads.remove(read)
        loaded = read.future.result()
        if isinstance(loaded, ExceptionWrapper):
            try:
                loaded.reraise()  # type: ignore[no-untyped-call]
            except Exception as error:
                mark_bad_sample(error, bad_sample_of(loaded))
                raise
        return loaded

    def _describe_timeout(self, process: _Process) -> str:
        advice = (
            "is the file system responding? (raise --timeout to wait longer, or use 0 workers to read without loader "
            "processes)"
        )
        if process.is_fork_at_lock():
            advice = (
                "one process is waiting for a lock or a thread, and a forked process does not inherit its parent's "
                f"threads; {_SPAWN_REMEDY}"
            )
        return (
            f"the data loader processes sent nothing for {self._timeout_s:g} s; {self._reader.describe_reads()}; "
            f"{advice}; {process.describe_stack()}"
        )

    def _replace_deadlocked(self, stuck: _Process) -> None:
        logger.warning(
            f"warning: data loader process {stuck.role.number} is blocked on an inherited lock, so a new process takes "
            f"over its batches; {stuck.describe_stack()}"
        )
        stuck.ask_to_exit()
        stuck.end(monotonic())
        self._start_successor(stuck.role._replace(follows_deadlock=True))  # keep the seed: nothing was sent

    def _replace_dead(self, dead: _Process) -> None:
        number = dead.role.number
        dead.ask_to_exit()
        dead.end(monotonic() + EXIT_S)
        death = f"data loader process {number} {dead.describe_end()}"
        now = monotonic()
        if not may_replace_loader(self._replaced_at[number], now):
            raise SampleReadError(
                f"{death}, after being restarted {MAX_REPLACEMENTS} times in {REPLACEMENT_WINDOW_S / 60:g} minutes; "
                f"{self._reader.describe_reads()}; if memory is short, use fewer --workers"
            )
        logger.warning(f"warning: {death}; a new process takes over its batches")
        self._replaced_at[number].append(now)
        # Use a new seed, or the successor would draw the same random numbers again.
        self._start_successor(dead.role._replace(seed=draw(dead.role.seed)))

    def _start_successor(self, role: _Role) -> None:
        """Start a process in place of one that has ended, and repeat the requests that are unanswered."""
        number = role.number
        self._processes[number] = _Process(role, self._received)
        for read in self._reads:
            if read.process == number and not read.future.done():
                read.future = Future()
                self._processes[number].request(read)


class _Process:
    """One loader process, and the thread that talks to it."""

    def __init__(self, role: _Role, received: Callable[[Any], Any]) -> None:
        self.role = role
        self._received = received
        self._requests: SimpleQueue[tuple[Read, Future[Any]] | None] = SimpleQueue()
        self._pipe_error = ""
        self._first_asked_at: float | None = None
        self._has_answered = False
        # Classes from a plugin file cannot be pickled for forkserver, which is Python's default, or for spawn.
        context = role.options.context or multiprocessing.get_context("fork")
        method = context.get_start_method()
        if method == "forkserver":  # otherwise each loader process of each epoch would spend seconds on these imports
            context.set_forkserver_preload(["__main__", *(name for name in _PRELOADED if name in sys.modules)])
        own_pipe, childs_pipe = context.Pipe()
        self._pipe: Connection = own_pipe
        stack_pipe, childs_stack_pipe = context.Pipe(duplex=False)
        self._stack_pipe: Connection = stack_pipe
        self._is_fork = method == "fork"
        inherited_pipe = self._pipe if self._is_fork else None
        parent = None if method == "forkserver" else os.getpid()
        name = f"loader {role.number}"
        self._process = context.Process(
            target=_serve, args=(role, childs_pipe, childs_stack_pipe, inherited_pipe, parent), name=name, daemon=True
        )
        with childs_pipe, childs_stack_pipe:
            try:
                self._process.start()
            except (pickle.PicklingError, AttributeError, TypeError) as error:
                raise UserError(
                    f"the start method {method!r} has to pickle the data set, the collate function and "
                    f"worker_init_fn, but pickling failed ({first_line(error)}); define them at the top level of a "
                    "module, and open files lazily, on the first read"
                ) from error
        self._thread = DeviceThread(target=self._exchange, name=name)
        self._is_set_up = Event()
        threads = torch.get_num_threads()
        self._thread.start()
        self._is_set_up.wait(LONG_WAIT_S)
        torch.set_num_threads(threads)  # the thread's own setting has also become the default of later threads

    def request(self, read: Read) -> None:
        self._requests.put((read, read.future))

    def is_alive(self) -> bool:
        return self._process.is_alive() and self._thread.is_alive()

    def is_fork_at_lock(self) -> bool:
        return self._is_fork and waits_for_lock(self._pid)

    def has_inherited_lock(self) -> bool:
        """Return whether the process is a fork whose first request is overdue, and can never be answered."""
        if not self._is_fork or self._has_answered or self._first_asked_at is None:
            return False
        return monotonic() - self._first_asked_at >= LONG_WAIT_S and is_deadlocked(self._pid)

    def describe_stack(self) -> str:
        """Name the process's innermost frame, and list all frames in further lines."""
        frames = read_stack(self._pid, self._stack_pipe, outermost=_serve.__name__)
        if not frames:
            return f"process {self.role.number} did not report its stack"
        return "\n".join([f"process {self.role.number} is at {frames[0].strip()}, called from:", *frames[1:]])

    @property
    def _pid(self) -> int:
        assert self._process.pid is not None
        return self._process.pid

    def ask_to_exit(self) -> None:
        self._requests.put(None)

    def end(self, deadline: float) -> None:
        """Wait for the process to exit, and kill it at the deadline."""
        self._process.join(max(0.0, deadline - monotonic()))
        self._process.kill()
        self._process.join(POLL_S)  # bounded: the process may be blocked on a dead file system
        self._stack_pipe.close()
        with suppress(RuntimeError):  # a garbage collection may call this on the thread itself
            self._thread.join(POLL_S)

    def describe_end(self) -> str:
        status = self._process.exitcode
        if status == -signal.SIGKILL:
            return "was killed (SIGKILL), perhaps for lack of memory"
        if not status:
            return f"has lost its connection ({self._pipe_error})"
        if status < 0:
            return f"was terminated by signal {-status} ({signal.strsignal(-status)})"
        return f"exited with status {status}"

    def _exchange(self) -> None:
        torch.get_num_threads()  # without this call, the first operation would apply the default thread count
        torch.set_num_threads(1)  # as in torch's DataLoader: a copy must not take all cores
        self._is_set_up.set()
        with self._pipe:
            try:
                for read, future in iter(self._requests.get, None):
                    if future.set_running_or_notify_cancel():
                        self._ask(read, future)
                self._pipe.send(None)
            except (OSError, EOFError) as error:
                self._pipe_error = repr(error)

    def _ask(self, read: Read, future: Future[Any]) -> None:
        started = perf_counter()
        self._first_asked_at = self._first_asked_at or monotonic()
        self._pipe.send(read.keys)
        try:
            loaded = self._pipe.recv()
            self._has_answered = True
            if not isinstance(loaded, ExceptionWrapper):
                loaded = self._received(loaded)
        except OSError, EOFError:
            raise
        except Exception as error:
            future.set_exception(error)
        else:
            read.seconds = perf_counter() - started
            future.set_result(loaded)


def _end_all(processes: Sequence[_Process], reads: Sequence[Read], owner: int) -> None:
    if os.getpid() != owner:  # a fork has collected its copy
        return
    for read in reads:
        read.future.cancel()
    for process in processes:
        process.ask_to_exit()
    deadline = monotonic() + EXIT_S
    for process in processes:
        process.end(deadline)


def _serve(
    role: _Role, pipe: Connection, stack_pipe: Connection, inherited_pipe: Connection | None, parent: int | None
) -> None:
    """Answer requests until the training process ends; `parent` is its id, or None if a fork server is in between."""
    offer_stack(stack_pipe)
    if inherited_pipe is not None:
        inherited_pipe.close()
    parent = parent or os.getppid()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the training process reports Ctrl-C, and ends this process
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # discard any handler of the script's
    sys.excepthook = _print_unless_disconnected
    dataset = role.reader if role.options.dataset is None else role.options.dataset
    become_worker(role.number, role.processes, role.seed, dataset)
    init_error = None
    if role.options.worker_init_fn is not None:
        try:
            role.options.worker_init_fn(role.number)
        except Exception:
            init_error = ExceptionWrapper(where="in worker_init_fn")  # type: ignore[no-untyped-call]

    with suppress(OSError, EOFError):  # the training process is gone
        while os.getppid() == parent:  # EOF is not enough: later forks hold the parent's end of the pipe open
            if not pipe.poll(4 * POLL_S):
                continue
            keys = pipe.recv()
            if keys is None:
                return
            try:
                pipe.send(init_error or role.reader.read_for_sending(keys))
            except Exception as error:
                wrapper = ExceptionWrapper(where="in a data loader process")  # type: ignore[no-untyped-call]
                mark_bad_sample(wrapper, bad_sample_of(error))
                pipe.send(wrapper)


def _print_unless_disconnected(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Silence the thread that hands over shared memory if the training process ends during a handover."""
    if not isinstance(error, ConnectionError | EOFError):
        sys.__excepthook__(kind, error, trace)


def become_worker(number: int, count: int, seed: int, dataset: Any) -> None:
    """Give this process what data sets expect of a DataLoader's worker: one thread, a seed and `get_worker_info`."""
    torch.set_num_threads(1)
    random.seed(seed)
    torch.default_generator.manual_seed(seed)
    np.random.seed(np.random.SeedSequence(seed).generate_state(4))
    info = loader_worker.WorkerInfo(id=number, num_workers=count, seed=seed, dataset=dataset)
    patches.WORKER_INFO.set(loader_worker, _worker_info=info)
