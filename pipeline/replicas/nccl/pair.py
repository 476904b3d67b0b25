"""An abortable two-rank communicator between two replicas of a stage.

Elastic pipelines share no torch.distributed world and no store. So each end builds its backend on a store of its own,
in a thread, and the carrier copies new entries between the two stores over p2p TCP. That opens no further port for
the rendezvous, and the training thread stays free to notice a loss.
"""

import os
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.core import patches
from pipeline.core.device_thread import DeviceThread

POLL_S = 0.002
# ProcessGroupNCCL reads these in its constructor. The carrier has its own deadlines and aborts, so torch's watchdog
# must neither end the process, nor abort behind the carrier's back, nor pause for a dump after a peer's death.
WATCHDOG_OFF = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DESYNC_DEBUG": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0",
}

MakeBackend = Callable[[Any, int, float], Any]  # (store, rank, timeout in seconds) -> a c10d backend of two ranks


class PairTransfer(Protocol):
    """A launched transfer, like c10d's `Work`. A failed transfer counts as completed, and `wait` then raises."""

    def is_completed(self) -> bool: ...
    def wait(self) -> object: ...


class PairCommunicator(Protocol):
    """One end of a communicator, which connects in the background from the moment it is made."""

    def is_connected(self) -> bool:
        """Whether a first transfer has gone both ways. Raises RuntimeError if connecting has failed."""

    def new_entries(self) -> Mapping[str, str]:
        """The rendezvous entries that the other end has not been given yet."""

    def add_entries(self, entries: Mapping[str, str]) -> None:
        """Take the other end's `new_entries`."""

    def swap(self, outgoing: Tensor, incoming: Tensor) -> PairTransfer:
        """Launch a send and a receive together; both are (bytes,) uint8, and one may be empty."""

    def begin_abort(self) -> None:
        """Start aborting all pending work; the communicator is unusable afterwards."""

    def finish_abort(self) -> None:
        """Wait, for a bounded time, for the abort that `begin_abort` has started."""


class TorchPair:
    """A `PairCommunicator` on a c10d backend: NCCL, or Gloo in tests."""

    def __init__(self, make_backend: MakeBackend, rank: int, device: torch.device, timeout_s: float) -> None:
        self._rank = rank
        self._device = device
        self._timeout_s = timeout_s
        self._store: Any = dist.HashStore()  # type: ignore[attr-defined]
        self._store.set_timeout(timedelta(seconds=timeout_s))
        self._shared: set[str] = set()
        self._backend: Any = None
        self._lock = threading.Lock()
        self._aborted = threading.Event()
        self._connected = False
        self._error: Exception | None = None
        self._aborting = DeviceThread(target=self._abort, name="nccl-abort")
        DeviceThread(target=self._connect, args=(make_backend,), name="nccl-connect").start()

    def _connect(self, make_backend: MakeBackend) -> None:
        """Connect by running a first transfer, which creates the communicator and blocks the launching thread."""
        try:
            with torch.cuda.device(self._device) if self._device.type == "cuda" else nullcontext():
                self._backend = make_backend(self._store, self._rank, self._timeout_s)
                if not self._aborted.is_set():
                    work = self.swap(*(torch.empty(8, dtype=torch.uint8, device=self._device) for _ in range(2)))
                    while not work.is_completed() and not self._aborted.wait(POLL_S):
                        pass
                    if not self._aborted.is_set():
                        work.wait()
                        self._connected = True
        except Exception as error:
            self._error = error
        if self._aborted.is_set():
            self._abort()

    def is_connected(self) -> bool:
        if self._error is not None:
            raise RuntimeError(str(self._error) or repr(self._error)) from self._error
        return self._connected

    def new_entries(self) -> Mapping[str, str]:
        entries = {key: self._store.get(key).hex() for key in self._store.list_keys() if key not in self._shared}
        self._shared.update(entries)
        return entries

    def add_entries(self, entries: Mapping[str, str]) -> None:
        self._shared.update(entries)
        for key, value in entries.items():
            self._store.set(key, bytes.fromhex(value))

    def swap(self, outgoing: Tensor, incoming: Tensor) -> PairTransfer:
        """Launch a two-rank all-to-all, which is one batched send and receive on the backend's own stream."""
        received = [0, 0]
        sent = [0, 0]
        received[1 - self._rank] = incoming.numel()
        sent[1 - self._rank] = outgoing.numel()
        work: PairTransfer = self._backend.alltoall_base(incoming, outgoing, received, sent)
        return work

    def begin_abort(self) -> None:
        """Abort in a thread: an abort may wait for the whole device, and so for the aborts of other communicators."""
        self._aborted.set()
        self._aborting.start()

    def finish_abort(self) -> None:
        if self._connected:  # torch cannot interrupt a communicator that is still connecting
            self._aborting.join(self._timeout_s)

    def _abort(self) -> None:
        with self._lock:
            backend = self._backend
            self._backend = None
        if backend is not None:
            backend.abort()


def nccl_backend(store: Any, rank: int, timeout_s: float) -> Any:
    """A non-blocking `ProcessGroupNCCL` of two ranks, on the current GPU, whose watchdog leaves the process alone."""
    backend: Any = dist.ProcessGroupNCCL
    options = backend.Options()
    options.config.blocking = 0
    patches.NCCL_TIMEOUT.check(options, "_timeout")
    options._timeout = timedelta(seconds=timeout_s)
    os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(max(1, round(timeout_s))))  # bounds connecting
    binding = {}
    if backend is getattr(dist, "ProcessGroupNCCL2", None):  # torch 2.16, which would derive a GPU from the rank
        binding["device_id"] = torch.device("cuda", torch.cuda.current_device())
        options.lazy_init = True  # connecting under the environment's lock could deadlock a ring of replicas
    with _environment(WATCHDOG_OFF):
        return backend(store, rank, 2, options, **binding)


_ENVIRONMENT_LOCK = threading.Lock()


@contextmanager
def _environment(values: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables temporarily, so that the pipeline's own groups keep the user's values."""
    with _ENVIRONMENT_LOCK:
        before = {name: os.environ[name] for name in values if name in os.environ}
        os.environ.update(values)
        try:
            yield
        finally:
            for name in values.keys() - before.keys():
                del os.environ[name]
            os.environ.update(before)
