"""Exchanges the buckets of stock DDP as int8.

DDP's buckets mix matrices and vectors, without padding. Each bucket is therefore copied for the exchange, and back:

    DDP's bucket    | matrix | bias | small matrix | matrix |
    its copy        | matrix, padding | matrix, padding | padding | bias | small matrix |
                    '------------------- int8 --------------------'------- exact -------'

The copy is made piece by piece, since DDP's first bucket is the whole model. The result is written into DDP's own
buffer, as `gradient_as_bucket_view` needs.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import GradBucket  # type: ignore[attr-defined]

from pipeline.api.ddp_connection import Connection
from pipeline.core.all_reduce_codecs import BLOCK, INT8, describe_exact_limit, exact_limit
from pipeline.core.log import get_logger
from pipeline.errors import UserError
from pipeline.replicas.all_reduce import BucketSpec
from pipeline.replicas.buckets import flat_traffic, two_level_traffic
from pipeline.replicas.rounding_watch import Matrix, RoundingWatch
from pipeline.sync.compression.int8_rows import is_quantised

logger = get_logger(__name__)


def is_capturing(device: torch.device) -> bool:
    """Return whether the current stream records a CUDA graph, during which no event may be queried."""
    return device.type == "cuda" and torch.cuda.is_current_stream_capturing()


@dataclass
class _Piece:
    """A part of a bucket's copy.

    Attributes:
        starts, sizes: the offsets and lengths of the piece's ranges in DDP's bucket. Padding has no start.
    """

    codec: str | None
    starts: list[int | None] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    numel: int = 0


class _Layout:
    """The copy of one of DDP's buckets.

    Attributes:
        matrices: the matrices that are sent as int8, with their offsets in DDP's bucket.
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
                raise UserError(
                    "DDP trains a parameter that is not in HookState's model; pass HookState the model that DDP wraps"
                )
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
        """Add a range of DDP's bucket, or padding, and begin as many pieces as the range needs."""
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
    """Exchanges the buckets of one model. `trained` holds the parameters whose gradients DDP averages.

    Attributes:
        bytes_between_hosts: the bytes that all ranks have sent to other hosts so far.
    """

    def __init__(self, model: nn.Module, trained: Sequence[Tensor], connection: Connection) -> None:
        matrices = [(each.numel(), each.dtype.itemsize) for each in trained if is_quantised(each.shape, each.dtype)]
        self._limit = exact_limit(matrices)
        self._names: dict[Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
        self._connection = connection
        self._hosts = connection.hosts
        self._layouts: dict[int, _Layout] = {}  # bucket index -> layout
        self.bytes_between_hosts = 0
        if dist.get_rank() == 0:
            logger.info(f"heturun's hook sends int8 between {len(set(self._hosts))} hosts")
            logger.info(describe_exact_limit(self._limit, [numel for numel, _ in matrices]))

    def start(self, bucket: GradBucket, weight: float) -> torch.futures.Future[Tensor]:
        buffer = bucket.buffer()
        layout = self._layout_of(bucket)
        for piece in layout.pieces:
            spec = BucketSpec(piece.numel, buffer.dtype, piece.codec)
            traffic = two_level_traffic(spec, self._hosts, passes_messages_on=True)
            self.bytes_between_hosts += traffic.between_hosts * len(self._hosts)
        return self._connection.start(partial(self._average, buffer, layout, weight), buffer)

    def stock_bytes(self, buffer: Tensor) -> int:
        """Return the bytes that DDP's own all-reduce of a bucket sends between hosts."""
        traffic = flat_traffic(BucketSpec(buffer.numel(), buffer.dtype, None), self._hosts, nccl=self._connection.nccl)
        return traffic.between_hosts * len(self._hosts)

    def _layout_of(self, bucket: GradBucket) -> _Layout:
        """Return a bucket's layout. DDP rebuilds its buckets after the first update."""
        parameters = bucket.parameters()
        layout = self._layouts.get(bucket.index())
        if layout is None or layout.key != [id(parameter) for parameter in parameters]:
            layout = _Layout(parameters, self._names, self._limit, self._connection.unit, self._connection.piece_size)
            self._layouts[bucket.index()] = layout
        return layout

    def _average(self, buffer: Tensor, layout: _Layout, weight: float) -> None:
        """Replace the buffer by the mean. All tensors that this method allocates stay on its stream."""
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
        with layout.copy_of(piece, buffer, self._connection.device) as packed:
            if factor != 1:
                packed.mul_(factor)
            self._connection.exchange.average(packed, piece.codec, is_divided=is_divided)
