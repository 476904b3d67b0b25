"""Transport over MPI (mpi4py): the fastest between processes of one host, and on fabrics that MPI supports.

A message with the same layouts as the previous one on its channel is one MPI message per tensor, with no header. Its
first tensor goes straight into a receive that was posted ahead. A change of layout is announced by an empty message,
which fits any posted receive:

    tag = 2 * (microbatch mod 2^14)        the tensors, each in pieces of at most 1 GiB
    tag = 2 * (microbatch mod 2^14) + 1    an empty message, then the layouts of the tensors that follow

MPI keeps messages between two ranks of a communicator in order, and every channel has its own communicator. So tags
only mark announcements and check the micro-batch.
"""

import os
import struct
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from pipeline.core.device_thread import DeviceThread
from pipeline.core.progress import ProgressDeadline
from pipeline.errors import PeerLost
from pipeline.transport.buffer_pool import ReceiveSlot, SlotRing
from pipeline.transport.protocol import (
    NEIGHBOUR_CHANNELS,
    BaseTransport,
    Layout,
    Tensors,
    WorkerId,
    channels_of,
    decode_layouts,
    dense,
    encode_layouts,
    layout_of,
)

PIECE_BYTES = 1 << 30  # MPI counts in 32 bits
SPIN_S = 1e-3  # busy-wait time when every rank has a core
YIELD_S = 5e-5  # time spent in sched_yield() when ranks outnumber cores
MIN_SLEEP_S = 2e-5
MAX_SLEEP_S = 1e-3
_MICROBATCHES = 1 << 14
_EMPTY_LAYOUT = Layout(torch.uint8, torch.Size([0]), (1,))


class _MpiOutbox:
    """The sending end of a channel; it remembers the layouts of the last message."""

    __slots__ = ("isend", "layouts")

    def __init__(self, isend: Callable[[Any, int, int], Any]) -> None:
        self.isend = isend
        self.layouts: tuple[tuple[torch.dtype, torch.Size, tuple[int, ...], int], ...] = ()

    def fits(self, tensors: Tensors) -> bool:
        """Whether the tensors have the last message's layouts, and so need no announcement."""
        layouts = self.layouts
        if len(tensors) != len(layouts) or not tensors:
            return False
        for tensor, (dtype, shape, stride, _) in zip(tensors, layouts, strict=True):
            if tensor.shape != shape or tensor.stride() != stride or tensor.dtype is not dtype:
                return False
        return True


class _MpiInbox:
    """The receiving end of a channel: buffers with the last message's layouts, and the posted receive."""

    __slots__ = ("ahead", "communicator", "first", "posted", "rest", "source")

    def __init__(self, communicator: Any, source: int, first: SlotRing, *, ahead: bool) -> None:
        self.communicator = communicator
        self.source = source
        self.ahead = ahead
        self.first = first
        self.rest = tuple[SlotRing, ...]()
        self.posted: ReceiveSlot | None = None

    def post(self) -> ReceiveSlot:
        """Post the receive for the next message or its announcement."""
        self.posted = slot = self.first.take()
        slot.request.Start()
        return slot


class MpiTransport(BaseTransport):
    """One worker's endpoint of the MPI transport.

    Args:
        communicator: mpi4py communicator whose rank s is worker s of this pipeline; it is duplicated collectively.
        who: identifies this worker in error messages.
        timeout_s: the deadline of a receive.
        oversubscribed: there are more ranks than cores, so a wait yields its core instead of spinning.
        remote: workers on other hosts; if there are any, a thread drives MPI's progress while this worker computes.
        piece_bytes: the size of the largest single MPI message.
    """

    def __init__(
        self,
        communicator: Any,
        *,
        who: WorkerId,
        timeout_s: float = 300.0,
        oversubscribed: bool = False,
        remote: frozenset[int] = frozenset(),
        piece_bytes: int = PIECE_BYTES,
    ) -> None:
        from mpi4py import MPI

        self._mpi = MPI
        self._who = who
        self._timeout_s = timeout_s
        self._piece_bytes = piece_bytes
        self._memory = MPI.buffer.fromaddress
        self._communicators = {channel: communicator.Dup() for channel in channels_of(who.stages_per_worker)}
        self._inboxes: dict[tuple[int, str], _MpiInbox] = {}
        self._outboxes: dict[tuple[int, str], _MpiOutbox] = {}
        self._pending: deque[tuple[Any, object]] = deque()
        self._status = MPI.Status()
        self._spin = partial(_yield_until, YIELD_S) if oversubscribed else partial(_spin_until, SPIN_S)
        self.bytes_sent = 0
        self._closed = threading.Event()
        self._progress_thread = DeviceThread(target=self._drive_progress, name="mpi-progress")
        if remote:
            self._progress_thread.start()

    # --- sending

    def send(self, to: int, channel: str, microbatch: int, tensors: Tensors) -> None:
        if self._pending:
            self._reap()
        outbox = self._outboxes.get((to, channel))
        if outbox is None:
            outbox = self._outboxes[to, channel] = _MpiOutbox(self._communicators[channel].Isend)
        tag = 2 * (microbatch % _MICROBATCHES)
        if not outbox.fits(tensors):
            tensors = self._announce(outbox, to, tag + 1, tensors)
        for tensor, (_, _, _, nbytes) in zip(tensors, outbox.layouts, strict=True):
            self.bytes_sent += nbytes
            if nbytes <= self._piece_bytes:
                request = outbox.isend(self._memory(tensor.data_ptr(), nbytes), to, tag)
                self._pending.append((request, tensor))
            else:
                for piece in self._pieces(tensor.data_ptr(), nbytes):
                    self._pending.append((outbox.isend(piece, to, tag), tensor))

    def _announce(self, outbox: _MpiOutbox, to: int, tag: int, tensors: Tensors) -> Tensors:
        """Send the new layouts to the receiver, and return the tensors made dense."""
        tensors = tuple(dense(tensor) for tensor in tensors)
        layouts = tuple(layout_of(tensor) for tensor in tensors)
        outbox.layouts = tuple((*layout, layout.nbytes) for layout in layouts)
        numbers = encode_layouts(layouts)
        for text in (b"", struct.pack(f"<{len(numbers)}q", *numbers)):
            self._pending.append((outbox.isend(text, to, tag), text))
        return tensors

    def _pieces(self, address: int, nbytes: int) -> list[Any]:
        """Split memory into pieces whose size fits MPI's 32-bit counts; an empty tensor gives one piece."""
        size = self._piece_bytes
        return [self._memory(address + at, min(size, nbytes - at)) for at in range(0, max(1, nbytes), size)]

    def _reap(self) -> None:
        """Release the buffers of completed sends."""
        pending = self._pending
        while pending and pending[0][0].Test():
            pending.popleft()

    def flush(self) -> None:
        if not self._wait(self._all_sent):
            raise PeerLost(f"{self._who} waited {self._timeout_s:g} s for {len(self._pending)} messages to be received")

    def _all_sent(self) -> bool:
        self._reap()
        return not self._pending

    # --- receiving

    def post(self, source: int, channel: str, microbatch: int) -> None:
        return None  # the next receive of every known channel is always posted

    def recv(self, source: int, channel: str, microbatch: int) -> Tensors:
        inbox = self._inboxes.get((source, channel))
        if inbox is None:
            inbox = self._inboxes[source, channel] = self._open(source, channel)
        slot = inbox.posted or inbox.post()
        self._finish(slot, source, channel, microbatch)
        if self._status.tag != 2 * (microbatch % _MICROBATCHES):
            return self._announced(inbox, source, channel, microbatch)
        first = slot.fresh()
        tensors = (
            (first, *(self._take(ring, source, channel, microbatch) for ring in inbox.rest)) if inbox.rest else (first,)
        )
        if inbox.ahead:
            inbox.post()
        else:
            inbox.posted = None
        return tensors

    def _open(self, source: int, channel: str) -> _MpiInbox:
        communicator = self._communicators[channel]
        first = self._ring(communicator, source, _EMPTY_LAYOUT)
        return _MpiInbox(
            communicator, source, first, ahead=channel[0] in NEIGHBOUR_CHANNELS
        )  # neighbours always send again

    def _announced(self, inbox: _MpiInbox, source: int, channel: str, microbatch: int) -> Tensors:
        """Receive the message that follows an announcement; raises PeerLost if it is the wrong micro-batch."""
        tag = self._status.tag
        if tag >> 1 != microbatch % _MICROBATCHES:
            ahead = (tag >> 1) - microbatch + _MICROBATCHES // 2
            raise self._who.wrong(source, channel, microbatch, microbatch + ahead % _MICROBATCHES - _MICROBATCHES // 2)
        layouts = self._description(inbox.communicator, source, channel, microbatch)
        for ring in (inbox.first, *inbox.rest):
            ring.clear()
        rings = [self._ring(inbox.communicator, source, layout) for layout in layouts or (_EMPTY_LAYOUT,)]
        inbox.first = rings[0]
        inbox.rest = tuple(rings[1:])
        tensors = tuple(self._take(ring, source, channel, microbatch) for ring in rings[: len(layouts)])
        inbox.posted = None
        if inbox.ahead:
            inbox.post()
        return tensors

    def _description(self, communicator: Any, source: int, channel: str, microbatch: int) -> tuple[Layout, ...]:
        if not self._wait(partial(communicator.Iprobe, source, self._mpi.ANY_TAG, self._status)):
            raise self._who.lost(source, channel, microbatch, self._timeout_s)
        text = bytearray(self._status.count)
        communicator.Recv(text, source)
        return decode_layouts(list(struct.unpack(f"<{len(text) // 8}q", text)))

    def _ring(self, communicator: Any, source: int, layout: Layout) -> SlotRing:
        """Create a ring of buffers of this layout, each with persistent receive requests."""

        def prepare(slot: ReceiveSlot) -> None:
            pieces = self._pieces(slot.flat.data_ptr(), layout.nbytes)
            slot.request, *more = [communicator.Recv_init(piece, source, self._mpi.ANY_TAG) for piece in pieces]
            slot.more = tuple(more)

        return SlotRing(layout, prepare=prepare, discard=_free)

    def _take(self, ring: SlotRing, source: int, channel: str, microbatch: int) -> Tensor:
        slot = ring.take()
        slot.request.Start()
        self._finish(slot, source, channel, microbatch)
        return slot.fresh()

    def _finish(self, slot: ReceiveSlot, source: int, channel: str, microbatch: int) -> None:
        """Wait until the slot's tensor has arrived; its tag is then in `_status`."""
        self._await(slot.request, source, channel, microbatch)
        if slot.more and not self._status.tag & 1:
            for request in slot.more:
                request.Start()
                self._await(request, source, channel, microbatch)

    def _await(self, request: Any, source: int, channel: str, microbatch: int) -> None:
        if not request.Test(self._status) and not self._wait(partial(request.Test, self._status)):
            raise self._who.lost(source, channel, microbatch, self._timeout_s)

    def _wait(self, test: Callable[[], bool]) -> bool:
        """Poll `test`, spinning at first and then sleeping ever longer. Returns False at the deadline."""
        if self._spin(test):
            return True
        deadline = ProgressDeadline(self._timeout_s)
        pause = MIN_SLEEP_S
        while not test():
            if deadline.expired():
                return False
            self._reap()
            time.sleep(pause)
            pause = min(pause * 1.5, MAX_SLEEP_S)
        return True

    # --- progress and shutdown

    def _drive_progress(self) -> None:
        """Call into MPI every millisecond: between hosts, a large message progresses only during MPI calls."""
        communicator = self._communicators["A"]
        while not self._closed.wait(1e-3):
            communicator.Iprobe()

    def close(self) -> None:
        self._closed.set()
        if self._progress_thread.is_alive():
            self._progress_thread.join()
        for inbox in self._inboxes.values():
            if inbox.posted is not None:
                inbox.posted.request.Cancel()
                inbox.posted.request.Wait()
            for ring in (inbox.first, *inbox.rest):
                ring.clear()
        self._inboxes.clear()


def _free(slot: ReceiveSlot) -> None:
    for request in (slot.request, *slot.more):
        request.Free()


def _spin_until(spin_s: float, test: Callable[[], bool]) -> bool:
    """Poll `test` without a pause for `spin_s` seconds."""
    until = time.perf_counter() + spin_s
    while time.perf_counter() < until:
        if test() or test() or test() or test():
            return True
    return False


def _yield_until(spin_s: float, test: Callable[[], bool]) -> bool:
    """Poll `test` for `spin_s` seconds, yielding the core between polls."""
    until = time.perf_counter() + spin_s
    while time.perf_counter() < until:
        if test():
            return True
        os.sched_yield()
    return False
