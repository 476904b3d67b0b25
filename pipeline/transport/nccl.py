"""Tensors between GPUs over NCCL; the headers of their messages travel over Gloo (torch_dist.py)."""

from __future__ import annotations

from collections import deque
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.transport.protocol import Layout, bytes_of

Edge = tuple[int, int, str]


def greet(group: dist.ProcessGroup, *, source: int, to: int, device: torch.device) -> None:
    """Connects the two global ranks of a new group by a first byte from one to the other.

    For that NCCL holds up both hosts until both are there. Later, in the midst of a program, one might wait for its
    partner on this edge while the partner waits for it on another one.
    """
    byte = torch.zeros(1, dtype=torch.uint8, device=device)
    if dist.get_rank() == source:
        dist.send(byte, dst=to, group=group)
    else:
        dist.recv(byte, src=source, group=group)


class NcclCarrier:
    """Moves tensors between GPUs: one NCCL group per directed edge and channel, on a stream of its own.

    A receive is only issued once its header has come, so a kernel never waits for a message that nobody sends. The
    computing stream waits for what it needs; the host does not.

    Args:
        edges: (source worker, destination worker, channel) -> two-rank NCCL group, with this process in it.
        worker: this one. ranks: global rank of every worker.
    """

    def __init__(
        self, edges: dict[Edge, dist.ProcessGroup], *, worker: int, ranks: list[int], device: torch.device
    ) -> None:
        self._edges, self._worker, self._ranks, self._device = edges, worker, ranks, device
        self._streams: dict[Edge, Any] = {edge: torch.cuda.Stream(device) for edge in edges}  # type: ignore[no-untyped-call]
        self._pending: deque[tuple[Any, Tensor]] = deque()

    def send(self, tensor: Tensor, to: int, channel: str) -> None:
        """Sends once the computing stream has made `tensor`."""
        if not tensor.nbytes:
            return
        while self._pending and self._pending[0][0].is_completed():
            self._pending.popleft()
        edge = (self._worker, to, channel)
        stream = self._streams[edge]
        stream.wait_stream(torch.cuda.current_stream(self._device))
        with torch.cuda.stream(stream):
            flat = bytes_of(tensor)
            work = dist.isend(flat, dst=self._ranks[to], group=self._edges[edge])
            flat.record_stream(stream)
        self._pending.append((work, tensor))

    def recv(self, layout: Layout, source: int, channel: str) -> Tensor:
        """Memory that the computing stream may use as soon as it gets to it."""
        if not layout.nbytes:
            return torch.empty(layout.shape, dtype=layout.dtype, device=self._device)
        edge = (source, self._worker, channel)
        stream = self._streams[edge]
        with torch.cuda.stream(stream):
            memory = torch.empty_strided(layout.shape, layout.stride, dtype=layout.dtype, device=self._device)
            work = dist.irecv(bytes_of(memory), src=self._ranks[source], group=self._edges[edge])
            if work is not None:
                work.wait()
        current = torch.cuda.current_stream(self._device)
        current.wait_stream(stream)
        memory.record_stream(current)
        return memory

    def flush(self) -> None:
        """Waits until everything has been taken."""
        while self._pending:
            self._pending.popleft()[0].wait()
        for stream in self._streams.values():
            stream.synchronize()
