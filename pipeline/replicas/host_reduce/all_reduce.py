"""All-reduce in place, in buckets that all replicas of a host have mapped.

                 chunk 0   chunk 1
    replica 0  | a0      | a1      |      replica 0 writes (a0 + b0) / 2 over a0 and b0
    replica 1  | b0      | b1      |      replica 1 writes (a1 + b1) / 2 over a1 and b1

Each chunk of a bucket has one owner on every host. Once all replicas of the host have signalled that the bucket is
FILLED, the owner adds their chunks in rank order. If there are other hosts, it averages the sum over Gloo with that
chunk's owners there; only this step has a codec. It then writes the mean into every replica's bucket, and signals DONE
after the last bucket. So a mean is computed once per host, and no two replicas ever write the same memory.

On one host there is no thread, since the cores are busy with the backward anyway: each `start` does the work that has
become possible, and `finish` does the rest. Across hosts a thread adds the chunks, so that each sum leaves at once.

All replicas get the same bits; with more than two replicas, the result may differ from Gloo's by rounding.
"""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from itertools import accumulate
from math import ceil

import torch
from torch import Tensor

from pipeline.replicas.all_reduce import BucketSpec, Mean, Timeout, Wait
from pipeline.replicas.background import ThreadRunner
from pipeline.replicas.buckets import round_up
from pipeline.replicas.host_reduce.signals import Member, Signals

FILLED = 0
DONE = 1
_ALIGNMENT = 64  # bytes: a cache line
_TILE_BYTES = 256 << 10  # tile size per thread; a tile stays in the core's cache from its sum to its last copy


def bucket_offsets(specs: Sequence[BucketSpec]) -> list[int]:
    """Return the byte at which each bucket starts in a segment, and then the size of the segment."""
    return list(accumulate((round_up(spec.numel * spec.dtype.itemsize, _ALIGNMENT) for spec in specs), initial=0))


def chunk_of(spec: BucketSpec, owner: int, owners: int) -> slice:
    """Return the elements of a bucket that belong to one of its owners; none if the bucket is too short."""
    size = round_up(ceil(spec.numel / owners), _ALIGNMENT // spec.dtype.itemsize)
    return slice(min(owner * size, spec.numel), min((owner + 1) * size, spec.numel))


class HostAllReduce:
    """An `AllReduce` through shared memory inside each host, and over Gloo between hosts.

    Args:
        members: the replicas of this host by rank, this replica included. Empty if it is alone on its host.
        owners: how many replicas of each host own chunks; the lowest ranks are the owners.
        replicas: the number of replicas on all hosts.
        across_hosts: averages over the owners of this replica's chunk; None on one host, or if it owns no chunk.
    """

    def __init__(
        self,
        specs: Sequence[BucketSpec],
        rank: int,
        members: Mapping[int, Member],
        *,
        owners: int,
        replicas: int,
        across_hosts: Mean | None,
        timeout: Timeout,
    ) -> None:
        ranks = sorted(members) or [rank]
        buckets = {member: _buckets_in(members.get(member), specs) for member in ranks}
        self.buckets = buckets[rank]
        self._specs = specs
        self._members = members
        self._replicas = replicas
        self._across_hosts = across_hosts
        self._signals = Signals(rank, members, timeout) if members else None
        self._peers = [member for member in ranks if member != rank]
        self._other_owners = [member for member in ranks[:owners] if member != rank]
        self._is_owner = rank in ranks[:owners]
        self._chunks = [  # per bucket: this replica's chunk in every member's copy of the bucket
            [buckets[member][index][chunk_of(spec, ranks.index(rank), owners)] for member in ranks]
            for index, spec in enumerate(specs)
        ]
        self._updates = 0  # updates finished so far
        self._summed = 0  # buckets summed so far in this update
        self._travelling: deque[tuple[list[Tensor], Wait]] = deque()  # chunks whose sum is in flight between hosts
        self._jobs: deque[Future[None]] = deque()  # the thread's jobs; only it uses the signals until they are done
        self._thread = None
        if across_hosts is not None and members:
            self._thread = ThreadRunner("the sum of this host's gradients", longest_s=3 * timeout.timeout_s)

    def start(self, index: int) -> None:
        if self._thread is not None:
            self._jobs.append(self._thread.start(self._signal_and_sum))
            return
        if self._signals is not None:
            self._signals.send(FILLED, self._other_owners)
        while self._is_owner and self._summed <= index and self._next_is_filled():
            self._sum_next()

    def finish(self) -> None:
        signals = self._signals
        while self._jobs:
            self._jobs.popleft().result()
        while self._is_owner and self._summed < len(self.buckets):
            self._wait_and_sum()
        while self._travelling:
            chunks, wait = self._travelling.popleft()
            wait()
            for tiles in _tiles(chunks):
                _spread(tiles)
        self._updates = self._updates + 1
        self._summed = 0
        if signals is not None:
            signals.send(DONE, self._peers if self._is_owner else ())
            signals.wait(DONE, self._updates, self._other_owners)

    def close(self) -> None:
        self.buckets = []
        self._chunks = []
        if self._thread is not None:
            self._thread.close()
        if self._across_hosts is not None:
            self._across_hosts.close()
        for member in self._members.values():
            member.close()

    def _next_number(self) -> int:
        """Return the total number of buckets that a member has filled, once it has filled the next bucket to sum."""
        return self._updates * len(self.buckets) + self._summed + 1

    def _next_is_filled(self) -> bool:
        return self._signals is None or self._signals.have_arrived(FILLED, self._next_number(), self._peers)

    def _signal_and_sum(self) -> None:
        assert self._signals is not None
        self._signals.send(FILLED, self._other_owners)
        self._wait_and_sum()

    def _wait_and_sum(self) -> None:
        assert self._signals is not None
        self._signals.wait(FILLED, self._next_number(), self._peers)
        self._sum_next()

    def _sum_next(self) -> None:
        """Add up this replica's chunk of the next bucket, in the memory of the host's first member."""
        chunks = self._chunks[self._summed]
        codec = self._specs[self._summed].codec
        self._summed += 1
        if not chunks[0].numel():
            return
        for tiles in _tiles(chunks):
            for tile in tiles[1:]:
                tiles[0].add_(tile)
            if self._across_hosts is None:
                self._spread_mean(tiles)
        if self._across_hosts is not None:
            self._travelling.append((chunks, self._across_hosts.start(chunks[0], codec)))

    def _spread_mean(self, tiles: Sequence[Tensor]) -> None:
        """Turn the sum in the first tile into the mean, and copy it to the others."""
        if self._replicas.bit_count() == 1:  # the same bits as a division, which is slower
            tiles[0].mul_(1 / self._replicas)
        else:
            tiles[0].div_(self._replicas)
        _spread(tiles)


def _spread(tiles: Sequence[Tensor]) -> None:
    for tile in tiles[1:]:
        tile.copy_(tiles[0])


def _buckets_in(member: Member | None, specs: Sequence[BucketSpec]) -> list[Tensor]:
    """Return the buckets in a member's segment; if `member` is None, allocate them in private memory."""
    if member is None:
        return [torch.zeros(spec.numel, dtype=spec.dtype, device="cpu") for spec in specs]
    offsets = bucket_offsets(specs)[:-1]
    return [member.segment.tensor(spec.dtype, at, spec.numel) for spec, at in zip(specs, offsets, strict=True)]


def _tiles(chunks: Sequence[Tensor]) -> Iterator[tuple[Tensor, ...]]:
    """Cut equal chunks into tiles, and yield the tiles at each position together."""
    numel = _TILE_BYTES * torch.get_num_threads() // chunks[0].element_size()
    return zip(*(torch.split(chunk, numel) for chunk in chunks), strict=True)
