"""Stages as ranks of torch.distributed: Gloo for tensors on CPUs, and for the headers of `nccl.py`.

A message like the one before it on its channel is one Gloo message, since each costs a round of wake-ups:

    small (<= 16 KiB)    header and tensors together
    large                each tensor by itself, straight into memory laid out as last time; no header

A header of its own comes before a large message that is not like the last one (other layouts, a micro-batch that does
not follow) or when there is something to acknowledge. Gloo cannot wait for one of two messages, so the receiver waits
for the tensor, and looks whether the header, which was posted and sent first, lies in its memory and is the one of this
message (Gloo keeps no order between tags; a later header may have come). A message of other layouts therefore sends a
byte in place of the tensor, to wake the receiver, then a description and its tensors.

Gloo does not say when a message has been taken without waiting for it. So headers carry how many messages of each
channel of their lap have been received from the peer, and what is known to be taken is let go.
"""

from __future__ import annotations

import struct
import time
from collections import deque
from datetime import timedelta
from math import inf
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.errors import PeerLost
from pipeline.transport.buffer_pool import ReceiveSlot, SlotRing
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
BRIEF_BYTES = 256 << 10  # the receive after such a message is posted after the next send, which somebody waits for
ACKNOWLEDGE_EVERY = 4  # messages from a peer
HEAVY_BYTES = 2 << 20  # such a message is acknowledged with the next one back: its sender keeps it until then
MAX_PENDING = 1024  # messages on one channel that nobody acknowledges; the next send waits for the oldest
# micro-batch + 1, numbers described or -1, place on the channel, messages received on each of the peer's channels
_HEADER = struct.Struct(f"<{3 + len(CHANNELS)}q")
_ALIGNED = 64
_EMPTY = bytes(8)
_TAG_HEADER, _TAG_TENSOR, _TAG_OTHER = 0, 1, 2
_NUMBER_OF = {channel: number for number, channel in enumerate(CHANNELS)}
_NONE_RECEIVED = [0] * len(CHANNELS)
_Lane = tuple[int, str]  # a peer and a lap, whose headers acknowledge the messages of both channels
_Alive = tuple[int, Any, Any]  # number of the message, work, what has to stay in memory


class _Envelope:
    """A header with room for the tensors of a small message; the views lie in it."""

    __slots__ = ("memory", "text", "views")

    def __init__(self, layouts: tuple[Layout, ...]) -> None:
        starts, at = [], _HEADER.size
        for layout in layouts:
            starts.append(at)
            at += -(-layout.nbytes // _ALIGNED) * _ALIGNED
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
    """One end of a channel: how its last message was laid out and numbered."""

    def __init__(self, peer: int, channel: str) -> None:
        self.peer, self.channel = peer, channel
        self.kind, lap = channel[0], channel[1:]
        self.lane: _Lane = peer, lap
        self.acknowledged = [f"{kind}{lap}" for kind in CHANNELS]  # by its headers
        self.tag = 3 * (1 + _NUMBER_OF[self.kind] + len(CHANNELS) * int(lap or 0))
        self.layouts: tuple[Layout, ...] | None = None
        self.small = self.brief = True
        self.heavy = False
        self.count = 0  # messages so far
        self.next_number = -1  # the micro-batch that follows

    def adopt(self, layouts: tuple[Layout, ...]) -> None:
        self.layouts = layouts
        nbytes = sum(layout.nbytes for layout in layouts)
        self.small, self.brief = nbytes <= SMALL_BYTES, nbytes <= BRIEF_BYTES
        self.heavy = nbytes >= HEAVY_BYTES


class _DistOutbox(_DistEnd):
    """The sending end: what has been sent and not been acknowledged, and envelopes to use again."""

    def __init__(self, peer: int, channel: str) -> None:
        super().__init__(peer, channel)
        self.taken = 0  # messages that the peer has received
        self.pending: deque[_Alive] = deque()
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
    """The receiving end: the receives that are posted, and memory laid out like the last message."""

    def __init__(self, peer: int, channel: str) -> None:
        super().__init__(peer, channel)
        self.envelope = _Envelope(())
        self.header: Any = None
        self.tensor: tuple[ReceiveSlot, Any] | None = None
        self.rings: tuple[SlotRing, ...] = ()

    def expect(self, layouts: tuple[Layout, ...]) -> None:
        """From now on messages are laid out like that."""
        self.adopt(layouts)
        self.envelope = _Envelope(layouts if self.small else ())
        self.rings = tuple(map(SlotRing, layouts))


class TorchTransport(BaseTransport):
    """The transport of one stage over a Gloo group of its pipeline.

    Args:
        group: the pipeline's stages, in order; rank s of the group is stage s.
        who: this stage, for messages.
        timeout_s: how long a receive waits.
    """

    def __init__(
        self,
        group: dist.ProcessGroup,
        *,
        who: WorkerId,
        timeout_s: float = 300.0,
    ) -> None:
        self._group: Any = group
        self._who, self._timeout_s = who, timeout_s
        self._timeout = timedelta(seconds=timeout_s)
        self._outboxes: dict[tuple[int, str], _DistOutbox] = {}
        self._inboxes: dict[tuple[int, str], _DistInbox] = {}
        self._to_post: list[_DistInbox] = []
        self._received: dict[_Lane, list[int]] = {}  # messages of every channel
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
        """Tells the receiver of new layouts, in a header as long as the old ones require at most."""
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
        """A header for a message laid out like the last one, with room for its tensors if they are small."""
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
        """Lets go of what has been taken, and waits until no more than `most` are left."""
        pending = outbox.pending
        while pending and (pending[0][0] <= outbox.taken or len(pending) > most):
            number, work, kept = pending.popleft()
            self._taken(work, outbox, number)
            if isinstance(kept, _Envelope) and len(kept.views) == len(outbox.layouts or ()):
                outbox.envelopes.append(kept)

    def _taken(self, work: Any, outbox: _DistOutbox, number: int) -> None:
        try:
            work.wait(self._timeout)
        except RuntimeError as error:
            raise PeerLost(
                f"{self._who} waited {self._timeout_s:g} s for {self._who.name(outbox.peer)} to take "
                f"{CHANNELS[outbox.kind]} message {number}: {str(error).splitlines()[0]}"
            ) from error

    def flush(self) -> None:
        for outbox in self._outboxes.values():
            while outbox.pending:
                number, work, _ = outbox.pending.popleft()
                self._taken(work, outbox, number)

    # --- receiving

    def post(self, source: int, channel: str, microbatch: int) -> None:
        inbox = self._inboxes.get((source, channel))
        if inbox is None:
            inbox = self._inboxes[source, channel] = _DistInbox(source, channel)
        self._post(inbox)

    def _post(self, inbox: _DistInbox) -> None:
        """Expects the next header and, of a large message, the first tensor; in this order."""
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
        if inbox.kind in NEIGHBOUR_CHANNELS:  # they always send another
            self._to_post.append(inbox) if inbox.brief else self._post(inbox)
        return tensors

    def _header(self, inbox: _DistInbox, microbatch: int) -> tuple[int, int]:
        """Waits for a message: its micro-batch, and the length of its description or -1."""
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
        """Whether the header that has come is that of the next message; a later one stays where it is."""
        if not inbox.envelope.arrived:
            return False
        if inbox.header is not None:
            self._await(inbox.header, inbox, microbatch)
            inbox.header = None
        return bool(_HEADER.unpack_from(inbox.envelope.text)[2] == inbox.count + 1)

    def _described(self, inbox: _DistInbox, microbatch: int, length: int) -> Tensors:
        """The message after a header with a description."""
        numbers = torch.empty(length, dtype=torch.int64)
        if length:
            self._await(self._irecv(inbox, numbers, _TAG_OTHER), inbox, microbatch)
        inbox.tensor = None
        inbox.expect(decode_layouts(numbers.tolist()))
        return self._tensors(inbox, microbatch, _TAG_OTHER)

    def _tensors(self, inbox: _DistInbox, microbatch: int, tag: int) -> Tensors:
        """The tensors of a large message, the first of which may have come."""
        tensors = []
        for ring in inbox.rings:
            if inbox.tensor is not None and ring.layout.nbytes:
                slot, inbox.tensor = inbox.tensor[0], None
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
            work.wait(self._timeout)
        except RuntimeError as error:
            # at most the deadline: on a busy machine this thread may learn of it a little later
            waited_s = min(time.monotonic() - start, self._timeout.total_seconds())
            why = str(error).splitlines()[0]
            late = waited_s >= self._timeout.total_seconds()
            raise self._who.lost(inbox.peer, inbox.channel, microbatch, waited_s, why, late=late) from error

    def close(self) -> None:
        self._inboxes.clear()
        self._outboxes.clear()
        self._to_post.clear()
        self._group = None  # whose threads must end before Python does
