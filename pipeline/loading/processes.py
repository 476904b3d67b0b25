"""Loader processes: forks that read micro-batches on request, and are replaced if they die.

    training thread   submit(keys) ─────────────────────────────────────────► result
    one thread each          └─► send ──────────────► receive, pin the memory ─┘
    loader process                  └─► read the samples ─┘

torch's DataLoader cannot replace a process or withdraw a request, and its processes share a queue and locks, which a
killed one leaves unusable. Here each process has its own pipe. Tensors travel through torch's shared memory.
"""

from __future__ import annotations

import multiprocessing
import os
import random
import signal
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from queue import SimpleQueue
from threading import Event
from time import monotonic, perf_counter
from typing import Any, Protocol

import numpy as np
import torch

from pipeline.core import patches
from pipeline.core.device_thread import DeviceThread
from pipeline.core.error_report import bad_sample_of, mark_bad_sample
from pipeline.core.log import get_logger
from pipeline.errors import SampleReadError
from pipeline.torch_internals import ExceptionWrapper, loader_worker

logger = get_logger(__name__)

MAX_REPLACEMENTS = 3  # of each process
REPLACEMENT_WINDOW_S = 3600.0  # within this time
POLL_S = 0.25  # between two checks that the other end of a pipe lives
LONG_WAIT_S = 30.0  # for a micro-batch, after which a warning names what is being read
EXIT_S = 2.0  # for the processes to finish their reads and exit

Keys = list[tuple[int, int]]


def may_replace_loader(replaced_at: Sequence[float], now: float) -> bool:
    """Return whether a loader process that has died is replaced, given the times of its earlier replacements.

    >>> may_replace_loader([0.0, 10.0, 20.0], 30.0), may_replace_loader([0.0, 10.0, 20.0], 3605.0)
    (False, True)
    """
    recent = [time for time in replaced_at if now - time < REPLACEMENT_WINDOW_S]
    return len(recent) < MAX_REPLACEMENTS


class Reader(Protocol):
    """Reads micro-batches. A result depends on its keys alone, so a replacement reads the same."""

    def read_for_sending(self, keys: Keys, /) -> Any:
        """Read a micro-batch, in a loader process."""

    def describe_reads(self) -> str:
        """Describe what each process is reading."""


@dataclass(eq=False)
class Read:
    """A request for one micro-batch, to the process with the number `process`.

    Attributes:
        seconds: for how long it has occupied that process, once it is done.
    """

    keys: Keys
    process: int
    future: Future[Any] = field(default_factory=Future)
    seconds: float = 0.0


class LoaderProcesses:
    """`count` loader processes for one thread. They end with `close`, or when this object is collected.

    Args:
        received: converts what a process has sent, on another thread.
        timeout_s: the longest wait for a result; 0 for no limit.
    """

    def __init__(self, reader: Reader, count: int, *, received: Callable[[Any], Any], timeout_s: float) -> None:
        self._reader = reader
        self._count = count
        self._received = received
        self._timeout_s = timeout_s
        self._reads: list[Read] = []  # whose results have not been taken
        self._replaced_at: list[list[float]] = [[] for _ in range(count)]
        self._processes: list[_Process] = []
        self.close = weakref.finalize(self, _end_all, self._processes, self._reads, os.getpid())
        for number in range(count):
            self._processes.append(_Process(reader, number, count, received))

    def submit(self, keys: Keys, *, turn: int) -> Read:
        """Have a micro-batch read by the process whose `turn` it is."""
        read = Read(keys, turn % self._count)
        self._reads.append(read)
        self._processes[read.process].request(read)
        return read

    def withdraw(self, read: Read) -> None:
        """Drop a request whose result is not needed."""
        read.future.cancel()
        self._reads.remove(read)

    def result(self, read: Read) -> Any:
        """Wait for a micro-batch, and raise what reading it has raised.

        Raises:
            SampleReadError: its process has sent nothing in time, or keeps dying.
        """
        waited_s = 0.0  # counted in slices, so that a suspension of the job is no timeout
        while not wait([read.future], POLL_S).done:
            waited_s += POLL_S
            if not self._processes[read.process].is_alive():
                self._replace(read.process)
                waited_s = 0.0
            elif 0 < self._timeout_s <= waited_s:
                raise SampleReadError(
                    f"the data loader processes sent nothing for {self._timeout_s:g} s; "
                    f"{self._reader.describe_reads()}; "
                    "is the file system responding? (--timeout gives it more time, --workers 0 reads without processes)"
                )
            elif waited_s == LONG_WAIT_S:
                logger.warning(f"warning: waiting for data for {waited_s:g} s; {self._reader.describe_reads()}")
        self._reads.remove(read)
        loaded = read.future.result()
        if isinstance(loaded, ExceptionWrapper):
            try:
                loaded.reraise()  # type: ignore[no-untyped-call]
            except Exception as error:
                mark_bad_sample(error, bad_sample_of(loaded))
                raise
        return loaded

    def _replace(self, number: int) -> None:
        """Fork a successor of a dead process, and repeat the requests that are unanswered."""
        dead = self._processes[number]
        dead.ask_to_exit()
        dead.end(monotonic() + EXIT_S)
        death = f"data loader process {number} {dead.describe_end()}"
        now = monotonic()
        if not may_replace_loader(self._replaced_at[number], now):
            raise SampleReadError(
                f"{death}, after {MAX_REPLACEMENTS} replacements within {REPLACEMENT_WINDOW_S / 60:g} minutes; "
                f"{self._reader.describe_reads()}; if memory is short, give fewer --workers"
            )
        logger.warning(f"warning: {death}; a new one reads its batches again")
        self._replaced_at[number].append(now)
        self._processes[number] = _Process(self._reader, number, self._count, self._received)
        for read in self._reads:
            if read.process == number and not read.future.done():
                read.future = Future()
                self._processes[number].request(read)


class _Process:
    """One loader process, and the thread that talks to it."""

    def __init__(self, reader: Reader, number: int, count: int, received: Callable[[Any], Any]) -> None:
        self._received = received
        self._requests: SimpleQueue[tuple[Read, Future[Any]] | None] = SimpleQueue()
        self._pipe_error = ""
        # Classes from a plugin file cannot be pickled for forkserver, the default from Python 3.14, or spawn.
        context = multiprocessing.get_context("fork")
        self._pipe, childs_pipe = context.Pipe()
        parent = os.getpid()

        def serve() -> None:
            self._pipe.close()
            _become_loader(reader, number, count)
            _answer_requests(reader, childs_pipe, parent)

        self._process = context.Process(target=serve, name=f"loader {number}", daemon=True)
        with childs_pipe:
            self._process.start()
        self._thread = DeviceThread(target=self._exchange, name=f"loader {number}")
        self._is_set_up = Event()
        threads = torch.get_num_threads()
        self._thread.start()
        self._is_set_up.wait(LONG_WAIT_S)
        torch.set_num_threads(threads)  # the thread's own setting has also become the default of later threads

    def request(self, read: Read) -> None:
        self._requests.put((read, read.future))

    def is_alive(self) -> bool:
        return self._process.is_alive() and self._thread.is_alive()

    def ask_to_exit(self) -> None:
        self._requests.put(None)

    def end(self, deadline: float) -> None:
        """Wait for the process to exit, and kill it at the deadline."""
        self._process.join(max(0.0, deadline - monotonic()))
        self._process.kill()
        self._process.join(POLL_S)  # not for ever: it may be blocked on a dead file system
        with suppress(RuntimeError):  # a garbage collection may call this on the thread itself
            self._thread.join(POLL_S)

    def describe_end(self) -> str:
        status = self._process.exitcode
        if status == -signal.SIGKILL:
            return "was killed (SIGKILL), perhaps for lack of memory"
        if not status:
            return f"has lost its connection ({self._pipe_error})"
        if status < 0:
            return f"was ended by signal {-status} ({signal.strsignal(-status)})"
        return f"has exited with status {status}"

    def _exchange(self) -> None:
        torch.get_num_threads()  # or the first operation would apply the default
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
        self._pipe.send(read.keys)
        try:
            loaded = self._pipe.recv()
            if not isinstance(loaded, ExceptionWrapper):
                loaded = self._received(loaded)
        except (OSError, EOFError):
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


def _become_loader(reader: Any, number: int, count: int) -> None:
    """Give this fork what data sets expect of a DataLoader's worker: one thread, its own seed and `get_worker_info`."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the training process reports Ctrl-C, and ends this one
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # not a handler of the script's
    torch.set_num_threads(1)
    base_seed = torch.empty((), dtype=torch.int64, device="cpu").random_(generator=torch.Generator().manual_seed(0))
    seed = int(base_seed) + number
    random.seed(seed)
    torch.default_generator.manual_seed(seed)
    np.random.seed(np.random.SeedSequence(seed).generate_state(4))
    info = loader_worker.WorkerInfo(id=number, num_workers=count, seed=seed, dataset=reader)
    patches.WORKER_INFO.set(loader_worker, _worker_info=info)


def _answer_requests(reader: Reader, pipe: Connection, parent: int) -> None:
    with suppress(OSError, EOFError):  # the training process is gone
        while os.getppid() == parent:  # later forks hold its end of the pipe open
            if not pipe.poll(4 * POLL_S):
                continue
            keys = pipe.recv()
            if keys is None:
                return
            try:
                pipe.send(reader.read_for_sending(keys))
            except Exception as error:
                wrapper = ExceptionWrapper(where="in a data loader process")  # type: ignore[no-untyped-call]
                mark_bad_sample(wrapper, bad_sample_of(error))
                pipe.send(wrapper)
