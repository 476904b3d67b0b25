"""NCCL between emulated GPUs: the real launch order and headers, and transfers that take the time of their bytes.

A transfer begins when both ends have reached its exchange, and the previous transfer on its communicator has ended.
Under --nccl-duplex, a receive is assumed to start with the worker's previous transfer, or when its host's stall ended.

An emulated host does not really run ahead. Waiting for a header may therefore cost it more than it costs a GPU.
"""

import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple, override

import torch
from torch import Tensor

from pipeline.errors import PeerOverdue
from pipeline.hetero.emulator.device import NO_WAIT_S, EmulatedHost
from pipeline.transport.nccl import NcclTransport
from pipeline.transport.protocol import Tensors, Transport, WorkerId

DATA_CHANNEL = "G"  # the inner transport's channel for tensors; the headers use another channel


class _Batch(NamedTuple):
    """A batch on the communicator that a worker receives from; a batch that only sends has no `buffers`."""

    buffers: Sequence[Tensor]
    sent_bytes: int
    started_at: float


class _Work(NamedTuple):
    wait: Callable[[], None]


class EmulatedNccl(NcclTransport):
    """The endpoint of an emulated GPU; `inner` carries the tensors as well as the headers.

    Args:
        bytes_per_s: peer -> bandwidth of the link from that peer.
        duplex: whether each direction has its own communicator.
    """

    def __init__(
        self,
        inner: Transport,
        host: EmulatedHost,
        *,
        bytes_per_s: Mapping[int, float],
        reserved: Mapping[int, int],
        who: WorkerId,
        device: torch.device,
        timeout_s: float,
        duplex: bool = False,
    ) -> None:
        super().__init__(inner, {}, who=who, device=device, timeout_s=timeout_s, reserved=reserved)
        if duplex:
            self._duplex_peers.update(bytes_per_s)
        self._emulated_host = host
        self._bytes_per_s = bytes_per_s
        self._batches = defaultdict[int, deque[_Batch]](deque)
        self._last_sent_at = 0.0
        self._num_launched = defaultdict[int, int](int)
        self._num_sent = defaultdict[int, int](int)
        self._num_received = defaultdict[int, int](int)
        self._link_free_at = defaultdict[int, float](float)

    @override
    def _launch_batch(
        self, peer: int, outgoing: Sequence[Tensor], incoming: Sequence[Tensor], *, is_forward: bool
    ) -> Sequence[_Work]:
        now = time.perf_counter()
        if outgoing:
            sent_at = torch.tensor([time.time()], dtype=torch.float64)
            self._host.send(peer, DATA_CHANNEL, self._num_sent[peer], (*outgoing, sent_at))
            self._num_sent[peer] += 1
            self._last_sent_at = now
        if peer not in self._duplex_peers:
            self._batches[peer].append(_Batch(incoming, sum(tensor.nbytes for tensor in outgoing), now))
        elif incoming:
            self._batches[peer].append(_Batch(incoming, 0, max(self._last_sent_at, self._emulated_host.stalled_until)))
        if not incoming:
            return ()
        self._num_launched[peer] += 1
        return (_Work(partial(self._complete, peer, self._num_launched[peer])),)

    def _complete(self, peer: int, count: int) -> None:
        """Wait until the first `count` transfers from a peer have ended."""
        while self._num_received[peer] < count:
            buffers, nbytes, began = self._batches[peer].popleft()
            if buffers:
                *tensors, sent_at = self._host.recv(peer, DATA_CHANNEL, self._num_received[peer])
                self._num_received[peer] += 1
                for buffer, tensor in zip(buffers, tensors, strict=True):
                    buffer.copy_(tensor)
                age_s = max(0.0, time.time() - float(sent_at))  # the hosts' clocks may differ
                began = max(began, time.perf_counter() - age_s)
                nbytes = max(nbytes, sum(tensor.nbytes for tensor in tensors))
            self._link_free_at[peer] = max(began, self._link_free_at[peer]) + nbytes / self._bytes_per_s[peer]
        left_s = self._link_free_at[peer] - time.perf_counter()
        if left_s > 0:
            time.sleep(left_s)

    @override
    def _overdue(self, problem: str) -> PeerOverdue:
        return PeerOverdue(problem)  # NCCL's remedy does not apply here

    @override
    def _receive_on_host(self, peer: int) -> Tensors:
        began = time.perf_counter()
        tensors = super()._receive_on_host(peer)
        if time.perf_counter() - began > NO_WAIT_S:
            self._emulated_host.blocked_until = time.perf_counter()
        return tensors
