"""The process groups, buffers, thread and side stream that all DDP models of one process group share.

The ranks exchange buckets in the order in which DDP hands them over. That order is the same on all ranks for the models
of one process group, as stock DDP needs too. A model on another group has an order, and so a connection, of its own.

Under NCCL the host only launches an exchange on the side stream; under Gloo a thread runs the exchange.
"""

import itertools
import os
import secrets
import socket
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.cluster.json_collectives import gather_values
from pipeline.cluster.nccl_groups import nccl_group_arguments
from pipeline.core.all_reduce_codecs import INT8, PRETEND_HOSTS
from pipeline.replicas.all_reduce import has_nccl
from pipeline.replicas.buckets import int8_unit
from pipeline.replicas.host_reduce.rendezvous import HostRendezvous
from pipeline.replicas.int8_mean import Int8Exchange, exchange_stream, largest_part
from pipeline.torch_internals import group_timeout

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")

# For each process group, its connections by whether NCCL carries them. A connection must not refer to its group.
_connections: weakref.WeakKeyDictionary[dist.ProcessGroup, dict[bool, Connection]] = weakref.WeakKeyDictionary()


def connect(group: dist.ProcessGroup, device: torch.device) -> Connection:
    """Return the connection of a group of all ranks for models on this device. Only the first call is collective."""
    connections = _connections.setdefault(group, {})
    nccl = has_nccl(group, device)
    if nccl not in connections:
        with torch.inference_mode(False):  # later models write into the connection's buffers
            connections[nccl] = Connection(group, device, nccl=nccl)
    return connections[nccl]


def gather_from_ranks(value: Any, group: dist.ProcessGroup, device: torch.device) -> list[Any]:
    """Return every rank's value, by global rank. Values pass through the device only if the group needs that."""
    if "cpu:" in dist.get_backend_config(group):
        device = torch.device("cpu")
    values = gather_values(value, group, device=device)
    return [values[dist.get_group_rank(group, rank)] for rank in range(len(values))]


class Connection:
    """Exchanges buckets between hosts, one after another. If all ranks share a host, it makes no group and no buffer.

    Attributes:
        hosts: the host of each rank.
        device: where the exchange needs its tensors.
        unit, piece_size: in elements; an int8 piece is a multiple of `unit`, and no larger than `piece_size`.
    """

    def __init__(self, group: dist.ProcessGroup, device: torch.device, *, nccl: bool) -> None:
        gather = partial(gather_from_ranks, group=group, device=device)
        self.hosts, tokens = zip(*gather([_host_name(), secrets.token_hex(8)]), strict=True)
        self.nccl = nccl
        self._token = tokens[0]  # torchrun's store may still hold the keys of an earlier group or attempt
        self._models = itertools.count()
        if not self.spans_hosts:
            return

        rendezvous = HostRendezvous(
            rank=dist.get_rank(),
            stage=0,
            host=self.hosts[dist.get_rank()],
            gather=gather,
            new_group=partial(_new_group, device=device, timeout=group_timeout(group, device)),
        )
        groups = rendezvous.host_groups(is_wanted=True, nccl=nccl)
        assert groups is not None
        self.device = device if nccl else torch.device("cpu")
        self.unit = int8_unit(self.hosts)
        self.piece_size = largest_part(groups)
        self.exchange = Int8Exchange(groups, self.piece_size, self.device)
        self._stream: torch.cuda.Stream | None = None
        self._launching = threading.Lock()  # autograd has a thread for each GPU
        # Python joins this thread at exit. A daemon thread could be inside torch then, which aborts the process.
        self._thread = None if nccl else ThreadPoolExecutor(1, "the exchange of int8 gradients")
        if nccl:
            self._warm_up()

    @property
    def spans_hosts(self) -> bool:
        return len(set(self.hosts)) > 1

    def new_store_key(self) -> str:
        """Return a store key for the next model that trains. The key is the same on all ranks."""
        return f"heturun/{self._token}/{next(self._models)}"

    def start(self, average: Callable[[], None], buffer: Tensor) -> torch.futures.Future[Tensor]:
        """Run `average` after all earlier exchanges, once the current stream has filled the buffer."""
        filled = torch.cuda.current_stream(buffer.device).record_event() if buffer.is_cuda else None
        # Given its device, a future makes the waiting stream wait for the stream that has set the result.
        mean: torch.futures.Future[Tensor] = torch.futures.Future(devices=[buffer.device] if buffer.is_cuda else None)

        def run() -> None:
            with self._launching, self._on_side_stream(buffer.device, filled):
                average()
                mean.set_result(buffer)

        def run_or_fail() -> None:
            try:
                run()
            except Exception as error:
                mean.set_exception(error)  # type: ignore[arg-type]

        if self._thread is None:
            run()
            return mean
        outcome = mean.then(lambda done: done.wait())  # DDP would mistake a bare exception for the result
        try:
            self._thread.submit(run_or_fail)
        except RuntimeError:  # the main thread has ended, and another thread continues training
            self._thread.shutdown()
            run_or_fail()
        return outcome

    def _warm_up(self) -> None:
        """Run each collective with the least and the most data, since NCCL allocates for each algorithm it uses."""
        with self._on_side_stream(self.device, torch.cuda.current_stream(self.device).record_event()):
            zeros = torch.zeros(self.piece_size, dtype=torch.float32, device=self.device)
            for size, codec in itertools.product((self.unit, self.piece_size), (None, INT8)):
                self.exchange.average(zeros[:size], codec)

    @contextmanager
    def _on_side_stream(self, device: torch.device, filled: torch.cuda.Event | None) -> Iterator[None]:
        if filled is None:
            yield
            return
        if self._stream is None:
            self._stream = exchange_stream(device)
        # Leaving a stream restores the stream of the thread's current device, which would get a context if it differs.
        with torch.cuda.device(self._stream.device), torch.cuda.stream(self._stream):
            self._stream.wait_event(filled)
            yield


def _new_group(ranks: Sequence[int], backend: str, *, device: torch.device, timeout: timedelta | None) -> Any:
    """Create a process group for a model on `device`, which need not be the GPU whose number is LOCAL_RANK."""
    # If the program has bound its default group to a GPU, torch splits that group's communicator, on that GPU.
    is_bound = getattr(dist.group.WORLD, "bound_device_id", None) is not None
    arguments = nccl_group_arguments(device) if backend == "nccl" and not is_bound else {}
    return dist.new_group(list(ranks), timeout, backend, **arguments)


def _host_name() -> str:
    """Return a name that the ranks of one host share. Containers may have equal names on different hosts."""
    node_rank = os.environ.get("GROUP_RANK") or os.environ.get("NODE_RANK", "")
    boot_id = BOOT_ID.read_text() if os.access(BOOT_ID, os.R_OK) and not node_rank else ""
    name = f"{socket.gethostname()} {node_rank} {boot_id}"
    if pretended := os.environ.get(PRETEND_HOSTS):
        name += f" {dist.get_rank() * int(pretended) // dist.get_world_size()}"
    return name
