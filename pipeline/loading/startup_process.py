"""The loader process that reads a user's data for the start-up: for the example batch, trials and fingerprints.

A data set may open a file at its first read. If the training process made that read, all loader processes would inherit
the open file and share its position. So where loader processes are asked for, the training process makes no read.

    training process    call(function, data, 3) ─────────────────────────────► the result, or its exception
    loader process                              └─► function(its own data, 3) ─┘
"""

import gc
import io
import mmap
import pickle
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from types import FunctionType
from typing import Any, NamedTuple, TypeVar, override

import cloudpickle
import torch
from torch import Tensor
from torch.utils.data import get_worker_info

from pipeline.core.error_report import error_chain
from pipeline.errors import UserError, type_and_message
from pipeline.loading.loader_options import IN_PROCESS, LoaderOptions
from pipeline.loading.processes import SAMPLES_ON_GPU, LoaderProcesses, has_used_gpu_in_fork
from pipeline.loading.read_once import is_trial, reading_microbatch

T = TypeVar("T")

ANSWER_BYTES = 128 << 20  # size of the shared memory through which a fork answers; only written pages are allocated
_NUMPY_DTYPES = (torch.uint8, torch.int32, torch.int64, torch.bool, torch.float32, torch.float64)
_running: set[StartupProcess] = set()


class CannotSend(Exception):
    """The arguments of a call cannot be pickled, or cannot be unpickled in the loader process."""


class StartupProcess:
    """Runs functions on a user's data in one loader process, which the first call starts.

    Args:
        options: with no workers, the functions run in the caller's process.
        shared: the objects that the process has a copy of. Among a call's arguments, they stand for those copies.
        seed: the seed of the loader process, in place of `options.startup_seed`.
    """

    def __init__(
        self, options: LoaderOptions = IN_PROCESS, shared: Sequence[object] = (), *, seed: int | None = None
    ) -> None:
        self._options = options
        self._shared = shared
        self._seed = options.startup_seed if seed is None else seed
        self._processes: LoaderProcesses | None = None
        self._memory: mmap.mmap | None = None
        self._lock = threading.RLock()  # workers that are threads share their data

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        return StartupProcess, ()  # only pickled for a loader process, which reads the data itself

    def call(self, function: Callable[..., T], *args: Any, is_long: bool = False) -> T:
        """Return `function(*args)`, or raise its exception. Within a feed's read, it runs in the caller's process.

        Args:
            is_long: the function may iterate over all the data, so the timeout of a read does not apply.

        Raises:
            CannotSend: the function has not been called.
        """
        if not self._options.workers or not is_trial() or get_worker_info() is not None:
            return function(*args)
        request = io.BytesIO()
        try:
            _RequestPickler(request, self._shared).dump((function, args))
        except Exception as error:  # an object may raise any exception when it is pickled
            raise CannotSend(type_and_message(error)) from error
        with self._lock:
            processes = self._started()
            try:
                answer = processes.result(processes.submit(request.getvalue(), turn=0), is_long=is_long)
            except BaseException:  # the loader process may still be reading
                self.close()
                raise
            if isinstance(answer, int):
                assert self._memory is not None
                answer = memoryview(self._memory)[:answer]
            outcome = pickle.loads(answer)
        if isinstance(outcome, _Failure):
            raise outcome.exception()
        result: T = outcome
        return result

    def start(self) -> None:
        """Start the process now, so that a spawned process imports its modules while the caller does other work."""
        if self._options.workers:
            with self._lock:
                self._started()

    def _started(self) -> LoaderProcesses:
        if self._processes is None:
            if self._options.context is None:  # the start-up reads hundreds of samples, and a pipe is slow for images
                self._memory = mmap.mmap(-1, ANSWER_BYTES)
            self._processes = LoaderProcesses(
                _Caller(self._shared, self._memory),
                1,
                received=lambda answer: answer,
                timeout_s=self._options.timeout_s,
                options=self._options,
                seed=self._seed,
            )
            _running.add(self)
        return self._processes

    def close(self) -> None:
        """End the process; a further call starts another."""
        with self._lock:
            if self._processes is not None:
                self._processes.close()
            self._processes = None
            self._memory = None
            _running.discard(self)


def end_startup_processes() -> None:
    """End all start-up processes. A fork keeps alive what its parent frees later, such as the other stages' weights."""
    for process in list(_running):
        process.close()


@dataclass(frozen=True)
class _Caller:
    """The `Reader` of the start-up process, which runs the requested calls."""

    shared: Sequence[object]
    memory: mmap.mmap | None

    def read_for_sending(self, request: bytes) -> bytes | int:
        """Return the pickled outcome of a call, or its length if it is in `memory`."""
        try:
            function, args = _RequestUnpickler(io.BytesIO(request), self.shared).load()
        except Exception as error:
            return pickled(_Failure([CannotSend(type_and_message(error))], ""))
        try:
            with reading_microbatch(()):  # forgets the micro-batch during which this process was forked
                return self._answer(function(*args))
        except Exception as error:
            if has_used_gpu_in_fork(error):
                return pickled(_Failure([UserError(SAMPLES_ON_GPU)], ""))
            chain = [_sendable(link) for link in error_chain(error)]
            return pickled(_Failure(chain, traceback.format_exc()))

    def _answer(self, result: Any) -> bytes | int:
        if self.memory is not None:
            with suppress(Exception):  # either the result is too large, or `pickled` reports the error
                self.memory.seek(0)
                ResultPickler(self.memory, pickle.HIGHEST_PROTOCOL).dump(result)
                return self.memory.tell()
        return pickled(result)

    def describe_reads(self) -> str:
        return "process 0 was reading samples during start-up"


class LoaderTraceback(Exception):
    """The traceback of an exception in a loader process, attached as that exception's last cause."""


class _Failure(NamedTuple):
    """An exception with its chain of causes, which pickling would lose."""

    chain: list[BaseException]
    traceback: str

    def exception(self) -> BaseException:
        for error, cause in pairwise([*self.chain, LoaderTraceback(f"\n{self.traceback}")]):
            error.__cause__ = cause
        return self.chain[0]


def _sendable(error: BaseException) -> BaseException:
    with suppress(Exception):  # the error's constructor may take other arguments than it stores
        if str(pickle.loads(pickled(error))) == str(error):
            return error
    stand_in = RuntimeError(type_and_message(error))
    vars(stand_in).update({name: value for name, value in vars(error).items() if isinstance(value, str)})
    return stand_in


class _RequestPickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, shared: Sequence[object]) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._positions = {id(value): position for position, value in enumerate(shared)}

    @override
    def persistent_id(self, value: Any) -> int | None:
        return self._positions.get(id(value))


class _RequestUnpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, shared: Sequence[object]) -> None:
        super().__init__(file)
        self._shared = shared

    @override
    def persistent_load(self, position: Any) -> object:
        return self._shared[position]


def pickled(value: Any) -> bytes:
    """Return a batch or a sample as bytes, for `pickle.loads` in the process that has started this one."""
    file = io.BytesIO()
    try:
        ResultPickler(file, pickle.HIGHEST_PROTOCOL).dump(value)
    except (pickle.PicklingError, TypeError) as error:
        raise UserError(
            f"a batch cannot be sent from a loader process ({error}); "
            "keep only tensors and plain values in it, or use --workers 0"
        ) from None
    return file.getvalue()


class ResultPickler(pickle.Pickler):
    """Pickles a tensor without the rest of its storage, and also classes and functions that cannot be imported."""

    @override
    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, Tensor) and value.is_cuda:
            raise UserError(SAMPLES_ON_GPU)
        if type(value) is Tensor and value.layout is torch.strided and not value.is_nested:
            if value.dtype in _NUMPY_DTYPES and value.is_contiguous() and not value.requires_grad:
                return torch.from_numpy, (value.numpy(force=True),)
            copied: Any = value.detach().clone().requires_grad_(value.requires_grad)
            return copied.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        if isinstance(value, type) and value.__module__ != "builtins" and not _is_importable(value):
            return _class_of_parent, (id(value), value.__qualname__, _by_value(value))
        if isinstance(value, FunctionType) and not _is_importable(value):
            return _function_of_parent, (id(value), value.__qualname__, _by_value(value))
        return NotImplemented


def _is_importable(value: type | FunctionType) -> bool:
    found: Any = sys.modules.get(value.__module__)
    for name in value.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is value


@cache
def _by_value(kind: type | FunctionType) -> bytes:
    try:
        return bytes(cloudpickle.dumps(kind))
    except Exception:  # methods may refer to anything, and the parent probably has the original
        return b""


@cache
def _class_of_parent(address: int, name: str, by_value: bytes) -> Any:
    """Return the class that a fork has inherited from this process; a copy, if the fork has defined it."""
    unseen: list[type] = [object]
    while unseen:
        kind = unseen.pop()
        if id(kind) == address and kind.__qualname__ == name:
            return kind
        unseen += type.__subclasses__(kind)
    return cloudpickle.loads(by_value)


@cache
def _function_of_parent(address: int, name: str, by_value: bytes) -> Any:
    """Like `_class_of_parent`, for a function; later batches are compared with the function by identity."""
    for candidate in gc.get_objects():
        if id(candidate) == address and type(candidate) is FunctionType and candidate.__qualname__ == name:
            return candidate
    return cloudpickle.loads(by_value)
