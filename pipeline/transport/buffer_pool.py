"""Pools of receive buffers, each reused once no tensor refers to it any more.

A received tensor needs its own memory, since autograd may keep it for long. Allocating costs more than a small
transfer, and the page faults of new memory cost more than a large transfer. So a slot keeps one tensor of a given
layout and hands out aliases of it:

    slot    kept tensor  --+
                           +-- storage     only the slot refers to it -> idle, can be handed out again
    recv    alias        --+               views, saved tensors and detached copies all count as references
"""

import threading
from collections import OrderedDict, deque
from collections.abc import Callable
from sys import getrefcount
from typing import Any

import torch
from torch import Tensor

from pipeline.torch_internals import storage_use_count
from pipeline.transport.protocol import Layout, bytes_of

MAX_CACHED_SIZES = 8  # distinct buffer sizes in a pool
ALWAYS_CACHED_BYTES = 16 << 20  # extra bytes that the less recently used sizes may hold without eviction
MAX_SLOTS = 64  # most slots per ring; only a caller that keeps every tensor needs more, and the oldest is dropped


class ReceiveSlot:
    """A tensor of fixed layout, a flat view of its bytes, and the transport's persistent receive requests."""

    __slots__ = ("_address", "_idle_holders", "_idle_references", "_storage", "flat", "more", "request", "tensor")

    def __init__(self, layout: Layout) -> None:
        self.tensor = torch.empty_strided(layout.shape, layout.stride, dtype=layout.dtype)
        self.flat = bytes_of(self.tensor)
        self.request: Any = None
        self.more: tuple[Any, ...] = ()
        self._storage = self.tensor.untyped_storage()
        self._address = self._storage._cdata
        self._idle_references = storage_use_count(self._address)
        self._idle_holders = getrefcount(self._storage)

    @property
    def idle(self) -> bool:
        """Whether nothing else refers to the memory, through a tensor or through the storage."""
        return (
            storage_use_count(self._address) == self._idle_references
            and getrefcount(self._storage) == self._idle_holders
        )

    def fresh(self) -> Tensor:
        """Return an alias to hand out; the slot is busy while any tensor derived from it lives."""
        return self.tensor.detach()


class SlotRing:
    """Slots of one layout, reused in least-recently-used order.

    Args:
        prepare: called with every new slot.
        discard: called with every slot that is dropped.
    """

    def __init__(
        self,
        layout: Layout,
        *,
        prepare: Callable[[ReceiveSlot], object] = lambda slot: None,
        discard: Callable[[ReceiveSlot], object] = lambda slot: None,
    ) -> None:
        self.layout = layout
        self._prepare = prepare
        self._discard = discard
        self._slots: deque[ReceiveSlot] = deque()

    def __len__(self) -> int:
        return len(self._slots)

    def take(self) -> ReceiveSlot:
        """Return an idle slot, or a new one. Its content is undefined."""
        slots = self._slots
        for _ in range(len(slots)):
            slots.rotate(-1)
            if slots[-1].idle:
                return slots[-1]
        return self._make()

    def _make(self) -> ReceiveSlot:
        if len(self._slots) == MAX_SLOTS:
            self._discard(self._slots.popleft())
        slot = ReceiveSlot(self.layout)
        self._prepare(slot)
        self._slots.append(slot)
        return slot

    def clear(self) -> None:
        """Drop all slots; tensors that were handed out stay valid."""
        while self._slots:
            self._discard(self._slots.pop())


class BufferPool:
    """Thread-safe pool of host buffers by size. A deep copy is a new, empty pool."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._rings: OrderedDict[int, SlotRing] = OrderedDict()

    def take(self, nbytes: int) -> Tensor:
        """Return an uninitialised (nbytes,) uint8 buffer, aligned for any dtype."""
        with self._lock:
            if nbytes not in self._rings:
                self._rings[nbytes] = SlotRing(Layout(torch.uint8, torch.Size((nbytes,)), (1,)))
            self._rings.move_to_end(nbytes)
            if len(self._rings) > MAX_CACHED_SIZES:
                self._rings.popitem(last=False)
            ring = self._rings[nbytes]
            slots = len(ring)
            taken = ring.take().fresh()
            if len(ring) > slots:
                self._evict()
            return taken

    def _evict(self) -> None:
        """Evict the least recently used sizes until all but the newest hold at most two of the largest buffers.

        Two buffers are an input and a mean. Groups of 3, 4 or 5 replicas send thirds, quarters or fifths, and without
        eviction each size would keep a whole vector's memory.
        """
        allowed = 2 * max(self._rings) + ALWAYS_CACHED_BYTES
        while sum(size * len(ring) for size, ring in list(self._rings.items())[:-1]) > allowed:
            self._rings.popitem(last=False)

    def clear(self) -> None:
        """Drop all buffers; tensors that were handed out stay valid."""
        with self._lock:
            self._rings.clear()

    def like(self, x: Tensor) -> Tensor:
        """Return an uninitialised flat host tensor with x's dtype and number of elements."""
        return self.take(x.nbytes).view(x.dtype)

    def __deepcopy__(self, memo: object) -> BufferPool:
        return BufferPool()
