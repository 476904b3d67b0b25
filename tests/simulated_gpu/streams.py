"""CUDA streams and events as vector clocks.

A kernel normally runs at once, on the thread that launches it. The clocks record what a real device would have
guaranteed at that point, so a missing wait is found whatever the timing. Only NCCL operations, and kernels queued
behind them on a side stream, are really asynchronous: each is a `Task` with a thread of its own.
"""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterator

import torch

from tests.simulated_gpu import machine
from tests.simulated_gpu.faults import Fault, counters, where

Clock = dict[int, int]  # stream id -> the number of its operations that are known to be complete

lock = threading.RLock()  # guards clocks and memory records; never held during a wait
host_clock: Clock = {}  # all host threads count as one
_tasks: list[Task] = []
_streams: list[Stream] = []
_default_streams: dict[int, Stream] = {}
_thread = threading.local()
_contexts: set[int] = set()  # the devices that this process has selected or computed on
_ids = itertools.count()


def merge(into: Clock, other: Clock) -> None:
    with lock:
        for key, tick in list(other.items()):
            if into.get(key, 0) < tick:
                into[key] = tick


class InternalThread(threading.Thread):
    """A thread of the simulator itself, in which operations are not intercepted."""

    def __init__(self, target: Callable[[], object]) -> None:
        super().__init__(target=target, daemon=True)


class Task:
    """The operation last launched on `stream`, which runs once everything before it is complete."""

    def __init__(self, stream: Stream, what: str) -> None:
        self.stream = stream
        self.what = what
        self.clock = dict(stream.clock)
        self.done = threading.Event()
        self.after = unfinished(self.clock)
        _tasks.append(self)

    def start(self, run: Callable[[], object]) -> None:
        """Call `run`, which must set `done`, in a new thread when this task's turn has come."""

        def run_in_order() -> None:
            for task in self.after:
                task.done.wait()
            self.after = []
            try:
                run()
            except Exception as error:
                counters.faults.append(f"{self.what} failed: {error!r}")
                self.done.set()

        InternalThread(run_in_order).start()


def unfinished(clock: Clock) -> list[Task]:
    """The tasks up to `clock` that are not complete."""
    with lock:
        _tasks[:] = [task for task in _tasks if not task.done.is_set()]
        return [task for task in _tasks if task.clock[task.stream.id] <= clock.get(task.stream.id, 0)]


def block_until(clock: Clock, why: str) -> None:
    """Block this thread until the tasks up to `clock` are complete."""
    for task in unfinished(clock):
        if not task.done.wait(machine.current.patience_s):
            raise Fault(f"DEADLOCK: {why} at {where()} waits for {task.what}, which does not complete")


def host_wait(clock: Clock, why: str) -> None:
    """A wait of the host that a real device would cause too: it is counted, and orders later work."""
    clock = dict(clock)
    block_until(clock, why)
    counters.waits[f"{where()} {why}"] += 1
    merge(host_clock, clock)


def poll(clock: Clock, polled_before: bool) -> bool:
    """Whether the work up to `clock` is complete. The device is slow: a first poll never finds new progress."""
    if any(host_clock.get(key, 0) < tick for key, tick in list(clock.items())):
        if not polled_before or unfinished(clock):
            return False
        merge(host_clock, clock)
    return True


def device_index(device=None) -> int:
    if isinstance(device, int):
        return device
    index = None if device is None else torch.device(device).index
    return getattr(_thread, "device", 0) if index is None else index


def set_device(device) -> None:
    _thread.device = device_index(device)
    _contexts.add(_thread.device)


def need_context(index: int, why: str) -> None:
    """Report a call that would create a context on a device other than those that this process works on."""
    if _contexts and index not in _contexts:
        thread = threading.current_thread().name
        counters.faults.append(f"CONTEXT on cuda:{index}: {why} at {where()}; thread {thread} has not set its device")


@contextlib.contextmanager
def use_device(device) -> Iterator[None]:
    before = device_index()
    set_device(device)
    try:
        yield
    finally:
        _thread.device = before  # torch creates no context for this


class Stream:
    """Stands in for `torch.cuda.Stream`."""

    def __init__(self, device=None, priority=0) -> None:
        self.id = next(_ids)
        self.priority = priority
        self.device = torch.device("cuda", device_index(device))
        self.clock: Clock = {}
        self._polled: Clock = {}
        self._entered: list = []
        _streams.append(self)

    @property
    def is_default(self) -> bool:
        return self is default_stream(self.device)

    def launch(self) -> None:
        """Count one more operation, which comes after everything that the host has waited for."""
        _contexts.add(self.device.index)
        merge(self.clock, host_clock)
        self.clock[self.id] = self.clock.get(self.id, 0) + 1

    def wait_stream(self, other: Stream) -> None:
        merge(self.clock, other.clock)

    def wait_event(self, event: Event) -> None:
        merge(self.clock, event.clock)

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def synchronize(self) -> None:
        host_wait(self.clock, "stream.synchronize")

    def query(self) -> bool:
        before = self._polled
        self._polled = dict(self.clock)
        return poll(self._polled, before == self._polled)

    def is_capturing(self) -> bool:
        return False

    def __enter__(self) -> Stream:
        self._entered.append(use_stream(self))
        self._entered[-1].__enter__()
        return self

    def __exit__(self, *error) -> None:
        self._entered.pop().__exit__(*error)


class Event:
    """Stands in for `torch.cuda.Event`."""

    def __init__(self, enable_timing=False, blocking=False, **_) -> None:
        self.clock: Clock = {}
        self._time = 0.0
        self._polled = False

    def record(self, stream: Stream | None = None) -> None:
        if stream is None:
            need_context(device_index(), "recording an event")
        with lock:
            self.clock = dict((stream or current_stream()).clock)
        self._time = time.perf_counter()
        self._polled = False

    def query(self) -> bool:
        before = self._polled
        self._polled = True
        return poll(self.clock, before)

    def synchronize(self) -> None:
        host_wait(self.clock, "event.synchronize")

    def wait(self, stream: Stream | None = None) -> None:
        (stream or current_stream()).wait_event(self)

    def elapsed_time(self, end: Event) -> float:
        return (end._time - self._time) * 1e3


def default_stream(device=None) -> Stream:
    index = device_index(device)
    with lock:
        if index not in _default_streams:
            _default_streams[index] = Stream(index)
        return _default_streams[index]


def current_stream(device=None) -> Stream:
    index = device_index(device)
    return getattr(_thread, "streams", {}).get(index) or default_stream(index)


@contextlib.contextmanager
def use_stream(stream: Stream | None) -> Iterator[None]:
    if stream is None:
        yield
        return
    before = getattr(_thread, "streams", {})
    _thread.streams = {**before, stream.device.index: stream}
    try:
        with use_device(stream.device):
            yield
    finally:
        _thread.streams = before
        need_context(device_index(), "leaving a stream")  # torch sets the earlier stream, and with it its device


def device_clock(device=None) -> Clock:
    """Everything launched on any stream of a device."""
    clock: Clock = {}
    for stream in list(_streams):
        if stream.device.index == device_index(device):
            merge(clock, stream.clock)
    return clock


def synchronize(device=None) -> None:
    if device is None:
        need_context(device_index(), "synchronize")
    host_wait(device_clock(device), "torch.cuda.synchronize")
