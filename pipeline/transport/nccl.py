"""Tensors between GPUs over NCCL, launched in the order of `schedules/launch_order.py`.

    send       queues the message; nothing is launched
    exchange   a header over Gloo tells the peer what is queued, and brings the messages' host data; then the sends and
               the receives are launched
    recv       lets the compute stream wait for the transfer that brings the message

Two workers share one communicator, and launch what crosses between them as one batch. As in plain PyTorch, a batch
starts only after the computations that were launched before it. A receive that started sooner would hold its SMs while
it waits, and cuDNN's channels-last BatchNorm, which needs all SMs at once, could then wait for it for ever.

Under --nccl-duplex, each direction has its own communicator, and receives wait for no computation. NCCL then needs one
launch order on all ranks, so both ends first launch the forward direction, towards the higher worker.

The host waits for headers only, never for a send. No header can be left out, since any message may have new shapes.
But the header of a reserved transfer (`reservations.py`) is read only in `recv`, so a stalled peer holds up no earlier
work. The launch order is the same either way. That order allows for a host that waits while a kernel is loaded, so
users need not set CUDA_MODULE_LOADING.
"""

import time
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from types import MappingProxyType
from typing import Any, NamedTuple, override

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.core.nccl_kernels import DUPLEX_REMEDY
from pipeline.errors import PeerOverdue
from pipeline.transport.device_wait import DeviceWaiter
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
from pipeline.transport.reservations import Reservation, ReservationPolicy, Terms

HEADER_CHANNEL = "A"
HEADER_UNIT = 64  # headers are padded to a multiple of this many integers, so their layout rarely changes
POLL_S = 2e-4


class NcclPeer(NamedTuple):
    """Another worker's global rank, and the two-rank groups for transfers with it.

    Attributes:
        shared: carries both directions.
        by_direction: under --nccl-duplex, the groups towards the higher and towards the lower worker.
    """

    rank: int
    shared: dist.ProcessGroup
    by_direction: Sequence[dist.ProcessGroup] = ()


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


class _Header(NamedTuple):
    """The messages of a transfer; `misfits` are their tensors, if NCCL does not carry them."""

    messages: Sequence[_AnnouncedMessage]
    misfits: Tensors | None


class _LaunchedReceive(NamedTuple):
    buffers: Tensors
    works: Sequence[Any]


class _ArrivingMessage(NamedTuple):
    microbatch: int
    tensors: Tensors
    host: dict[int, Tensor]
    receive: _LaunchedReceive


@dataclass
class _Inbox:
    """The transfers from one peer that have yet to be divided into messages, and their headers read so far."""

    reservation: Reservation = field(default_factory=Reservation)
    num_launched: int = 0
    receives: deque[_LaunchedReceive] = field(default_factory=deque)
    headers: deque[_Header] = field(default_factory=deque)


class _LaunchedBatch(NamedTuple):
    """A batch of NCCL operations; it keeps what it sends alive."""

    peer: int
    works: Sequence[Any]
    sent: Sequence[Tensor]


_encoded = lru_cache(maxsize=256)(encode_layouts)
_decoded = lru_cache(maxsize=256)(decode_layouts)


class NcclTransport(BaseTransport):
    """The endpoint of a worker with its own GPU. Tests run it on CPUs over Gloo groups.

    Args:
        host: carries headers, norms and batch numbers.
        peers: the workers with which device messages are exchanged, by index.
        reserved: how many transfers to each peer may be reserved ahead; by default none.
    """

    def __init__(
        self,
        host: Transport,
        peers: Mapping[int, NcclPeer],
        *,
        who: WorkerId,
        device: torch.device,
        timeout_s: float,
        reserved: Mapping[int, int] = MappingProxyType({}),
    ) -> None:
        self._host = host
        self._peers = peers
        self._who = who
        self._device = device
        self._is_on_gpu = device.type == "cuda"
        self._timeout_s = timeout_s
        self._channels = channels_of(who.stages_per_worker)
        self._duplex_peers: set[int] = set()
        self._receive_streams: dict[int, Any] = {}  # duplex peer -> a stream that waits for no computation
        self._queued = defaultdict[int, list[_QueuedMessage]](list)
        self._policies = defaultdict[int, ReservationPolicy](ReservationPolicy)
        self._policies.update({peer: ReservationPolicy(ahead) for peer, ahead in reserved.items()})
        self._inboxes = defaultdict[int, _Inbox](_Inbox)
        self._arriving = defaultdict[tuple[int, str], deque[_ArrivingMessage]](deque)
        self._headers_sent = defaultdict[int, int](int)
        self._headers_received = defaultdict[int, int](int)
        self._launched: deque[_LaunchedBatch] = deque()
        self.bytes_sent = 0

    def warm_up(self, *, duplex: bool = False) -> None:
        """Connect all communicators, blocking the host. Every worker calls it before the first step.

        Args:
            duplex: use one communicator per direction with each peer that asks for that too.
        """
        for peer in sorted(self._peers):  # all workers visit the pairs in the same order
            self._send_on_host(peer, (torch.tensor([duplex], device="cpu"),))
            (peer_is_duplex,) = self._receive_on_host(peer)
            if duplex and peer_is_duplex:
                self._duplex_peers.add(peer)
                if self._is_on_gpu:
                    self._receive_streams[peer] = torch.cuda.Stream(self._device)  # type: ignore[no-untyped-call]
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
    def release(self, to: int, channel: str, *, keep: int) -> None:
        self._host.release(to, channel, keep=keep)

    @override
    def exchange(self, peer: int, *, sends: bool, receives: bool) -> None:
        outgoing = self._announce(peer, self._queued.pop(peer, [])) if sends else ()
        if peer not in self._duplex_peers:
            self._launch(peer, outgoing, receives=receives, is_forward=True)
        elif peer > self._who.stage:
            self._launch(peer, outgoing, receives=False, is_forward=True)
            self._launch(peer, (), receives=receives, is_forward=False)
        else:
            self._launch(peer, (), receives=receives, is_forward=True)
            self._launch(peer, outgoing, receives=False, is_forward=False)
        self._forget_finished()

    def _announce(self, peer: int, messages: Sequence[_QueuedMessage]) -> Sequence[Tensor]:
        """Send the header of these messages, and return what NCCL is to carry."""
        tensors = [tensor for message in messages for tensor in message.tensors]
        policy = self._policies[peer]
        terms = policy.next_terms(tuple(map(layout_of, tensors)))
        if terms.fits:
            self._send_header(peer, messages, terms, ())
            return tensors
        if tensors and self._is_on_gpu:  # the copy's own wait has no deadline
            waiter = DeviceWaiter(str(self._who), self._timeout_s, is_duplex=bool(self._duplex_peers))
            waiter.wait_stream(torch.cuda.current_stream(self._device), "a message with new shapes")
        self._send_header(peer, messages, terms, [tensor.cpu() for tensor in tensors])
        return [self._empty(layout).zero_() for layout in policy.reservation.layouts]

    def _launch(self, peer: int, outgoing: Sequence[Tensor], *, receives: bool, is_forward: bool) -> None:
        """Launch one batch: these tensors and, if it `receives`, the peer's next transfer."""
        if not receives:
            self._launch_batch(peer, outgoing, (), is_forward=is_forward)
            return
        inbox = self._inboxes[peer]
        while inbox.num_launched >= inbox.reservation.stop:
            self._receive_header(peer)
        with self._receive_streams.get(peer, nullcontext()):
            buffers = tuple(map(self._empty, inbox.reservation.layouts))
            works = self._launch_batch(peer, outgoing, buffers, is_forward=is_forward)
        inbox.receives.append(_LaunchedReceive(buffers, works))
        inbox.num_launched += 1

    def _launch_batch(
        self, peer: int, outgoing: Sequence[Tensor], incoming: Sequence[Tensor], *, is_forward: bool
    ) -> Sequence[Any]:
        """Launch a batch and return its unfinished works. They run on the group's stream, after the current stream."""
        rank, group, by_direction = self._peers[peer]
        if peer in self._duplex_peers:
            forward, backward = by_direction
            group = forward if is_forward else backward
        operations = [
            dist.P2POp(operation, bytes_of(tensor), rank, group)
            for operation, tensors in ((dist.isend, outgoing), (dist.irecv, incoming))
            for tensor in tensors
            if tensor.nbytes
        ]
        if not operations:
            return ()
        works = dist.batch_isend_irecv(operations)
        if not self._is_on_gpu:  # Gloo completes a work only in `wait`
            for work in works:
                work.wait()
            return ()
        self._launched.append(_LaunchedBatch(peer, works, outgoing))
        return works

    def _empty(self, layout: Layout) -> Tensor:
        return torch.empty_strided(layout.shape, layout.stride, dtype=layout.dtype, device=self._device)

    def _send_header(
        self, peer: int, messages: Sequence[_QueuedMessage], terms: Terms, misfits: Sequence[Tensor]
    ) -> None:
        numbers = [terms.fits, terms.reserved, len(messages)]
        for channel, microbatch, tensors, host in messages:
            layouts = _encoded(tuple(map(layout_of, tensors)))
            numbers += [self._channels.index(channel), microbatch, len(layouts), len(host), *layouts, *host]
        numbers += [0] * (-len(numbers) % HEADER_UNIT)
        header = torch.from_numpy(np.array(numbers, dtype=np.int64))  # faster than torch.tensor
        data = (tensor for message in messages for tensor in message.host.values())
        self._send_on_host(peer, (header, *data, *misfits))

    def _receive_header(self, peer: int) -> None:
        header, *data = self._receive_on_host(peer)
        numbers = iter(header.tolist())
        terms = Terms(fits=bool(next(numbers)), reserved=next(numbers))
        messages = []
        for _ in range(next(numbers)):
            channel, microbatch, length, on_host = islice(numbers, 4)
            layouts = _decoded(tuple(islice(numbers, length)))
            host = {position: data.pop(0) for position in islice(numbers, on_host)}
            messages.append(_AnnouncedMessage(self._channels[channel], microbatch, layouts, host))
        inbox = self._inboxes[peer]
        inbox.reservation.add(tuple(layout for message in messages for layout in message.layouts), terms)
        inbox.headers.append(_Header(messages, None if terms.fits else tuple(data)))

    def _unpack_transfer(self, peer: int) -> None:
        """Divide the oldest transfer from a peer into its messages."""
        inbox = self._inboxes[peer]
        if not inbox.headers:
            self._receive_header(peer)
        messages, misfits = inbox.headers.popleft()
        receive = inbox.receives.popleft()
        tensors = iter(receive.buffers if misfits is None else [tensor.to(self._device) for tensor in misfits])
        for channel, microbatch, layouts, host in messages:
            own = tuple(islice(tensors, len(layouts)))
            # Keep only the message's own buffers: a message that is used late must not hold the others' memory.
            kept = receive._replace(buffers=own) if misfits is None else receive
            self._arriving[peer, channel].append(_ArrivingMessage(microbatch, own, host, kept))

    def _send_on_host(self, peer: int, tensors: Tensors) -> None:
        self._host.send(peer, HEADER_CHANNEL, self._headers_sent[peer], tensors)
        self._headers_sent[peer] += 1

    def _receive_on_host(self, peer: int) -> Tensors:
        tensors = self._wait_for_host(peer, HEADER_CHANNEL, self._headers_received[peer])
        self._headers_received[peer] += 1
        return tensors

    def _wait_for_host(self, source: int, channel: str, number: int) -> Tensors:
        try:
            return self._host.recv(source, channel, number)
        except PeerOverdue as error:  # the peer's CPU may be waiting for its GPU
            raise self._overdue(str(error)) from error

    def _overdue(self, problem: str) -> PeerOverdue:
        return PeerOverdue(f"{problem}; {DUPLEX_REMEDY}" if self._duplex_peers else problem)

    def recv(self, source: int, channel: str, microbatch: int) -> Tensors:
        if channel in HOST_CHANNELS:
            return self._wait_for_host(source, channel, microbatch)
        while not self._arriving[source, channel] and self._inboxes[source].receives:
            self._unpack_transfer(source)
        if not self._arriving[source, channel]:
            raise RuntimeError(
                f"{self._who} needs {CHANNELS[channel[0]]} {microbatch} from {self._who.name(source)}, but that "
                "transfer was never started: NCCL needs a schedule built with PipelineSpec(ordered=True)"
            )
        number, tensors, host, (buffers, works) = self._arriving[source, channel].popleft()
        if number != microbatch:
            raise self._who.wrong(source, channel, microbatch, number)
        for work in works:
            work.wait()  # the current stream waits, not the host
        if works and source in self._receive_streams:
            current = torch.cuda.current_stream(self._device)
            for buffer in buffers:
                buffer.record_stream(current)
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
                raise self._overdue(f"{self._who} waited {self._timeout_s:g} s for an NCCL transfer with {peer}")
            time.sleep(POLL_S)
            self._forget_finished()

    def flush(self) -> None:
        self.settle()
        self._host.flush()

    def close(self) -> None:
        self._queued.clear()
        self._inboxes.clear()
        self._arriving.clear()
        self._peers = {}  # the groups must be destroyed before the interpreter exits
        self._host.close()
