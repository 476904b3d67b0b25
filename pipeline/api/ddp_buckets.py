"""Exchanges the buckets of stock DDP as int8.

DDP's buckets mix matrices and vectors, without padding. Each is therefore copied for the exchange, and back:

    DDP's bucket    | matrix | bias | small matrix | matrix |
    its copy        | matrix, padding | matrix, padding | padding | bias | small matrix |
                    '------------------- int8 --------------------'------- exact -------'

The copy is made piece by piece, since DDP's first bucket is the whole model. The result is written into DDP's own
buffer, as `gradient_as_bucket_view` needs. Under NCCL the host only launches the exchange on a side stream; under Gloo
a thread makes it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]

from pipeline.cluster.json_collectives import gather_values
from pipeline.core.all_reduce_codecs import BLOCK, INT8, describe_exact_limit, exact_limit
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.replicas.all_reduce import BucketSpec, has_nccl
from pipeline.replicas.buckets import int8_unit, round_up, two_level_traffic
from pipeline.replicas.host_reduce.rendezvous import HostRendezvous
from pipeline.replicas.int8_mean import Int8Exchange, exchange_stream, largest_part
from pipeline.replicas.rounding_watch import Matrix, RoundingWatch
from pipeline.sync.compression.int8_rows import is_quantised, trained_matrices
from pipeline.torch_internals import group_timeout

logger = get_logger(__name__)


def gather_from_ranks(value: Any, device: torch.device) -> list[Any]:
    """Return every rank's value. It passes through the device only if the group takes no others' tensors."""
    if "cpu:" in dist.get_backend_config():
        device = torch.device("cpu")
    return gather_values(value, dist.group.WORLD, device=device)


def is_capturing(device: torch.device) -> bool:
    """Return whether the current stream records a CUDA graph, during which no event may be queried."""
    return device.type == "cuda" and torch.cuda.is_current_stream_capturing()


@dataclass
class _Piece:
    """A part of a bucket's copy.

    Attributes:
        starts, sizes: of its ranges in DDP's bucket. Padding has no start.
    """

    codec: str | None
    starts: list[int | None] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    numel: int = 0


class _Layout:
    """The copy of one of DDP's buckets.

    Attributes:
        matrices: those that travel as int8, with their places in DDP's bucket.
    """

    def __init__(
        self, parameters: Sequence[Tensor], names: Mapping[Tensor, str], limit: int, unit: int, piece_size: int
    ) -> None:
        self.key = [id(parameter) for parameter in parameters]
        self.matrices: list[Matrix] = []
        self.watch: RoundingWatch | None = None
        self.pieces: list[_Piece] = []
        self._unit = unit
        self._piece_size = piece_size
        exact = []
        offset = 0
        for parameter in parameters:
            if parameter not in names:
                raise UserError("DDP trains a parameter that the hook's model lacks; give HookState DDP's own model")
            if is_quantised(parameter.shape, parameter.dtype, limit):
                self.matrices.append(Matrix(names[parameter], offset, parameter.numel()))
            else:
                exact.append((offset, parameter.numel()))
            offset += parameter.numel()

        for matrix in self.matrices:
            self._append(INT8, matrix.offset, matrix.numel)
            self._append(INT8, None, -matrix.numel % BLOCK)
        self._append(INT8, None, -sum(piece.numel for piece in self.pieces) % unit)
        for start, size in exact:
            self._append(None, start, size)

    def _append(self, codec: str | None, start: int | None, size: int) -> None:
        """Add a range of DDP's bucket, or padding, and begin as many pieces as it needs."""
        done = 0
        while done < size:
            if not self.pieces or self.pieces[-1].codec != codec or self.pieces[-1].numel == self._piece_size:
                self.pieces.append(_Piece(codec))
            piece = self.pieces[-1]
            part = min(size - done, self._piece_size - piece.numel)
            piece.starts.append(None if start is None else start + done)
            piece.sizes.append(part)
            piece.numel += part
            done += part

    @contextmanager
    def copy_of(self, piece: _Piece, buffer: Tensor, device: torch.device) -> Iterator[Tensor]:
        """Yield a piece of the copy on this device, and then write it back."""
        zeros = buffer.new_zeros(self._unit if None in piece.starts else 0)
        ranges = zip(piece.starts, piece.sizes, strict=True)
        sources = [zeros[:size] if start is None else buffer[start : start + size] for start, size in ranges]
        packed = torch.cat(sources).to(device)
        yield packed
        results = torch.split(packed.to(buffer.device), piece.sizes)
        kept = [number for number, start in enumerate(piece.starts) if start is not None]
        if kept:
            torch._foreach_copy_([sources[number] for number in kept], [results[number] for number in kept])


class Int8Buckets:
    """Exchanges DDP's buckets between hosts, one after another. All ranks make it at the same time."""

    def __init__(self, model: nn.Module, hosts: Sequence[str], device: torch.device) -> None:
        matrices = trained_matrices(model.parameters())
        sizes = [numel for numel, _ in matrices]
        self._limit = exact_limit(matrices)
        self._names: dict[Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
        self._hosts = hosts
        self._unit = int8_unit(hosts)
        self._layouts: dict[int, _Layout] = {}  # by the bucket's index
        self.bytes_between_hosts = 0

        world: Any = dist.group.WORLD
        timeout = group_timeout(world, device)
        rendezvous = HostRendezvous(
            rank=world.rank(),
            stage=0,
            host=hosts[world.rank()],
            gather=partial(gather_from_ranks, device=device),
            new_group=lambda ranks, backend: dist.new_group(list(ranks), timeout, backend),
        )
        nccl = has_nccl(world, device)
        groups = rendezvous.host_groups(is_wanted=True, nccl=nccl)
        assert groups is not None
        largest = round_up(sum(round_up(numel, BLOCK) for numel in sizes), self._unit)
        self._piece_size = largest_part(groups)
        self._exchange_device = device if nccl else torch.device("cpu")
        self._exchange = Int8Exchange(groups, largest, self._exchange_device)
        self._stream = exchange_stream(device) if device.type == "cuda" else None
        # Python joins this thread at exit. A daemon could be inside torch then, which aborts the process.
        self._thread = None if nccl else ThreadPoolExecutor(1, "the exchange of int8 gradients")
        if nccl:
            self._warm_up(device, has_matrices=bool(sizes))
        if world.rank() == 0:
            logger.info(f"heturun's hook sends int8 between {groups.hosts} hosts")
            logger.info(describe_exact_limit(self._limit, sizes))

    def _warm_up(self, device: torch.device, *, has_matrices: bool) -> None:
        """Make each collective once, since NCCL allocates its buffers only then."""
        with self._on_side_stream(torch.cuda.current_stream(device).record_event()):
            zeros = torch.zeros(self._unit, dtype=torch.float32, device=device)
            self._exchange.average(zeros, None)
            if has_matrices:
                self._exchange.average(zeros, INT8)

    def start(self, bucket: GradBucket, weight: float) -> torch.futures.Future[Tensor]:
        buffer = bucket.buffer()
        layout = self._layout_of(bucket)
        for piece in layout.pieces:
            spec = BucketSpec(piece.numel, buffer.dtype, piece.codec)
            traffic = two_level_traffic(spec, self._hosts, passes_messages_on=True)
            self.bytes_between_hosts += traffic.between_hosts * len(self._hosts)

        filled = torch.cuda.current_stream(buffer.device).record_event() if buffer.is_cuda else None
        # With its device, a future makes the stream that waits for it wait for the one that has set its result.
        mean: torch.futures.Future[Tensor] = torch.futures.Future(devices=[buffer.device] if buffer.is_cuda else None)

        def average() -> None:
            with self._on_side_stream(filled):
                self._average(buffer, layout, weight)
                mean.set_result(buffer)

        def average_or_fail() -> None:
            try:
                average()
            except Exception as error:
                mean.set_exception(error)  # type: ignore[arg-type]

        if self._thread is None:
            average()
            return mean
        outcome = mean.then(lambda done: done.wait())  # DDP would take a bare exception for the result
        self._thread.submit(average_or_fail)
        return outcome

    def _layout_of(self, bucket: GradBucket) -> _Layout:
        """Return a bucket's layout. DDP rebuilds its buckets after the first update."""
        parameters = bucket.parameters()
        layout = self._layouts.get(bucket.index())
        if layout is None or layout.key != [id(parameter) for parameter in parameters]:
            layout = _Layout(parameters, self._names, self._limit, self._unit, self._piece_size)
            self._layouts[bucket.index()] = layout
        return layout

    @contextmanager
    def _on_side_stream(self, filled: torch.cuda.Event | None) -> Iterator[None]:
        if self._stream is None or filled is None:
            yield
            return
        # Leaving a stream restores that of the thread's current device, which would get a context if it is another.
        with torch.cuda.device(self._stream.device), torch.cuda.stream(self._stream):
            self._stream.wait_event(filled)
            yield

    def _average(self, buffer: Tensor, layout: _Layout, weight: float) -> None:
        """Replace the buffer by the mean. All that this allocates stays on its stream."""
        is_watched = bool(layout.matrices) and dist.get_rank() == 0 and not is_capturing(buffer.device)
        if is_watched and layout.watch is None:
            layout.watch = RoundingWatch(layout.matrices, buffer.dtype, buffer.device)
        watch = layout.watch if is_watched else None
        if watch is not None:
            watch.before(buffer)
        for piece in layout.pieces:
            self._average_piece(piece, buffer, layout, weight)
        if watch is not None:
            watch.after(buffer)

    def _average_piece(self, piece: _Piece, buffer: Tensor, layout: _Layout, weight: float) -> None:
        is_divided = buffer.dtype == torch.float16  # as under DDP, since a sum could overflow
        factor = weight / len(self._hosts) if is_divided else weight
        with layout.copy_of(piece, buffer, self._exchange_device) as packed:
            if factor != 1:
                packed.mul_(factor)
            self._exchange.average(packed, piece.codec, is_divided=is_divided)
