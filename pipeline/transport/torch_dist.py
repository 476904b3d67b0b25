"""Transport over torch.distributed's Gloo backend, for CPU tensors and for the headers of `nccl.py`.

Every Gloo message costs a round of thread wake-ups, so a message with unchanged layouts takes as few as possible:

    small (<= 16 KiB)    header and tensors in one message
    large                one message per tensor, straight into a buffer of the last layout; no header

A large message gets a separate header when its layouts change, when its micro-batch is not the next one, or when
acknowledgements are due. Gloo cannot wait for either of two messages. So the receiver waits for the tensor, then checks
whether the header, which was posted and sent first, has arrived and belongs to this message (Gloo does not order
different tags, so it may be a later message's). A message with new layouts sends one byte in place of the tensor to
wake the receiver, then the layouts and the tensors.

Gloo reports a completed send only to a blocking wait. So headers acknowledge how many messages have been received on
each channel of their lap (see `NEIGHBOUR_CHANNELS`), and the sender releases the buffers of those messages.
"""

import math
import struct
import time
from collections import deque
from datetime import timedelta
from math import inf
from typing import Any, override

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.errors import PeerLost, first_line
from pipeline.transport.buffer_pool import ReceiveSlot, SlotRing
from pipeline.transport.gloo_wait import GlooWait
from pipeline.transport.protocol import (
    CHANNELS,
    NEIGHBOUR_CHANNELS,
    BaseTransport,
    Layout,
    Tensors,
    WorkerId,
    bytes_of,
    decode_layouts,
    dense,
    encode_layouts,
    layout_of,
)

SMALL_BYTES = 16 << 10
ACKNOWLEDGE_EVERY = 4  # an acknowledgement is due after this many messages from a peer
HEAVY_BYTES = 2 << 20  # from this size, the next header acknowledges a message, so that its sender can free it
MAX_PENDING = 1024  # most unacknowledged sends per channel; beyond that, a send waits for the oldest
# Header fields: micro-batch + 1, length of the encoded layouts or -1, sequence number, messages received per channel
_HEADER = struct.Struct(f"<{3 + len(CHANNELS)}q")
_ALIGNED = 64
_EMPTY = bytes(8)
_TAG_HEADER = 0
_TAG_TENSOR = 1
_TAG_OTHER = 2
_NUMBER_OF = {channel: number for number, channel in enumerate(CHANNELS)}
_NONE_RECEIVED = [0] * len(CHANNELS)
_Lane = tuple[int, str]  # a peer and a lap, whose headers acknowledge the messages of both channels
_PendingSend = tuple[int, Any, Any]  # sequence number, Gloo work, buffer to keep alive


class _Envelope:
    """A buffer for a header and the tensors of a small message; `views` are those tensors."""

    __slots__ = ("layouts", "memory", "text", "views")

    def __init__(self, layouts: tuple[Layout, ...]) -> None:
        self.layouts = layouts
        starts = []
        at = _HEADER.size
        for layout in layouts:
            starts.append(at)
            at += math.ceil(layout.nbytes / _ALIGNED) * _ALIGNED
        self.memory = torch.zeros(at, dtype=torch.uint8)
        self.text = self.memory.numpy().data
        self.views = [
            torch.as_strided(self.memory[start : start + layout.nbytes].view(layout.dtype), layout.shape, layout.stride)
            for start, layout in zip(starts, layouts, strict=True)
        ]

    @property
    def arrived(self) -> bool:
        """Whether a header was written here since `erase`."""
        return self.text[:8] != _EMPTY

    def erase(self) -> None:
        self.text[:8] = _EMPTY


class _DistEnd:
    """One end of a channel; it remembers the layouts and the micro-batch of the last message."""

    def __init__(self, peer: int, channel: str) -> None:
        self.peer = peer
        self.channel = channel
        self.kind = channel[0]
        chunk = channel[1:]
        self.lane: _Lane = peer, chunk
        # the channels that this channel's headers acknowledge
        self.acknowledged = [f"{kind}{chunk}" for kind in CHANNELS]
        self.tag = 3 * (1 + _NUMBER_OF[self.kind] + len(CHANNELS) * int(chunk or 0))
        self.layouts: tuple[Layout, ...] | None = None
        self.small = True
        self.heavy = False
        self.count = 0  # messages so far
        self.next_number = -1  # the micro-batch expected next

    def adopt(self, layouts: tuple[Layout, ...]) -> None:
        self.layouts = layouts
        nbytes = sum(layout.nbytes for layout in layouts)
        self.small = nbytes <= SMALL_BYTES
        self.heavy = nbytes >= HEAVY_BYTES


class _DistOutbox(_DistEnd):
    """The sending end of a channel: unacknowledged sends, and envelopes for reuse."""

    def __init__(self, peer: int, channel: str) -> None:
        super().__init__(peer, channel)
        self.taken = 0  # messages that the peer has received
        self.pending: deque[_PendingSend] = deque()
        self.envelopes: list[_Envelope] = []

    def fits(self, tensors: Tensors) -> bool:
        """Whether the message is laid out like the last one."""
        layouts = self.layouts
        if layouts is None or len(tensors) != len(layouts):
            return False
        for tensor, (dtype, shape, stride) in zip(tensors, layouts, strict=True):
            if tensor.shape != shape or tensor.stride() != stride or tensor.dtype is not dtype:
                return False
        return True


class _DistInbox(_DistEnd):
    """The receiving end of a channel: posted receives, and buffers with the last message's layouts."""

    def __init__(self, peer: int, channel: str) -> None:
        super().__init__(peer, channel)
        self.envelope = _Envelope(())
        self.header: Any = None
        self.tensor: tuple[ReceiveSlot, Any] | None = None
        self.rings: tuple[SlotRing, ...] = ()

    def expect(self, layouts: tuple[Layout, ...]) -> None:
        """Switch to new layouts."""
        self.adopt(layouts)
        self.envelope = _Envelope(layouts if self.small else ())
        self.rings = tuple(map(SlotRing, layouts))


class TorchTransport(BaseTransport):
    """One worker's endpoint of the Gloo transport.

    Args:
        group: the pipeline's process group; its rank s is worker s.
        who: identifies this worker in error messages.
        timeout_s: the deadline of a receive.
    """

    def __init__(
        self,
        group: dist.ProcessGroup,
        *,
        who: WorkerId,
        timeout_s: float = 300.0,
    ) -> None:
        self._group: Any = group
        self._who = who
        self._timeout_s = timeout_s
        self._timeout = timedelta(seconds=timeout_s)
        self._outboxes: dict[tuple[int, str], _DistOutbox] = {}
        self._inboxes: dict[tuple[int, str], _DistInbox] = {}
        self._to_post: list[_DistInbox] = []
        self._received: dict[_Lane, list[int]] = {}  # messages received, per channel
        self._to_acknowledge: dict[_Lane, int] = {}
        self.bytes_sent = 0

    # --- sending

    def send(self, to: int, channel: str, microbatch: int, tensors: Tensors) -> None:
        outbox = self._outboxes.get((to, channel))
        if outbox is None:
            outbox = self._outboxes[to, channel] = _DistOutbox(to, channel)
        self._reap(outbox, MAX_PENDING)
        outbox.count += 1
        if not outbox.fits(tensors):
            self._send_described(outbox, microbatch, tensors)
        elif outbox.small:
            self._send_small(outbox, microbatch, tensors)
        else:
            self._send_large(outbox, microbatch, tensors)
        outbox.next_number = microbatch + 1
        while self._to_post:
            self._post(self._to_post.pop())

    def _send_small(self, outbox: _DistOutbox, microbatch: int, tensors: Tensors) -> None:
        envelope = self._envelope(outbox, microbatch)
        for view, tensor in zip(envelope.views, tensors, strict=True):
            view.copy_(tensor.detach())
            self.bytes_sent += tensor.nbytes
        self._isend(outbox, envelope.memory, _TAG_HEADER, envelope)

    def _send_large(self, outbox: _DistOutbox, microbatch: int, tensors: Tensors) -> None:
        due = self._to_acknowledge.get(outbox.lane, 0) >= ACKNOWLEDGE_EVERY
        if due or microbatch != outbox.next_number:
            envelope = self._envelope(outbox, microbatch)
            self._isend(outbox, envelope.memory, _TAG_HEADER, envelope)
        self._send_tensors(outbox, tensors, _TAG_TENSOR)

    def _send_described(self, outbox: _DistOutbox, microbatch: int, tensors: Tensors) -> None:
        """Send a message with new layouts. Its bare header fits the receive that was posted for the old layouts."""
        wake = not outbox.small
        tensors = tuple(dense(tensor) for tensor in tensors)
        layouts = tuple(layout_of(tensor) for tensor in tensors)
        numbers = encode_layouts(layouts)
        outbox.adopt(layouts)
        outbox.envelopes.clear()
        header = _Envelope(())
        self._write(header, outbox, microbatch, len(numbers))
        self._isend(outbox, header.memory, _TAG_HEADER, None)
        if wake:
            self._isend(outbox, torch.zeros(1, dtype=torch.uint8), _TAG_TENSOR, None)
        if numbers:
            self._isend(outbox, torch.tensor(numbers, dtype=torch.int64), _TAG_OTHER, None)
        self._send_tensors(outbox, tensors, _TAG_OTHER)

    def _send_tensors(self, outbox: _DistOutbox, tensors: Tensors, tag: int) -> None:
        for tensor in tensors:
            self.bytes_sent += tensor.nbytes
            if tensor.nbytes:
                self._isend(outbox, bytes_of(tensor), tag, None)

    def _envelope(self, outbox: _DistOutbox, microbatch: int) -> _Envelope:
        """Return a header for a message with unchanged layouts, with space for its tensors if they are small."""
        assert outbox.layouts is not None
        if outbox.envelopes:
            envelope = outbox.envelopes.pop()
        else:
            envelope = _Envelope(outbox.layouts if outbox.small else ())
        self._write(envelope, outbox, microbatch, -1)
        return envelope

    def _write(self, envelope: _Envelope, outbox: _DistOutbox, microbatch: int, description: int) -> None:
        received = self._received.get(outbox.lane, _NONE_RECEIVED)
        _HEADER.pack_into(envelope.text, 0, microbatch + 1, description, outbox.count, *received)
        self._to_acknowledge[outbox.lane] = 0

    def _isend(self, outbox: _DistOutbox, memory: Tensor, tag: int, envelope: _Envelope | None) -> None:
        work = self._group.send([memory], outbox.peer, outbox.tag + tag)
        outbox.pending.append((outbox.count, work, envelope or memory))

    def _reap(self, outbox: _DistOutbox, most: float = inf) -> None:
        """Release acknowledged sends, and wait until at most `most` are pending."""
        pending = outbox.pending
        while pending and (pending[0][0] <= outbox.taken or len(pending) > most):
            number, work, retained = pending.popleft()
            self._wait_sent(work, outbox, number)
            # the layouts may have changed since the send
            if isinstance(retained, _Envelope) and retained.layouts is outbox.layouts:
                outbox.envelopes.append(retained)

    def _wait_sent(self, work: Any, outbox: _DistOutbox, number: int) -> None:
        try:
            self._wait(work, is_done=number <= outbox.taken)
        except RuntimeError as error:
            raise PeerLost(
                f"{self._who} waited {self._timeout_s:g} s for {self._who.name(outbox.peer)} to receive "
                f"{CHANNELS[outbox.kind]} message {number}: {first_line(error)}"
            ) from error

    @override
    def release(self, to: int, channel: str, *, keep: int) -> None:
        outbox = self._outboxes[to, channel]
        outbox.taken = max(outbox.taken, outbox.count - keep)
        self._reap(outbox)

    def flush(self) -> None:
        for outbox in self._outboxes.values():
            while outbox.pending:
                number, work, _ = outbox.pending.popleft()
                self._wait_sent(work, outbox, number)

    # --- receiving

    def post(self, source: int, channel: str, microbatch: int) -> None:
        inbox = self._inboxes.get((source, channel))
        if inbox is None:
            inbox = self._inboxes[source, channel] = _DistInbox(source, channel)
        self._post(inbox)

    def _post(self, inbox: _DistInbox) -> None:
        """Post the receive of the next header and then, for large messages, of the first tensor."""
        if inbox.header is None and not inbox.envelope.arrived:
            inbox.header = self._irecv(inbox, inbox.envelope.memory, _TAG_HEADER)
        if not inbox.small and inbox.tensor is None:
            ring = next(ring for ring in inbox.rings if ring.layout.nbytes)
            slot = ring.take()
            inbox.tensor = slot, self._irecv(inbox, slot.flat, _TAG_TENSOR)

    def _irecv(self, inbox: _DistInbox, memory: Tensor, tag: int) -> Any:
        return self._group.recv([memory], inbox.peer, inbox.tag + tag)

    def recv(self, source: int, channel: str, microbatch: int) -> Tensors:
        self.post(source, channel, microbatch)
        inbox = self._inboxes[source, channel]
        number, description = self._header(inbox, microbatch)
        if number != microbatch:
            raise self._who.wrong(source, channel, microbatch, number)
        if description >= 0:
            tensors = self._described(inbox, microbatch, description)
        elif inbox.small:
            tensors = tuple(view.clone() for view in inbox.envelope.views)
        else:
            tensors = self._tensors(inbox, microbatch, _TAG_TENSOR)
        self._count(inbox, microbatch)
        if inbox.kind in NEIGHBOUR_CHANNELS:  # neighbours always send again
            if inbox.small:
                self._to_post.append(inbox)  # the next send is more urgent
            else:
                self._post(inbox)
        return tensors

    def _header(self, inbox: _DistInbox, microbatch: int) -> tuple[int, int]:
        """Wait for a message. Returns its micro-batch, and the length of its encoded layouts (-1 if unchanged)."""
        if inbox.tensor is not None:
            self._await(inbox.tensor[1], inbox, microbatch)
            if not self._has_header(inbox, microbatch):
                return inbox.next_number, -1
        if inbox.header is not None:
            self._await(inbox.header, inbox, microbatch)
            inbox.header = None
        number, description, _, *taken = _HEADER.unpack_from(inbox.envelope.text)
        inbox.envelope.erase()
        for channel, count in zip(inbox.acknowledged, taken, strict=True):
            if count:
                outbox = self._outboxes[inbox.peer, channel]
                outbox.taken = count
                if outbox.heavy:
                    self._reap(outbox)
        return number - 1, description

    def _has_header(self, inbox: _DistInbox, microbatch: int) -> bool:
        """Whether a header has arrived and belongs to the next message; a later message's header is left in place."""
        if not inbox.envelope.arrived:
            return False
        if inbox.header is not None:
            self._await(inbox.header, inbox, microbatch)
            inbox.header = None
        return bool(_HEADER.unpack_from(inbox.envelope.text)[2] == inbox.count + 1)

    def _described(self, inbox: _DistInbox, microbatch: int, length: int) -> Tensors:
        """Receive the new layouts that a header announced, and then the tensors."""
        numbers = torch.empty(length, dtype=torch.int64)
        if length:
            self._await(self._irecv(inbox, numbers, _TAG_OTHER), inbox, microbatch)
        inbox.tensor = None
        inbox.expect(decode_layouts(numbers.tolist()))
        return self._tensors(inbox, microbatch, _TAG_OTHER)

    def _tensors(self, inbox: _DistInbox, microbatch: int, tag: int) -> Tensors:
        """Receive the tensors of a large message; the first may have arrived already."""
        tensors = []
        for ring in inbox.rings:
            if inbox.tensor is not None and ring.layout.nbytes:
                slot = inbox.tensor[0]
                inbox.tensor = None
            else:
                slot = ring.take()
                if ring.layout.nbytes:
                    self._await(self._irecv(inbox, slot.flat, tag), inbox, microbatch)
            tensors.append(slot.fresh())
        return tuple(tensors)

    def _count(self, inbox: _DistInbox, microbatch: int) -> None:
        inbox.next_number = microbatch + 1
        inbox.count += 1
        received = self._received.setdefault(inbox.lane, _NONE_RECEIVED.copy())
        received[_NUMBER_OF[inbox.kind]] += 1
        counts_as = ACKNOWLEDGE_EVERY if inbox.heavy else 1
        self._to_acknowledge[inbox.lane] = self._to_acknowledge.get(inbox.lane, 0) + counts_as

    def _await(self, work: Any, inbox: _DistInbox, microbatch: int) -> None:
        start = time.monotonic()
        try:
            self._wait(work, is_done=work is inbox.header and inbox.envelope.arrived)
        except RuntimeError as error:
            # capped at the timeout: on a busy machine this thread may notice the timeout a little late
            waited_s = min(time.monotonic() - start, self._timeout_s)
            why = first_line(error)
            late = waited_s >= self._timeout_s
            raise self._who.lost(inbox.peer, inbox.channel, microbatch, waited_s, why, late=late) from error

    def _wait(self, work: Any, *, is_done: bool) -> None:
        """Wait for a work. One whose message is known to have arrived needs no deadline that moves."""
        if is_done:
            work.wait(self._timeout)
            return
        with GlooWait(self._group, self._timeout_s, of_collectives=False) as timeout:
            work.wait(timeout)

    def close(self) -> None:
        self._inboxes.clear()
        self._outboxes.clear()
        self._to_post.clear()
        self._group = None  # Gloo's threads must end before the interpreter exits
