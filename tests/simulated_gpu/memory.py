"""Tensors whose device is cuda:N but whose bytes are in host memory, and the record of who used those bytes."""

import torch
from torch import Tensor, UntypedStorage

from tests.simulated_gpu.faults import Fault, counters, where
from tests.simulated_gpu.streams import Stream, host_clock


class Memory:
    """The accesses to one device or pinned storage.

    Args:
        host: the host storage behind a device storage. stream: the stream that allocated it. Pinned memory has neither.
    """

    def __init__(self, host: UntypedStorage | None = None, stream: Stream | None = None) -> None:
        self.host = host
        self.stream = stream
        self.nbytes = 0 if host is None else host.nbytes()
        counters.allocate(self.nbytes)
        self.recorded: set[int] = set()  # streams given to record_stream
        # stream id -> (first byte, end, is a write) -> (tick, operation)
        self._accesses: dict[int, dict[tuple[int, int, bool], tuple[int, str]]] = {}

    def access(self, tensor: Tensor, stream: Stream | None, write: bool, what: str) -> None:
        """Record an access by `stream` (None: the host); raises `Fault` if it races with one by another stream."""
        if not tensor.numel():
            return
        span = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
        low = tensor.storage_offset() * tensor.itemsize
        high = low + span * tensor.itemsize
        clock = host_clock if stream is None else stream.clock
        for other, accesses in list(self._accesses.items()):
            if stream is not None and other == stream.id:
                continue
            for (start, end, wrote), (tick, earlier) in list(accesses.items()):
                if (write or wrote) and start < high and low < end and tick > clock.get(other, 0):
                    who = "the host" if stream is None else f"stream {stream.id}"
                    raise Fault(f"RACE: {what} at {where()} on {who} has not waited for {earlier} on stream {other}")
        if stream is not None:
            self._accesses.setdefault(stream.id, {})[low, high, write] = stream.clock[stream.id], what

    def __del__(self) -> None:
        """The caching allocator gives freed memory to the next operation on the stream that allocated it."""
        if self.stream is None:
            return
        counters.allocate(-self.nbytes)
        for other, accesses in self._accesses.items():
            if other != self.stream.id and other not in self.recorded:
                tick, what = max(accesses.values())
                if tick > max(self.stream.clock.get(other, 0), host_clock.get(other, 0)):
                    counters.faults.append(
                        f"FREED at {where()} while {what} on stream {other} may still run: no record_stream"
                    )


def memory_of(tensor: Tensor) -> Memory | None:
    """The record of a device or pinned tensor; None for pageable host memory."""
    return getattr(tensor.untyped_storage(), "_simulated", None) if tensor.layout is torch.strided else None


def pin(tensor: Tensor) -> None:
    tensor.untyped_storage()._simulated = Memory()


def host_view(tensor: Tensor) -> Tensor:
    """A CPU tensor over the bytes of a device tensor. Call it with dispatch modes disabled."""
    view = torch.empty(0, dtype=tensor.dtype)
    return view.set_(memory_of(tensor).host, tensor.storage_offset(), tensor.shape, tensor.stride())


def device_view(tensor: Tensor, stream: Stream, known: dict[int, UntypedStorage]) -> Tensor:
    """A device tensor over the bytes of a CPU tensor; `known` maps host storages to their device storages."""
    host = tensor.untyped_storage()
    if host._cdata not in known:
        storage = torch._C._construct_storage_from_data_pointer(host.data_ptr(), stream.device, host.nbytes())
        storage._simulated = Memory(host, stream)
        known[host._cdata] = storage
    layout = {
        "dtype": tensor.dtype,
        "size": tensor.shape,
        "stride": tensor.stride(),
        "storage_offset": tensor.storage_offset(),
    }
    return torch._C._construct_CUDA_Tensor_From_Storage_And_Metadata(layout, known[host._cdata])
