"""One round of averaging, from the view of one member.

two members, or small tensors    all send their whole tensor to all, and sum in member order
otherwise                        reduce-scatter (member i sums chunk i), then all-gather
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from pipeline.errors import PeerLost
from pipeline.replicas.p2p.frames import FrameKind, Header, View, view_of
from pipeline.replicas.p2p.mailbox import Mailbox, PartKey
from pipeline.transport.buffer_pool import BufferPool
from pipeline.transport.protocol import bytes_of

SMALL_BYTES = 1 << 16  # up to this size, one all-to-all exchange is faster than two phases
BLOCK = 1 << 17  # elements
NUMPY_BLOCK = 1 << 16


class RoundSender(Protocol):
    """The part of a `Communicator` that a round uses."""

    pipeline: int
    memory: BufferPool  # for results

    def send(self, peer: int, header: Header, *payload: View | bytes) -> None: ...
    def send_all(self, header: Header, payloads: Mapping[int, Sequence[View | bytes]]) -> None: ...
    def is_disconnected(self, peer: int) -> bool: ...


class Round:
    """The sends and receives of one member during one round.

    Attributes:
        generations: the members, in order, with their generations when the group was formed.
    """

    def __init__(
        self,
        p2p: RoundSender,
        mailbox: Mailbox,
        number: int,
        members: Mapping[int, int],
        deadline: float,
        *,
        stream: int = 0,
    ) -> None:
        self._p2p = p2p
        self._mailbox = mailbox
        self.number = number
        self.deadline = deadline
        self.stream = stream
        self.generations = members
        self._members = tuple(members)
        self._place = self._members.index(p2p.pipeline)
        self._others = self._members[self._place + 1 :] + self._members[: self._place]  # staggers the first receiver

    def mean(self, x: Tensor, part: int) -> Tensor:
        """Return the mean of the members' x, (n,) in host memory."""
        direct = len(self._members) == 2 or x.nbytes <= SMALL_BYTES
        return self.exchange(x, part) if direct else self.scatter_gather(x, part)

    def exchange(self, x: Tensor, part: int) -> Tensor:
        """Average by sending the whole of x to every member."""
        self.send_to_others(x, 2 * part)
        theirs = dict(zip(self._others, self.collect(self._others, 2 * part, x), strict=True))
        return mean_of([theirs.get(member, x) for member in self._members], self._p2p.memory.like(x))

    def scatter_gather(self, x: Tensor, part: int) -> Tensor:
        """Average by a reduce-scatter and an all-gather."""
        result = self._p2p.memory.like(x)
        chunks = dict(
            zip(self._members, zip(split(x, self._members), split(result, self._members), strict=True), strict=True)
        )
        for member in self._others:
            self.post(member, 2 * part + 1, chunks[member][1])
        self.send_pieces({member: [view_of(chunks[member][0])] for member in self._others}, 2 * part)
        mine, mean = chunks[self._p2p.pipeline]
        theirs = dict(zip(self._others, self.collect(self._others, 2 * part, mine), strict=True))
        mean_of([theirs.get(member, mine) for member in self._members], mean)
        self.send_to_others(mean, 2 * part + 1)
        targets = [chunks[member][1] for member in self._others]
        for target, received in zip(targets, self.collect(self._others, 2 * part + 1, *targets), strict=True):
            if received.data_ptr() != target.data_ptr():
                target.copy_(received)
        return result

    def post(self, sender: int, part: int, target: Tensor) -> None:
        """Have a sender's part received straight into `target`, unless it has arrived already."""
        self._mailbox.post(PartKey(sender, self.number, part, self.stream), bytes_of(target))

    def send_to_others(self, x: Tensor, part: int) -> None:
        self.send_pieces(dict.fromkeys(self._others, (view_of(x),)), part)

    def send_pieces(self, payloads: Mapping[int, Sequence[View | bytes]], part: int) -> None:
        """Send each of these members its payload as part `part` of the round."""
        self._p2p.send_all(self._header(FrameKind.PART, part), payloads)

    def _header(self, kind: FrameKind, part: int) -> Header:
        generation = self._mailbox.generation
        return Header(kind, self._p2p.pipeline, generation, self.number, part, stream=self.stream)

    def collect(self, senders: Sequence[int], part: int, *like: Tensor) -> list[Tensor]:
        """Wait for a part from each sender, viewed with the dtype of `like` (one per sender, or one for all)."""
        return [
            shaped_like(memory, like[at % len(like)], f"pipeline {sender} sent in round {self.number}")
            for at, (sender, memory) in enumerate(zip(senders, self.collect_bytes(senders, part), strict=True))
        ]

    def collect_bytes(self, senders: Sequence[int], part: int) -> list[Tensor]:
        """Wait for a part from each sender, as (bytes,) uint8."""
        keys = [PartKey(sender, self.number, part, self.stream) for sender in senders]
        return self._mailbox.collect(keys, self.generations, deadline=self.deadline, probe=self._p2p.is_disconnected)

    def peek(self, sender: int, part: int) -> Tensor | None:
        """Return a sender's part if it has arrived, leaving it for `collect_bytes`."""
        return self._mailbox.peek(PartKey(sender, self.number, part, self.stream))

    def check(self, senders: Iterable[int]) -> None:
        """Raise `GroupBroken` if one of these members is lost, or if a member has given the round up."""
        self._mailbox.check([PartKey(sender, self.number, 0, self.stream) for sender in senders], self.generations)

    def abort_round(self, lost: int) -> None:
        """Tell the other members that pipeline `lost` broke the round, so that they stop waiting."""
        header = self._header(FrameKind.ABORT, lost)
        for member in self._others:
            if member != lost:
                with contextlib.suppress(PeerLost):
                    self._p2p.send(member, header)


def mean_of(parts: Sequence[Tensor], result: Tensor) -> Tensor:
    """Write the mean of (n,) tensors to `result`: summed in order in at least float32, and rounded once.

    `result` may be the first or the second part.
    """
    if result.dtype in (torch.float32, torch.float64) and torch.get_num_threads() == 1:
        _mean_in_numpy([part.numpy() for part in parts], result.numpy())
        return result
    wide = result.dtype if result.dtype.itemsize >= 4 else torch.float32
    for start in range(0, result.numel(), BLOCK):  # in blocks, so that the division finds the sum in the cache
        first, *rest = (part[start : start + BLOCK].to(wide) for part in parts)
        block = result[start : start + BLOCK]
        total = block if block.dtype == wide else torch.empty_like(first)
        torch.add(first, rest[0], out=total)
        for part in rest[1:]:
            total += part
        total /= len(parts)
        if total is not block:
            block.copy_(total)
    return result


def _mean_in_numpy(parts: Sequence[NDArray[Any]], result: NDArray[Any]) -> None:
    """Compute `mean_of` on one thread, where NumPy's cheaper calls allow blocks that fit the L2 cache."""
    first, second, *rest = parts
    exact_inverse = len(parts).bit_count() == 1  # then a multiplication gives the bits of the slower division
    scale, by = (np.multiply, 1 / len(parts)) if exact_inverse else (np.divide, len(parts))
    with np.errstate(all="ignore"):  # overflowed gradients are averaged too
        for start in range(0, len(result), NUMPY_BLOCK):
            block = slice(start, start + NUMPY_BLOCK)
            total = np.add(first[block], second[block], out=result[block])
            for part in rest:
                total += part[block]
            scale(total, by, out=total)


def split(x: Tensor, members: Sequence[int]) -> list[Tensor]:
    """Split x into one chunk per member, of nearly equal sizes."""
    count = len(members)
    return [x[x.numel() * at // count : x.numel() * (at + 1) // count] for at in range(count)]


def shaped_like(memory: Tensor, like: Tensor, what: str) -> Tensor:
    if memory.nbytes != like.nbytes:
        raise ValueError(f"{what} {memory.nbytes} bytes, expected {like.nbytes}: the replicas' models differ")
    return memory.view(like.dtype)
