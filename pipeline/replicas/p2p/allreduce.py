"""The average of a vector over a group, from the view of one member.

The vector travels in slices. Each slice is divided into shares, one for each member on a host, and passes three steps:

    combine   the members of a host swap shares; each sums its own share, and sends that sum to the other hosts
    reduce    each member adds the other hosts' sums in the order of the hosts, and divides by the number of members
    spread    the members of a host swap the means of their shares

    this thread      combine 0 | combine 1, reduce 0, spread 0 | combine 2, reduce 1, spread 1 | ...
    sender threads             | encrypt and send 0            | encrypt and send 1            | ...
    reader threads             | receive and decrypt 0         | receive and decrypt 1         | ...

`routes.py` says who sends what. Every element is summed in the same order on all members, whatever slice or share it
is in, so all get the same bits. Under --compressor, `rounded_average.py` replaces the steps between hosts.
"""

from collections.abc import Mapping, Sequence
from concurrent import futures
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from pipeline.replicas.p2p.frames import view_of
from pipeline.replicas.p2p.round import Payloads, Round
from pipeline.replicas.p2p.routes import Hosts, Routes, in_two_phases, plan_routes
from pipeline.replicas.p2p.slices import SlicedVector, part_of_slice

BLOCK = 1 << 17  # elements that `mean_of` sums and divides at a time
NUMPY_BLOCK = 1 << 16

Spans = Mapping[int, Sequence[slice]]  # peer -> the spans that are exchanged with it


class HostRound(Protocol):
    """How the members of one host reach each other: a `Round`, or a `SharedRound` in shared memory."""

    def swap(self, payloads: Payloads, part: int) -> dict[int, Tensor]:
        """Give each peer its payload, and return theirs as (bytes,) uint8."""

    def confirm(self) -> None:
        """Raise `GroupBroken` unless the memory that the last `swap` returned has stayed valid until now."""


@dataclass
class SliceUnderWay:
    """A slice that is being averaged. Its sums travel as part `part` of the round, and its means as part `part + 1`.

    Attributes:
        start: the element of the vector at which this member's share begins.
        mean: the whole slice's mean; `share_mean` is the view of this member's share in it.
        host_sum: the sum of this member's share over the members of its host.
    """

    routes: Routes
    part: int
    start: int
    mean: Tensor
    share_mean: Tensor
    host_sum: Tensor
    sends: list[futures.Future[None]] = field(default_factory=list)


def spread_lag(num_hosts: int) -> int:
    """Return how many further slices are read before a slice's mean is written: one for each phase between hosts."""
    return min(num_hosts - 1, 2)


class GroupAverage:
    """One member's work in one average.

    Args:
        tcp: reaches the members on other hosts.
        on_host: reaches the members on this host.
        part: a number that tells apart several vectors of one round.
    """

    def __init__(self, vector: SlicedVector, hosts: Hosts, tcp: Round, on_host: HostRound, part: int) -> None:
        self._vector = vector
        self._hosts = hosts
        self._tcp = tcp
        self._on_host = on_host
        self._part = part
        self._num_members = len(tcp.generations)
        self._under_way: dict[int, SliceUnderWay] = {}

    def run(self) -> None:
        """Write the mean of every slice to the vector. Afterwards nothing reads the vector, even after an error.

        Raises:
            GroupBroken: a member was lost.
            PeerLost: a member did not answer before the deadline.
        """
        numbers = range(len(self._vector))
        lag = spread_lag(len(self._hosts))
        try:
            for step in range(len(numbers) + lag):
                self._tcp.restart_clock()
                if step in numbers:
                    self._combine(step)
                if step - 1 in numbers and len(self._hosts) > 1:
                    self._reduce(self._under_way[step - 1])
                if step - lag in numbers:
                    self._spread(step - lag)
        finally:
            sends = [send for unfinished in self._under_way.values() for send in unfinished.sends]
            running = [send for send in sends if not send.cancel()]
            if running:
                futures.wait(running)  # this wait is bounded, since the sockets have the round's deadline

    def _combine(self, number: int) -> None:
        tcp = self._tcp
        x = self._vector.read(number)
        two_phases = in_two_phases(len(self._hosts), self._vector.x.nbytes)
        routes = plan_routes(self._hosts, tcp.pipeline, len(x), two_phases=two_phases)
        part = 2 * part_of_slice(self._part, number)
        mean = self._vector.buffer(number)
        share = routes.shares[tcp.pipeline]
        share_mean = mean[share]
        host_sum = self._sum_over_host(x, routes, part, share_mean)
        start = number * len(self._vector.inputs[0]) + share.start
        current = SliceUnderWay(routes, part, start, mean, share_mean, host_sum)
        self._under_way[number] = current
        self._offer(current)

    def _offer(self, current: SliceUnderWay) -> None:
        """Send the host's sum to the other hosts."""
        routes = current.routes
        if routes.returns_means:
            for peer, spans in routes.sent.items():
                if len(spans) == 1:
                    self._tcp.post(peer, current.part + 1, current.share_mean[spans[0]])
        self._send(current, current.host_sum, routes.sent, current.part)

    def _sum_over_host(self, x: Tensor, routes: Routes, part: int, share_mean: Tensor) -> Tensor:
        """Return the host's sum of this member's share. If there is no other host, put its mean in `share_mean`."""
        me = self._tcp.pipeline
        if len(self._hosts) == self._num_members:
            return x
        wide = torch.promote_types(x.dtype, torch.float32)
        if len(routes.shares) == 1:
            return x.to(wide)
        share = x[routes.shares[me]]
        payloads = {peer: (view_of(x[span]),) for peer, span in routes.shares.items() if peer != me}
        received = self._on_host.swap(payloads, part)
        terms = [share if peer == me else self._tcp.as_values(received[peer], peer, share) for peer in routes.shares]
        if len(self._hosts) == 1:
            total = mean_of(terms, share_mean)
        else:
            total = mean_of(terms, self._tcp.memory.take(len(share) * wide.itemsize).view(wide), divisor=1)
        self._on_host.confirm()
        return total

    def _reduce(self, current: SliceUnderWay) -> None:
        routes = current.routes
        received = self._receive(routes.received, current.part, like=current.host_sum)
        remaining = {peer: iter(sums) for peer, sums in received.items()}
        for span, senders in routes.reduced:
            sums = [next(remaining[sender]) if sender in remaining else current.host_sum[span] for sender in senders]
            mean_of(sums, current.share_mean[span], divisor=self._num_members)
        if routes.returns_means:
            self._send(current, current.share_mean, routes.received, current.part + 1)

    def _take_results(self, current: SliceUnderWay) -> None:
        """Complete `share_mean` with the parts that other hosts have reduced."""
        routes = current.routes
        if routes.returns_means:
            for peer, means in self._receive(routes.sent, current.part + 1, like=current.mean).items():
                for span, mean in zip(routes.sent[peer], means, strict=True):
                    _copy(mean, current.share_mean[span])

    def _spread(self, number: int) -> None:
        current = self._under_way[number]
        routes = current.routes
        self._take_results(current)
        if len(routes.shares) > 1:
            peers = [peer for peer in routes.shares if peer != self._tcp.pipeline]
            payloads = dict.fromkeys(peers, (view_of(current.share_mean),))
            for peer, memory in self._on_host.swap(payloads, current.part + 1).items():
                target = current.mean[routes.shares[peer]]
                _copy(self._tcp.as_values(memory, peer, target), target)
            self._on_host.confirm()
        for send in current.sends:  # the sends may still be reading the slice that the mean replaces
            send.result()
        self._vector.write(number, current.mean)
        del self._under_way[number]

    def _send(self, current: SliceUnderWay, values: Tensor, spans: Spans, part: int) -> None:
        payloads = {peer: [view_of(values[span]) for span in spans[peer]] for peer in spans}
        self._send_frames(current, payloads, part)

    def _send_frames(self, current: SliceUnderWay, payloads: Payloads, part: int) -> None:
        if len(self._vector) == 1:  # with a single slice, this thread has no other work meanwhile
            self._tcp.send_pieces(payloads, part)
        else:
            current.sends += self._tcp.start_sending(payloads, part)

    def _receive(self, spans: Spans, part: int, *, like: Tensor) -> dict[int, Sequence[Tensor]]:
        """Wait for a frame from each of these peers, and return the values of its spans."""
        peers = list(spans)
        received: dict[int, Sequence[Tensor]] = {}
        for peer, memory in zip(peers, self._tcp.collect_bytes(peers, part), strict=True):
            lengths = [span.stop - span.start for span in spans[peer]]
            values = self._tcp.as_values(memory, peer, like, sum(lengths))
            received[peer] = (values,) if len(lengths) == 1 else torch.split(values, lengths)
        return received


def _copy(source: Tensor, target: Tensor) -> None:
    """Copy `source` to `target`, unless it was received there. NumPy's large copies are faster than torch's."""
    if source.data_ptr() != target.data_ptr():
        np.copyto(np.asarray(view_of(target)), np.asarray(view_of(source)))


def mean_of(parts: Sequence[Tensor], result: Tensor, *, divisor: int | None = None) -> Tensor:
    """Write the mean of (n,) tensors to `result`: summed in order in at least float32, and rounded once.

    `result` may be the first or the second part. `divisor` replaces the number of parts, if the parts are sums.
    """
    divisor = divisor or len(parts)
    wide = torch.promote_types(result.dtype, torch.float32)
    if result.dtype == parts[0].dtype == wide and torch.get_num_threads() == 1:
        _mean_in_numpy([part.numpy() for part in parts], result.numpy(), divisor)
        return result
    for start in range(0, result.numel(), BLOCK):  # work in blocks, so that the division finds the sum in the cache
        first, *rest = (part[start : start + BLOCK].to(wide) for part in parts)
        block = result[start : start + BLOCK]
        total = block if block.dtype == wide else torch.empty_like(first)
        torch.add(first, rest[0], out=total)
        for part in rest[1:]:
            total += part
        if divisor > 1:
            total /= divisor
        if total is not block:
            block.copy_(total)
    return result


def _mean_in_numpy(parts: Sequence[NDArray[Any]], result: NDArray[Any], divisor: int) -> None:
    """Compute `mean_of` on one thread, where NumPy's cheaper calls allow blocks that fit the L2 cache."""
    first, second, *rest = parts
    with np.errstate(all="ignore"):  # overflowed gradients are averaged too
        for start in range(0, len(result), NUMPY_BLOCK):
            block = slice(start, start + NUMPY_BLOCK)
            total = np.add(first[block], second[block], out=result[block])
            for part in rest:
                total += part[block]
            if divisor.bit_count() > 1:
                total /= divisor
            elif divisor > 1:  # for a power of two, the faster multiplication gives the same bits
                total *= 1 / divisor
