"""A vector that is averaged slice by slice, and the place where its mean is assembled.

    GPU      x  | 0 | 1 | 2 | 3 | 4 | ...            result  | 0 | 1 | ...
                  head ─┐ └─ next batch ─┐                     ▲   ▲          one side stream per direction
    host          read(0), read(1), ...  ▼           write(0, mean), write(1, mean), ...

The slices of a GPU's vector are copied to pinned memory in batches, one batch ahead of the round. The host waits once
per batch: for a short head, so that sending starts early, and for the rest, which has usually arrived by then.
A batch has at most `MAX_PINNED_BYTES` and two are under way, so at most 256 MiB are being copied to the host at a time.
"""

from collections import deque
from collections.abc import Sequence
from functools import cached_property
from math import ceil
from typing import override

import torch
from torch import Tensor

from pipeline.replicas.p2p.host_copies import MAX_PINNED_BYTES, Download, HostCopier
from pipeline.sync.compression.rounded_weights import WeightRounding
from pipeline.transport.buffer_pool import BufferPool

NUM_SLICES = 16  # slices per vector, unless that would put their size outside the next two limits
MIN_SLICE_BYTES = 4 << 20
MAX_SLICE_BYTES = 64 << 20
FINE_SLICES = 8  # a round may cut a smallest slice into this many parts; smaller parts would take cores from training
PARTS_PER_SLICE = 1 << 8  # distinct values of `Average.part` per slice
HEAD_SHARE = 1 / 4  # fraction of the slices in the head; sending them takes longer than copying the rest


def count_slices(nbytes: float, min_slice_bytes: int = MIN_SLICE_BYTES) -> int:
    """Return the number of slices in which a vector of this size is averaged.

    >>> count_slices(1000), count_slices(9e6), count_slices(73e6), count_slices(4e9)
    (1, 3, 16, 60)
    """
    preferred = min(ceil(nbytes / min_slice_bytes), NUM_SLICES)
    return max(1, preferred, ceil(nbytes / MAX_SLICE_BYTES))


def count_parts(nbytes: float, proposed: int, min_slice_bytes: int = MIN_SLICE_BYTES) -> int:
    """Return the number of slices for a round in the background; `proposed` is the number that its group asks for.

    >>> count_parts(5e5, 64), count_parts(3e6, 64), count_parts(73e6, 64), count_parts(73e6, 1)
    (1, 6, 64, 16)
    """
    most = ceil(FINE_SLICES * nbytes / min_slice_bytes)
    return max(count_slices(nbytes, min_slice_bytes), min(proposed, most))


def part_of_slice(part: int, number: int) -> int:
    """Return the `part` under which slice `number` of a vector is averaged."""
    return part + PARTS_PER_SLICE * number


class SlicedVector:
    """A vector x, (n,), in host memory. A round reads and writes its slices in ascending order.

    Args:
        memory: supplies host buffers.
        overwrites: the mean replaces x, which holds garbage if the round fails.

    Attributes:
        inputs: the slices of x.
        rounding: if set, what is rounded between hosts. The results of different hosts then differ slightly.
    """

    rounding: WeightRounding | None = None

    def __init__(self, x: Tensor, memory: BufferPool, *, count: int = 1, overwrites: bool = False) -> None:
        self.x = x
        self._memory = memory
        self._count = count
        self.overwrites = overwrites
        self.inputs = _split(x.detach(), count)

    @cached_property
    def result(self) -> Tensor:
        """The mean, once every slice has been written and the vector is closed. It takes no memory before its use."""
        return self.x.detach() if self.overwrites else self._new_result()

    @cached_property
    def outputs(self) -> Sequence[Tensor]:
        """The slices of `result`."""
        return _split(self.result, self._count)

    def _new_result(self) -> Tensor:
        return self._memory.like(self.x)

    def __len__(self) -> int:
        return len(self.inputs)

    def prefetch(self) -> None:
        """Start copying the first slices to the host."""

    def wait_for_head(self) -> None:
        """Wait until the first slices can be read; the GPU has then completed what was queued before them."""

    def read(self, number: int) -> Tensor:
        """Return a slice of x, contiguous in host memory."""
        return self.inputs[number].contiguous()

    def buffer(self, number: int) -> Tensor:
        """Return host memory for a slice's mean. It is separate from x, since a broken round may write to it late."""
        if self.overwrites:
            return self._memory.like(self.inputs[number])
        return self.outputs[number]

    def write(self, number: int, mean: Tensor) -> None:
        """Put a slice's mean, which is in its `buffer`, into `result`. Nothing may be reading that slice of x."""
        if self.overwrites:
            self.outputs[number].copy_(mean)

    def close(self) -> None:
        """End the round, whether it has succeeded or not."""


class SlicedGpuVector(SlicedVector):
    """A vector on a GPU. Its copies to the host wait only for the work that was queued when it was created."""

    def __init__(
        self, x: Tensor, memory: BufferPool, copier: HostCopier, *, count: int = 1, overwrites: bool = False
    ) -> None:
        super().__init__(x, memory, count=count, overwrites=overwrites)
        self._copier = copier
        self._compute = torch.cuda.current_stream(x.device)
        self._to_host = copier.stream(x.device, "out")
        self._to_gpu = copier.stream(x.device, "in")
        self._to_host.wait_stream(self._compute)
        self._batches = deque(_batches(self.inputs))
        self._downloads: deque[Download] = deque()
        self._arrived: deque[Tensor] = deque()

    @override
    def _new_result(self) -> Tensor:
        result = torch.empty_like(self.x)
        self._to_gpu.wait_stream(self._compute)  # queued kernels may still use the result's memory
        return result

    @override
    def prefetch(self) -> None:
        while self._batches and len(self._downloads) < 2:
            self._downloads.append(self._copier.download(self._batches.popleft(), self._to_host))

    @override
    def wait_for_head(self) -> None:
        self._downloads[0].wait()

    @override
    def read(self, number: int) -> Tensor:
        if not self._arrived:
            self.prefetch()
            self._arrived.extend(self._downloads.popleft().wait())
        return self._arrived.popleft()

    @override
    def buffer(self, number: int) -> Tensor:
        return self._memory.like(self.inputs[number])

    @override
    def write(self, number: int, mean: Tensor) -> None:
        target = self.outputs[number]  # allocated for the compute stream
        with torch.cuda.stream(self._to_gpu):
            target.copy_(mean, non_blocking=True)

    @override
    def close(self) -> None:
        """Make the compute stream wait for the last copies; the host does not wait."""
        self._compute.wait_stream(self._to_host)
        self._compute.wait_stream(self._to_gpu)


def _split(x: Tensor, count: int) -> Sequence[Tensor]:
    return (x,) if count == 1 else torch.split(x, ceil(len(x) / count))


def _batches(slices: Sequence[Tensor]) -> list[Sequence[Tensor]]:
    """Group the slices into a head and further batches, each of which may be pinned at once."""
    per_batch = max(1, MAX_PINNED_BYTES // max(1, slices[0].nbytes))
    head = min(per_batch, ceil(HEAD_SHARE * len(slices)))
    rest = [slices[start : start + per_batch] for start in range(head, len(slices), per_batch)]
    return [slices[:head], *rest]
