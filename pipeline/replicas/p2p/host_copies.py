"""Copies between a GPU and the pinned host buffers that TCP sends from and receives into.

They run on side streams, one per direction, so that the compute stream can work during a background round.
"""

import threading
from collections.abc import Sequence
from typing import Any, NamedTuple, override

import torch
from torch import Tensor

from pipeline.torch_internals import empty_host_cache
from pipeline.transport.buffer_pool import BufferPool
from pipeline.transport.device_wait import DeviceWaiter

MIN_PINNED_BYTES = 4 << 10
# torch rounds a pinned buffer up to a power of two and keeps it locked, so buffers above this size are pageable
MAX_PINNED_BYTES = 128 << 20


class PinnedPool(BufferPool):
    """Pinned buffers from torch's caching host allocator, which reuses a buffer only after its copies are done.

    Control messages stay in pageable memory: pinning may wait for the whole GPU, and so for an NCCL transfer that
    such a message is about to abort.
    """

    @override
    def take(self, nbytes: int) -> Tensor:
        if nbytes < MIN_PINNED_BYTES:
            return torch.empty(nbytes, dtype=torch.uint8)
        if nbytes > MAX_PINNED_BYTES:
            return super().take(nbytes)
        return torch.empty(nbytes, dtype=torch.uint8, pin_memory=True)


class Download(NamedTuple):
    """Copies of GPU tensors in host memory, which are complete once the GPU has reached `event`."""

    copies: Sequence[Tensor]
    event: Any
    waiter: DeviceWaiter

    def wait(self) -> Sequence[Tensor]:
        """Return the complete copies.

        Raises:
            PeerOverdue: the GPU did not finish before the deadline.
        """
        if not self.event.query():
            self.waiter.wait_event(self.event, "computing and copying the tensors for other replicas")
        return self.copies


class HostCopier:
    """Moves one replica's tensors to and from the host; CPU tensors pass through. Any thread may call it."""

    def __init__(self, waiter: DeviceWaiter) -> None:
        self._waiter = waiter
        self._streams: dict[tuple[torch.device, str], Any] = {}

    def to_host(self, tensors: Sequence[Tensor]) -> Sequence[Tensor]:
        """Return the tensors in host memory, with one wait for all; a tensor given twice is copied once.

        Raises:
            PeerOverdue: the GPU did not finish before the deadline.
        """
        on_gpu = {id(tensor): tensor for tensor in tensors if not tensor.is_cpu}
        if not on_gpu:
            return tensors
        copies: dict[int, Tensor] = {}
        for device in {tensor.device for tensor in on_gpu.values()}:
            on_device = [tensor for tensor in on_gpu.values() if tensor.device == device]
            copies.update(zip(map(id, on_device), self.download(on_device).wait(), strict=True))
        return [copies.get(id(tensor), tensor) for tensor in tensors]

    def download(self, tensors: Sequence[Tensor], stream: Any = None) -> Download:
        """Start copying tensors of one GPU to the host.

        Args:
            stream: a side stream that has waited for the tensors' values; by default, wait for the current stream.
        """
        if stream is None:
            stream = self.stream(tensors[0].device, "out")
            stream.wait_stream(torch.cuda.current_stream(tensors[0].device))
        copies = []
        for tensor in tensors:
            pins = tensor.nbytes <= MAX_PINNED_BYTES
            if not pins:  # a copy to pageable memory blocks, without a deadline
                self._waiter.wait_stream(stream, "computing the tensors for other replicas")
            with torch.cuda.stream(stream):
                host = torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=pins)
                copies.append(host.copy_(tensor.detach(), non_blocking=True))
        return Download(copies, stream.record_event(), self._waiter)

    def download_into(self, buffer: Tensor, pieces: Sequence[Tensor], stream: Any) -> Download:
        """Like `download`, but copy flat pieces side by side into a pinned buffer, (n,), and so pin nothing.

        A piece of a narrower dtype keeps that dtype, and fills only the start of its place.
        """
        copies = []
        with torch.cuda.stream(stream):
            for piece, place in zip(pieces, torch.split(buffer, [len(piece) for piece in pieces]), strict=True):
                target = place.view(piece.dtype)[: len(piece)] if piece.itemsize < place.itemsize else place
                copies.append(target.copy_(piece, non_blocking=True))
        return Download(copies, stream.record_event(), self._waiter)

    def to_device(self, host: Tensor, device: torch.device) -> Tensor:
        """Return `host` on `device`, ready for the current stream; raises as `to_host`."""
        if device.type == "cpu":
            return host
        stream = self.stream(device, "in")
        current = torch.cuda.current_stream(device)
        with torch.cuda.stream(stream):
            result = host.to(device, non_blocking=True)
        result.record_stream(current)
        if threading.current_thread() is threading.main_thread():
            current.wait_stream(stream)
        else:  # a background round must not stall the kernels that training queues meanwhile
            self._waiter.wait_stream(stream, "copying the tensors from other replicas")
        return result

    def free_pinned_memory(self, device: torch.device) -> None:
        """Return unused pinned blocks to the system; torch would keep blocks of every size. Raises as `to_host`."""
        self._waiter.wait_stream(torch.cuda.current_stream(device), "the last update")  # freeing has no deadline
        empty_host_cache()

    def stream(self, device: torch.device, purpose: str) -> Any:
        """Return the side stream for copies "out" of this GPU, for copies "in" to it, or for "swaps"."""
        if (device, purpose) not in self._streams:
            self._streams.setdefault((device, purpose), torch.cuda.Stream(device))  # type: ignore[no-untyped-call]
        return self._streams[device, purpose]
