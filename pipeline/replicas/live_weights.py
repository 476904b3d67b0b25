"""The weights of a section while a background round averages them: parts are read from them, and corrections added.

    training thread    U ── add_corrections ── F B ──────── U ── add_corrections
    round's thread                 read 0, read 1, keep 0, read 2, keep 1 ...

What is read includes the corrections that have yet to be added, so that no difference is corrected twice.

On a GPU, a part is copied to the host on a side stream. The copy waits for the last change of the weights, and the next
change waits for the copy. Corrections are stored in pinned host memory. As many as fit into `STAGED_SHARE` of the
memory that training holds are uploaded as they arrive; the others are uploaded one by one when they are added, while
training waits.

Corrections are added only at updates. Adding them between the batches of a slow pipeline gains nothing.
"""

from collections import deque
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from pipeline.core.memory_footprint import STAGED_SHARE
from pipeline.core.peers import Group
from pipeline.replicas.flat_params import StageVector
from pipeline.replicas.p2p.host_copies import Download, HostCopier
from pipeline.transport.buffer_pool import BufferPool


class PartAverage(NamedTuple):
    """A group's average of the elements `span`, which were read after update `step`."""

    group: Group
    span: slice
    step: int


@dataclass(eq=False)
class _Correction:
    """What some averages of one span add to the weights; `staged` is (its copy on the GPU, the upload's event)."""

    span: slice
    values: Tensor
    averages: list[PartAverage]
    staged: tuple[Tensor, Any] | None = None


class Reading(NamedTuple):
    """A part on its way to host memory, with the corrections that its weights lacked after update `step`."""

    span: slice
    step: int
    values: Tensor
    download: Download | None  # on a GPU, the copies into `values`
    lacking: Sequence[_Correction]


class LiveWeights:
    """Shares a vector between the training thread and the thread that runs the rounds.

    Args:
        guard: held while the weights change.
        sections: the number of the worker's sections, which divide `STAGED_SHARE` between them.
    """

    def __init__(
        self, vector: StageVector, copier: HostCopier, guard: AbstractContextManager[Any], *, sections: int = 1
    ) -> None:
        self._share = STAGED_SHARE / sections
        self._vector = vector
        self._copier = copier
        self._guard = guard
        self._device = vector.device
        self.is_on_gpu = vector.device.type == "cuda"
        self._memory = BufferPool()
        self._step = 0
        self._corrections: list[_Correction] = []
        self._changes: deque[tuple[int, Any]] = deque()  # (step, event) of the latest weight changes queued on the GPU
        self._staging_bytes = 0.0

    # --- on the training thread

    def changed(self, step: int) -> None:
        """Note that the weights now include update `step`; the guard must have been held since the change."""
        self._step = step
        self._vector.copy_statistics()
        if self.is_on_gpu:
            self._forget_complete_changes()
            self._changes.append((step, torch.cuda.current_stream(self._device).record_event()))

    def add_corrections(self, step: int) -> list[PartAverage]:
        """Add the corrections that have arrived to the weights after update `step`, and return their averages."""
        averages = []
        with self._guard:
            for correction in self._corrections:
                group_size = max(len(average.group.members) for average in correction.averages)
                self._vector.add_span(correction.span, self._on_device(correction), group_size)
                averages += correction.averages
            self._corrections = []
            self.changed(step)
        return averages

    def _on_device(self, correction: _Correction) -> Tensor:
        if correction.staged is None:
            return correction.values.to(self._device, non_blocking=True)
        values, uploaded = correction.staged
        compute = torch.cuda.current_stream(self._device)
        compute.wait_event(uploaded)
        values.record_stream(compute)
        return values

    def release_buffers(self) -> None:
        """Free the memory that rounds keep for reuse."""
        self._memory.clear()
        if self.is_on_gpu:
            self._copier.free_pinned_memory(self._device)

    # --- on the round's thread

    def begin_round(self) -> Tensor:
        """Return a tensor of the vector's length and dtype, without memory."""
        if self.is_on_gpu:
            self._staging_bytes = self._share * self._vector.held_bytes
        with self._guard:
            return torch.empty(1, dtype=self._vector.dtype, device="cpu").expand(self._vector.size)

    def queued_updates(self) -> int:
        """Return how many updates are queued on the GPU and not complete; reading a part waits for them."""
        with self._guard:
            self._forget_complete_changes()
            return len({step for step, event in self._changes if not event.query()})

    def _forget_complete_changes(self) -> None:
        changes = self._changes
        while len(changes) > 1 and changes[0][1].query():
            changes.popleft()

    def start_reading(self, span: slice) -> Reading:
        """Copy a part of the present weights, or have the GPU do so."""
        values = self.buffer(span)  # before the guard is taken, since pinning may wait for the whole GPU
        with self._guard:
            lacking = [correction for correction in self._corrections if _overlap(correction.span, span)]
            if not self.is_on_gpu:
                return Reading(span, self._step, _join(self._vector.views(span), values), None, lacking)
            stream = self._copier.stream(self._device, "out")
            _, last_change = self._changes[-1]
            stream.wait_event(last_change)
            with torch.cuda.stream(stream):
                views = self._vector.views(span)
            download = self._copier.download_into(values, views, stream)
            self._vector.write_after(stream, download.event)
            return Reading(span, self._step, values, download, lacking)

    def finish_reading(self, reading: Reading) -> Tensor:
        """Return the part in host memory, with the corrections that its weights lacked."""
        span = reading.span
        values = reading.values
        if reading.download is not None:
            copies = reading.download.wait()
            if any(copy.dtype != values.dtype for copy in copies):
                values = _join(copies, self.buffer(span))
        for correction in reading.lacking:
            start = max(span.start, correction.span.start)
            stop = min(span.stop, correction.span.stop)
            lacking = correction.values[start - correction.span.start : stop - correction.span.start]
            values[start - span.start : stop - span.start].add_(lacking)
        return values

    def buffer(self, span: slice) -> Tensor:
        """Return host memory for a part."""
        dtype = self._vector.dtype
        length = span.stop - span.start
        if self.is_on_gpu:
            return torch.empty(length, dtype=dtype, device="cpu", pin_memory=True)
        return self._memory.take(length * dtype.itemsize).view(dtype)

    def keep(self, average: PartAverage, values: Tensor) -> None:
        """Keep a correction, held in a `buffer`, until `add_corrections`; merge it with a pending one of its span."""
        correction = _Correction(average.span, values, [average])
        with self._guard:
            for earlier in self._corrections:
                if earlier.span == average.span:
                    values.add_(earlier.values)
                    correction.averages[:0] = earlier.averages
                    self._corrections.remove(earlier)
                    break
            if self.is_on_gpu:
                self._stage(correction)
            self._corrections.append(correction)

    def _stage(self, correction: _Correction) -> None:
        """Start uploading a correction, if there is room for it."""
        staged_bytes = sum(other.values.nbytes for other in self._corrections if other.staged is not None)
        if staged_bytes + correction.values.nbytes > self._staging_bytes:
            return
        stream = self._copier.stream(self._device, "in")
        try:
            with torch.cuda.stream(stream):
                values = correction.values.to(self._device, non_blocking=True)
        except torch.OutOfMemoryError:
            # Training needs all of this GPU, and each further try would make torch empty its cache.
            self._share = 0.0
            self._staging_bytes = 0.0
            return
        correction.staged = values, stream.record_event()


def _join(pieces: Sequence[Tensor], buffer: Tensor) -> Tensor:
    """Copy flat pieces side by side into `buffer`, and return it."""
    for piece, target in zip(pieces, torch.split(buffer, [len(piece) for piece in pieces]), strict=True):
        target.copy_(piece)
    return buffer


def _overlap(one: slice, other: slice) -> bool:
    return bool(one.start < other.stop and other.start < one.stop)
