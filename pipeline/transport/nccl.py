"""Tensors between GPUs over NCCL, launched in the order of `schedules/launch_order.py`.

    send       queues the message; nothing is launched
    exchange   a header over Gloo tells the peer what is queued, and brings the messages' host data; then one batch
               launches all sends and receives
    recv       lets the compute stream wait for the batch that brings the message

Each pair of workers has one communicator and one stream. The host waits for headers only, never for a send.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from pipeline.errors import PeerOverdue
from pipeline.transport.protocol import (
    CHANNELS,
    HOST_CHANNELS,
    BaseTransport,
    Layout,
    Tensors,
    Transport,
    WorkerId,
    bytes_of,
    channels_of,
    decode_layouts,
    dense,
    encode_layouts,
    layout_of,
    split_host_data,
    with_host_data,
)

HEADER_CHANNEL = "A"
HEADER_UNIT = 64  # headers are padded to a multiple of this many integers, so their layout rarely changes
POLL_S = 2e-4


class NcclPeer(NamedTuple):
    """The two-rank group with another worker, and that worker's global rank."""

    group: dist.ProcessGroup
    rank: int


class _QueuedMessage(NamedTuple):
    channel: str
    microbatch: int
    tensors: Tensors
    host: dict[int, Tensor]


class _AnnouncedMessage(NamedTuple):
    channel: str
    microbatch: int
    layouts: tuple[Layout, ...]
    host: dict[int, Tensor]


class _LaunchedBatch(NamedTuple):
    """A launched exchange; it keeps what it sends alive."""

    peer: int
    works: Sequence[Any]
    sent: Sequence[_QueuedMessage]


class NcclTransport(BaseTransport):
    """The endpoint of a worker with its own GPU. Tests run it on CPUs over Gloo groups.

    Args:
        host: carries headers, norms and batch numbers.
        peers: the workers with which device messages are exchanged, by index.
    """

    def __init__(
        self, host: Transport, peers: Mapping[int, NcclPeer], *, who: WorkerId, device: torch.device, timeout_s: float
    ) -> None:
        self._host = host
        self._peers = peers
        self._who = who
        self._device = device
        self._timeout_s = timeout_s
        self._channels = channels_of(who.stages_per_worker)
        self._streams: dict[int, Any] = {}
        if device.type == "cuda":
            self._streams = {peer: torch.cuda.Stream(device) for peer in peers}  # type: ignore[no-untyped-call]
        self._queued = defaultdict[int, list[_QueuedMessage]](list)
        self._arriving = defaultdict[tuple[int, str], deque[tuple[int, Tensors, dict[int, Tensor], Any]]](deque)
        self._headers_sent = defaultdict[int, int](int)
        self._headers_received = defaultdict[int, int](int)
        self._launched: deque[_LaunchedBatch] = deque()
        self.bytes_sent = 0

    def warm_up(self) -> None:
        """Connect to all peers in both directions, blocking the host. Every worker calls it before the first step."""
        for peer in sorted(self._peers):  # all workers visit the pairs in the same order
            self.send(peer, HEADER_CHANNEL, 0, (torch.zeros(1, device=self._device),))
            self.exchange(peer, sends=True, receives=True)
            self.recv(peer, HEADER_CHANNEL, 0)
            self.settle()
        self.bytes_sent = 0

    def post(self, source: int, channel: str, microbatch: int) -> None:
        return None  # receives are launched by exchanges

    def send(self, to: int, channel: str, microbatch: int, tensors: Tensors) -> None:
        self.bytes_sent += sum(tensor.nbytes for tensor in tensors)
        if channel in HOST_CHANNELS:
            self._host.send(to, channel, microbatch, tensors)
        else:
            tensors, host = split_host_data(tensors)
            on_device = tuple(dense(tensor.detach().to(self._device)) for tensor in tensors)
            self._queued[to].append(_QueuedMessage(channel, microbatch, on_device, host))

    @override
    def exchange(self, peer: int, *, sends: bool, receives: bool) -> None:
        sent = self._queued.pop(peer, []) if sends else []
        if sends:
            self._send_header(peer, sent)
        expected = list(self._receive_header(peer)) if receives else []
        outgoing = [tensor for message in sent for tensor in message.tensors]
        with self._on_stream_of(peer, after=outgoing):
            incoming = [tuple(map(self._empty, message.layouts)) for message in expected]
            works = self._launch(peer, outgoing, [tensor for tensors in incoming for tensor in tensors])
            done = self._streams[peer].record_event() if self._streams else None
        for (channel, microbatch, _, host), tensors in zip(expected, incoming, strict=True):
            self._arriving[peer, channel].append((microbatch, tensors, host, done))
        self._launched.append(_LaunchedBatch(peer, works, sent))
        self._forget_finished()

    def _send_header(self, peer: int, messages: Sequence[_QueuedMessage]) -> None:
        numbers = [len(messages)]
        for channel, microbatch, tensors, host in messages:
            layouts = encode_layouts(tuple(map(layout_of, tensors)))
            numbers += [self._channels.index(channel), microbatch, len(layouts), len(host), *layouts, *host]
        numbers += [0] * (-len(numbers) % HEADER_UNIT)
        data = (tensor for message in messages for tensor in message.host.values())
        self._host.send(peer, HEADER_CHANNEL, self._headers_sent[peer], (torch.tensor(numbers), *data))
        self._headers_sent[peer] += 1

    def _receive_header(self, peer: int) -> Iterator[_AnnouncedMessage]:
        header, *data = self._host.recv(peer, HEADER_CHANNEL, self._headers_received[peer])
        self._headers_received[peer] += 1
        count, *numbers = header.tolist()
        for _ in range(count):
            channel, microbatch, length, on_host, *numbers = numbers
            host = {position: data.pop(0) for position in numbers[length : length + on_host]}
            yield _AnnouncedMessage(self._channels[channel], microbatch, decode_layouts(numbers[:length]), host)
            numbers = numbers[length + on_host :]

    def _empty(self, layout: Layout) -> Tensor:
        return torch.empty_strided(layout.shape, layout.stride, dtype=layout.dtype, device=self._device)

    @contextmanager
    def _on_stream_of(self, peer: int, *, after: Sequence[Tensor]) -> Iterator[None]:
        """Switch to the peer's stream, which first waits for the computation of the tensors in `after`."""
        if not self._streams:
            yield
            return
        stream = self._streams[peer]
        if after:
            stream.wait_stream(torch.cuda.current_stream(self._device))
        for tensor in after:
            tensor.record_stream(stream)
        with torch.cuda.stream(stream):
            yield

    def _launch(self, peer: int, outgoing: Sequence[Tensor], incoming: Sequence[Tensor]) -> Sequence[Any]:
        group, rank = self._peers[peer]
        operations = [
            dist.P2POp(operation, bytes_of(tensor), rank, group)
            for operation, tensors in ((dist.isend, outgoing), (dist.irecv, incoming))
            for tensor in tensors
            if tensor.nbytes
        ]
        works = dist.batch_isend_irecv(operations) if operations else []
        for work in works:
            work.wait()  # NCCL: the current stream waits, not the host
        return works if self._streams else []

    def recv(self, source: int, channel: str, microbatch: int) -> Tensors:
        if channel in HOST_CHANNELS:
            return self._host.recv(source, channel, microbatch)
        if not self._arriving[source, channel]:
            raise RuntimeError(
                f"{self._who} needs {CHANNELS[channel[0]]} {microbatch} from {self._who.name(source)}, and no exchange "
                "has launched it: NCCL needs programs of a PipelineSpec(ordered=True)"
            )
        number, tensors, host, done = self._arriving[source, channel].popleft()
        if number != microbatch:
            raise self._who.wrong(source, channel, microbatch, number)
        if done is not None:
            current = torch.cuda.current_stream(self._device)
            current.wait_event(done)
            for tensor in tensors:
                tensor.record_stream(current)
        return with_host_data(tensors, host)

    def _forget_finished(self) -> None:
        while self._launched and all(work.is_completed() for work in self._launched[0].works):
            self._launched.popleft()

    @override
    def settle(self) -> None:
        deadline = time.monotonic() + self._timeout_s
        self._forget_finished()
        while self._launched:
            if time.monotonic() > deadline:
                peer = self._who.name(self._launched[0].peer)
                raise PeerOverdue(f"{self._who} waited {self._timeout_s:g} s for an NCCL transfer with {peer}")
            time.sleep(POLL_S)
            self._forget_finished()

    def flush(self) -> None:
        self.settle()
        self._host.flush()

    def close(self) -> None:
        self._queued.clear()
        self._arriving.clear()
        self._peers = {}  # the groups must be destroyed before the interpreter exits
        self._host.close()
