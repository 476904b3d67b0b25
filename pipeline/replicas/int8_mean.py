"""The mean of static replicas under `--compressor int8`: exact inside each host, and one int8 message per host.

    1. inside a host    the owners get the host's sum of a shard each, and encode it
    2. between hosts    two hosts swap their messages, and both encode the sum. With more hosts, each adds up one piece
                        of all messages, encodes that sum, and gathers the others' sums
    3. inside a host    the owners pass the encoded sum on, and every replica decodes the same bytes

A shard is whole blocks, so the result does not depend on who owns it. Nothing is kept from one update to the next.

The phases are blocking collectives. Under NCCL these only occupy a side stream, which all sections of a worker share:
that gives one order on all ranks, with no thread and no wait on the host. Under Gloo a thread runs the collectives.
"""

import weakref
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from pipeline.core.all_reduce_codecs import BLOCK, INT8, ROW_BYTES
from pipeline.replicas.all_reduce import BucketSpec, Timeout, Wait
from pipeline.replicas.background import ThreadRunner
from pipeline.replicas.buckets import round_up
from pipeline.sync.compression.int8_rows import decode, decode_sum, encode, saturate
from pipeline.transport.gloo_wait import GlooWait

MAX_BLOCKS = 1 << 15  # 32 MiB of gradients. A larger bucket goes in parts, which bounds the buffers at 48 MiB


class HostGroups(NamedTuple):
    """A replica's process groups at the two levels: inside its host, and between hosts.

    Attributes:
        inside: the replicas of its host; None if it is alone, or is given their sum.
        between: the owners of its shard on all hosts; None if it owns no shard.
        hosts, replicas: the number of hosts, and of replicas on all hosts.
        owners: how many replicas of each host own a shard: all of them, or only the first.
    """

    inside: dist.ProcessGroup | None
    between: dist.ProcessGroup | None
    hosts: int
    replicas: int
    owners: int = 1


def largest_quantised(specs: Sequence[BucketSpec]) -> int:
    """Return the number of elements in the largest bucket that travels as int8; 0 if none does."""
    return max((spec.numel for spec in specs if spec.codec == INT8), default=0)


def largest_part(groups: HostGroups) -> int:
    """Return the largest number of elements that are exchanged at once."""
    return round_up(MAX_BLOCKS, groups.hosts * groups.owners) * BLOCK


def exchange_stream(device: torch.device) -> torch.cuda.Stream:
    """Return a new side stream. At normal priority, each small kernel would queue behind the backward's."""
    return torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]


class Int8Exchange:
    """The blocking collectives that average one bucket after another, and their buffers.

    Args:
        largest: elements in the largest quantised bucket. Each such bucket is a multiple of `hosts * owners` blocks.
    """

    def __init__(self, groups: HostGroups, largest: int, device: torch.device) -> None:
        # Weak references: a group's threads must end with torch.distributed, before Python exits.
        self._inside = None if groups.inside is None else weakref.ref(groups.inside)
        self._between = None if groups.between is None else weakref.ref(groups.between)
        self._local_rank = 0 if groups.inside is None else groups.inside.rank()
        self._host = 0 if groups.between is None else groups.between.rank()
        self._hosts = groups.hosts
        self._replicas = groups.replicas
        self._owners = groups.owners
        self._part_blocks = min(largest, largest_part(groups)) // BLOCK
        self._scratch = torch.empty(self._part_blocks, BLOCK, dtype=torch.float32, device=device)
        self._rows = torch.empty(2 * self._part_blocks, ROW_BYTES, dtype=torch.int8, device=device)

    def average(self, bucket: Tensor, codec: str | None, *, is_divided: bool = False) -> None:
        """Replace a bucket by its mean over the replicas; exactly, unless its codec is int8.

        Args:
            is_divided: whether the caller has already divided the bucket by the number of replicas.
        """
        divisor = 1 if is_divided else self._replicas
        if codec != INT8:
            self._average_exactly(bucket, divisor)
            return
        for blocks in torch.split(bucket.view(-1, BLOCK), self._part_blocks):
            self._average_blocks(blocks, divisor)

    def _average_exactly(self, bucket: Tensor, divisor: int) -> None:
        whole = bucket.unsqueeze(0)
        self._add_inside(whole)
        if self._between is not None and self._local_rank == 0:
            bucket.div_(divisor)  # divide before the sum, since devices round a division differently
            dist.all_reduce(bucket, group=self._between())
        self._pass_on_inside(whole)

    def _average_blocks(self, blocks: Tensor, divisor: int) -> None:
        shards = blocks.view(self._owners, -1, BLOCK)
        messages = self._rows[: len(blocks)].view(self._owners, -1, ROW_BYTES)
        self._add_inside(shards)
        if self._between is not None:
            exchange = self._swap if self._hosts == 2 else self._add_in_pieces
            exchange(shards[self._local_rank], messages[self._local_rank], self._between(), divisor)
        self._pass_on_inside(messages)
        decode_sum([messages], shards, self._scratch)

    def _add_inside(self, shards: Tensor) -> None:
        """Leave the host's sum of `shards[i]` on its replica i."""
        if self._inside is None:
            return
        if len(shards) == 1:
            dist.reduce(shards, group=self._inside(), group_dst=0)
        else:
            _reduce_scatter(shards, self._local_rank, self._inside())

    def _pass_on_inside(self, shards: Tensor) -> None:
        """Copy `shards[i]` from the host's replica i to the others."""
        if self._inside is None:
            return
        if len(shards) == 1:
            dist.broadcast(shards, group=self._inside(), group_src=0)
        else:
            _all_gather(shards, self._local_rank, self._inside())

    def _swap(self, shard: Tensor, message: Tensor, group: dist.ProcessGroup | None, divisor: int) -> None:
        """Fill `message` with the sum of both hosts' messages.

        Both hosts get the same bits, since both encode on CPUs or on one vendor's GPUs. Passing both messages on
        instead would spare a rounding, but double the last phase, which is slow over PCIe.
        """
        both = self._rows[-2 * len(shard) :].view(2, -1, ROW_BYTES)
        encode(shard, both[self._host], self._scratch, divisor=divisor)
        _all_gather(both, self._host, group)
        decode_sum(both.unbind(), shard, self._scratch)
        saturate(shard)
        encode(shard, message, self._scratch)

    def _add_in_pieces(self, shard: Tensor, message: Tensor, group: dist.ProcessGroup | None, divisor: int) -> None:
        """Fill `message` with the sum of all hosts' messages."""
        pieces = message.view(self._hosts, -1, ROW_BYTES)
        received = self._rows[-len(shard) :].view_as(pieces)
        encode(shard, message, self._scratch, divisor=divisor)
        dist.all_to_all_single(received.view(-1), pieces.view(-1), group=group)

        piece_sum = shard[: pieces.shape[1]]
        torch.sum(decode(received, self._scratch), dim=0, out=piece_sum)
        saturate(piece_sum)
        encode(piece_sum, pieces[self._host], self._scratch)
        _all_gather(pieces, self._host, group)


def _reduce_scatter(shards: Tensor, own: int, group: dist.ProcessGroup | None) -> None:
    """Reduce-scatter in place."""
    dist.reduce_scatter_single(shards[own].view(-1), shards.view(-1), group=group)


def _all_gather(shards: Tensor, own: int, group: dist.ProcessGroup | None) -> None:
    """All-gather in place."""
    dist.all_gather_single(shards.view(-1), shards[own].view(-1), group=group)


class NcclInt8Mean:
    """A `Mean` that launches each bucket's whole exchange on a side stream."""

    def __init__(self, groups: HostGroups, largest: int, stream: torch.cuda.Stream) -> None:
        self._exchange = Int8Exchange(groups, largest, stream.device)
        self._stream = stream

    def start(self, bucket: Tensor, codec: str | None) -> Wait:
        self._stream.wait_stream(torch.cuda.current_stream(bucket.device))
        # Leaving a stream restores the current device's stream, which would create a context if that is another GPU.
        with torch.cuda.device(bucket.device), torch.cuda.stream(self._stream):
            self._exchange.average(bucket, codec)
        return self._wait

    def _wait(self) -> None:
        torch.cuda.current_stream(self._stream.device).wait_stream(self._stream)

    def close(self) -> None:
        self._wait()  # the buffers return to the compute stream's pool


class GlooInt8Mean:
    """A `Mean` that exchanges the buckets on a thread. GPU buckets pass through host memory, as always in Gloo."""

    def __init__(self, groups: HostGroups, largest: int, timeout: Timeout) -> None:
        self._exchange = Int8Exchange(groups, largest, torch.device("cpu"))
        self._groups = [weakref.ref(group) for group in (groups.inside, groups.between) if group is not None]
        self._timeout = timeout
        self._thread = ThreadRunner("the exchange of int8 gradients", longest_s=3 * timeout.timeout_s)
        self._host_copies: dict[int, Tensor] = {}  # bucket's address -> its pinned copy

    def start(self, bucket: Tensor, codec: str | None) -> Wait:
        if bucket.is_cpu:
            return self._thread.start(partial(self._average, bucket, codec)).result

        if bucket.data_ptr() not in self._host_copies:
            pinned = torch.empty(bucket.shape, dtype=bucket.dtype, device="cpu", pin_memory=True)
            self._host_copies[bucket.data_ptr()] = pinned
        on_host = self._host_copies[bucket.data_ptr()]
        on_host.copy_(bucket, non_blocking=True)
        copied = torch.cuda.current_stream(bucket.device).record_event()
        averaged = self._thread.start(partial(self._average, on_host, codec, copied))

        def wait() -> None:
            averaged.result()
            bucket.copy_(on_host, non_blocking=True)

        return wait

    def _average(self, bucket: Tensor, codec: str | None, filled: torch.cuda.Event | None = None) -> None:
        if filled is not None:
            filled.synchronize()
        with self._timeout.naming_failures(), ExitStack() as waits:
            for group in self._groups:
                waits.enter_context(GlooWait(group(), self._timeout.timeout_s))
            self._exchange.average(bucket, codec)

    def close(self) -> None:
        self._thread.close()
