"""A stand-in for `ProcessGroupNCCL` that moves the data over Gloo and keeps NCCL's rules.

- An operation runs on the communicator's own stream, after the work on the stream that launched it. `Work.wait()`
  orders the current stream behind it and does not block the host.
- A send occupies its stream until its receive runs, whatever its size. The operations of a batch progress together.
- A communicator connects at its first use, which blocks the host until all its ranks are there.
- Unless connected eagerly, single sends and receives use one communicator per pair and so do not match batched ones.
- A lost peer raises nothing: the operation hangs until `abort()` or the timeout. An aborted operation completes
  and leaves garbage. At the timeout the watchdog follows TORCH_NCCL_ASYNC_ERROR_HANDLING: by default it ends the
  process.
"""

import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import ErrorType
from torch.utils._python_dispatch import _disable_current_modes

from tests.simulated_gpu import machine, streams
from tests.simulated_gpu.faults import WATCHDOG_STATUS, Fault, where
from tests.simulated_gpu.memory import host_view, memory_of

_POLL_S = 0.005
_last_task: dict[int, streams.Task] = {}  # by device, for `Machine.serial_nccl`
_connections: list[Connection] = []  # never freed: Gloo's destructor would wait for aborted operations


class Operation(NamedTuple):
    """`start(gloo, copies)` begins the operation on flat host copies of `reads + writes` and returns Gloo's work."""

    what: str
    reads: list[Tensor]
    writes: list[Tensor]
    start: Callable[[Any, list[Tensor]], Any]


class Connection:
    """One NCCL communicator: a stream, and a Gloo backend that connects in the background."""

    def __init__(self, store, rank: int, size: int, device: torch.device, aborted: threading.Event) -> None:
        self.stream = streams.Stream(device)
        self.gloo = None
        _connections.append(self)

        def connect() -> None:
            store.set(f"here/{rank}", "")
            while not store.check([f"here/{each}" for each in range(size)]):  # a blocking wait could not be aborted
                if aborted.wait(_POLL_S):
                    return
            self.gloo = dist.ProcessGroupGloo(store, rank, size, timedelta(hours=1))

        streams.InternalThread(connect).start()


class Work:
    """A launched operation or batch."""

    def __init__(self, task: streams.Task, outputs: list[Tensor]) -> None:
        self.task = task
        self.launched = time.monotonic()
        self._outputs = outputs
        self._error: Exception | None = None
        self._ending = threading.Lock()

    def run(self, gloo, operations: list[Operation], views: list[list[Tensor]]) -> None:
        if self.task.done.is_set():
            return
        copies = [[view.clone() for view in each] for each in views]
        try:
            for work in [operation.start(gloo, each) for operation, each in zip(operations, copies, strict=True)]:
                work.wait()
        except RuntimeError:
            return  # the peer is gone, which NCCL does not notice
        results = [copy for op, each in zip(operations, copies, strict=True) for copy in each[len(op.reads) :]]
        with self._ending:
            if not self.task.done.is_set():
                for output, result in zip(self._outputs, results, strict=True):
                    output.copy_(result)
                self.task.done.set()

    def abort(self, error: Exception | None) -> None:
        with self._ending, _disable_current_modes():
            if not self.task.done.is_set():
                for output in self._outputs:
                    output.view(torch.uint8)[output.nbytes // 2 :] = 0x7F
                self._error = error
                self.task.done.set()

    def is_completed(self) -> bool:
        return streams.poll(self.task.clock, polled_before=True)

    def is_success(self) -> bool:
        return self._error is None

    def exception(self) -> Exception | None:
        return self._error

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Order the current stream behind this work. Only a `timeout` makes the host wait too."""
        streams.merge(streams.current_stream(self.task.stream.device).clock, self.task.clock)
        if timeout:
            if not self.task.done.wait(timeout.total_seconds()):
                raise dist.DistBackendError(f"{self.task.what} timed out after {timeout}")
            streams.host_wait(self.task.clock, "work.wait(timeout)")
        return True

    synchronize = block_current_stream = wait


@dataclass
class Options:
    is_high_priority_stream: bool = False
    config: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(blocking=1))
    _timeout: timedelta = timedelta(minutes=10)


class ProcessGroupNCCL:
    """The communicators of one group of ranks that meet at `store`."""

    Options = Options

    def __init__(self, store, rank: int, size: int, options: Options | timedelta | None = None) -> None:
        self.options = Options(_timeout=options) if isinstance(options, timedelta) else options or Options()
        self._store = store
        self._rank = rank
        self._size = size
        self._on_timeout = os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "3")  # read here, as torch does
        self._connections: dict[str, Connection] = {}
        self._works: list[Work] = []
        self._batch: list[Operation] | None = None
        self._eager = False
        self._error = ErrorType.SUCCESS
        self._aborted = threading.Event()
        streams.InternalThread(self._watch).start()

    def rank(self) -> int:
        return self._rank

    def size(self) -> int:
        return self._size

    def get_error(self) -> ErrorType:
        return self._error

    def _is_initialized(self) -> bool:
        return bool(self._connections) and all(each.gloo is not None for each in self._connections.values())

    def eager_connect_single_device(self, device: torch.device) -> None:
        self._eager = True
        connection = self._connection(device, None)
        if self.options.config.blocking != 0:
            self._await(connection)

    def send(self, tensors: list[Tensor], peer: int, tag: int = 0) -> Work | None:
        return self._transfer(tensors[0], peer, sends=True)

    def recv(self, tensors: list[Tensor], peer: int, tag: int = 0) -> Work | None:
        return self._transfer(tensors[0], peer, sends=False)

    def allreduce(self, tensors: list[Tensor] | Tensor, op=dist.ReduceOp.SUM) -> Work:
        tensors = [tensors] if isinstance(tensors, Tensor) else tensors
        options = dist.AllreduceOptions()
        options.reduceOp = getattr(op, "reduceOp", op)
        return self._launch([Operation("all_reduce", [], tensors, lambda gloo, host: gloo.allreduce(host, options))])

    def broadcast(self, tensor: Tensor, root: int) -> Work:
        return self._launch([Operation("broadcast", [], [tensor], lambda gloo, host: gloo.broadcast(host[0], root))])

    def allgather(self, outputs: list[Tensor], tensor: Tensor) -> Work:
        gather = Operation("all_gather", [tensor], outputs, lambda gloo, host: gloo.allgather([host[1:]], host[:1]))
        return self._launch([gather])

    def reduce(self, tensor: Tensor, root: int) -> Work:
        reads, writes = ([], [tensor]) if root == self._rank else ([tensor], [])
        return self._launch([Operation("reduce", reads, writes, lambda gloo, host: gloo.reduce(host[0], root))])

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor) -> Work:
        def start(gloo, host):
            host[1] = host[0].view(self._size, -1)[self._rank]
            return gloo.allreduce(host[:1])

        self._check_shard(output, tensor)
        return self._launch([Operation("reduce_scatter", [tensor], [output], start)])

    def all_gather_single(self, output: Tensor, tensor: Tensor) -> Work:
        self._check_shard(tensor, output)
        return self.allgather(list(output.view(self._size, -1)), tensor)

    def _check_shard(self, shard: Tensor, whole: Tensor) -> None:
        """NCCL lets the two overlap only where the shard is this rank's own part of the whole."""
        offset = shard.data_ptr() - whole.data_ptr()
        is_misplaced = -shard.nbytes < offset < whole.nbytes and offset != self._rank * shard.nbytes
        if is_misplaced or whole.nbytes != self._size * shard.nbytes:
            raise Fault(f"NCCL got a shard of {shard.nbytes} bytes at {offset} of {whole.nbytes} ({where()})")

    def alltoall_base(self, output: Tensor, tensor: Tensor, output_sizes: list[int], sizes: list[int]) -> Work:
        def start(gloo, host):
            return gloo.alltoall_base(host[1], host[0], output_sizes, sizes)

        return self._launch([Operation("all_to_all", [tensor], [output], start)])

    def _group_start(self) -> None:
        self._batch = []

    def _group_end(self) -> Work:
        batch = self._batch
        self._batch = None
        return self._launch(batch)

    def abort(self, error: Exception | None = None) -> None:
        self._aborted.set()
        for work in reversed(self._works):  # the last first, so that none starts because an earlier one has ended
            work.abort(error)

    def shutdown(self) -> None:
        """Wait for all operations, then close."""
        for connection in self._connections.values():
            streams.block_until(connection.stream.clock, "shutdown of a communicator")
        self._aborted.set()

    def end_threads(self) -> None:
        """End the watchdog and Gloo's threads, which poll, unless an operation is unfinished or was aborted."""
        if self._aborted.is_set() or not all(work.task.done.is_set() for work in self._works):
            return
        self._aborted.set()
        for connection in self._connections.values():
            connection.gloo = None

    def _transfer(self, tensor: Tensor, peer: int, *, sends: bool) -> Work | None:
        pair = None if self._eager or self._batch is not None else peer
        other = peer if pair is None else int(peer > self._rank)
        if sends:
            operation = Operation(f"send to {peer}", [tensor], [], lambda gloo, host: gloo.send(host, other, 0))
        else:
            operation = Operation(f"recv from {peer}", [], [tensor], lambda gloo, host: gloo.recv(host, other, 0))
        if self._batch is None:
            return self._launch([operation], pair)
        self._batch.append(operation)
        return None

    def _connection(self, device: torch.device, pair: int | None) -> Connection:
        """The communicator of the whole group, or that of this rank and `pair`."""
        key = "all" if pair is None else str(sorted((self._rank, pair)))
        if key not in self._connections:
            rank, size = (self._rank, self._size) if pair is None else (int(self._rank > pair), 2)
            store = dist.PrefixStore(f"simulated nccl/{key}", self._store)
            self._connections[key] = Connection(store, rank, size, device, self._aborted)
        return self._connections[key]

    def _await(self, connection: Connection) -> None:
        began = time.monotonic()
        while connection.gloo is None and not self._aborted.wait(_POLL_S):
            waited = time.monotonic() - began
            if waited > self.options._timeout.total_seconds():
                raise dist.DistBackendError("NCCL timeout while setting up a communicator")
            if waited > machine.current.patience_s:
                raise Fault(f"DEADLOCK: the first use of a communicator at {where()} waits for its other ranks")
        if self._aborted.is_set():
            raise dist.DistBackendError(f"NCCL communicator was aborted on rank {self._rank}")

    def _launch(self, operations: list[Operation], pair: int | None = None) -> Work:
        tensors = [tensor for operation in operations for tensor in operation.reads + operation.writes]
        if not all(tensor.is_cuda for tensor in tensors):
            raise Fault(f"NCCL needs CUDA tensors ({where()})")
        device = tensors[0].device
        connection = self._connection(device, pair)
        self._await(connection)
        stream = connection.stream
        what = f"NCCL {' + '.join(operation.what for operation in operations)} from {where()}"
        with streams.lock, _disable_current_modes():
            views = [[_flat(tensor) for tensor in each.reads + each.writes] for each in operations]
            stream.wait_stream(streams.current_stream(device))
            stream.launch()
            for operation in operations:
                for index, tensor in enumerate(operation.reads + operation.writes):
                    memory_of(tensor).access(tensor, stream, index >= len(operation.reads), what)
                    memory_of(tensor).recorded.add(stream.id)
            task = streams.Task(stream, what)
            if machine.current.serial_nccl and device.index in _last_task:
                task.after.append(_last_task[device.index])
            _last_task[device.index] = task
            work = Work(task, [_flat(tensor) for operation in operations for tensor in operation.writes])
            self._works = [*(each for each in self._works if not each.task.done.is_set()), work]
        task.start(lambda: work.run(connection.gloo, operations, views))
        return work

    def _watch(self) -> None:
        while not self._aborted.wait(0.1):
            for work in self._works:
                if work.task.done.is_set() or time.monotonic() - work.launched < self.options._timeout.total_seconds():
                    continue
                message = f"Watchdog caught collective operation timeout: {work.task.what}"
                self._error = ErrorType.TIMEOUT
                if self._on_timeout in ("1", "3"):
                    print(message, file=sys.stderr, flush=True)
                    os._exit(WATCHDOG_STATUS)
                if self._on_timeout == "2":
                    self.abort(dist.DistBackendError(message))


def _flat(tensor: Tensor) -> Tensor:
    """The elements of a device tensor in memory order, as a host tensor."""
    view = host_view(tensor)
    view = view.permute(sorted(range(view.dim()), key=view.stride, reverse=True))
    if not view.is_contiguous():
        raise Fault(f"NCCL needs dense, non-overlapping tensors ({where()})")
    return view.as_strided((view.numel(),), (1,))
