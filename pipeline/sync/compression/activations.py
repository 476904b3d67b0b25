"""Compress the tensors that cross a stage boundary (`--activation-compression`).

    (hidden, mask)   ->   (| levels | scales | mask |, a marker for hidden, a marker for mask)

A message becomes one buffer, so that a slow link needs one round trip for it. A marker is an empty tensor of the
original dtype and of shape (0, kind, *original shape). Transports pass shapes on the host, and only when they change,
so the receiver never waits for a GPU to learn what it got. A message with nothing to compress keeps its tensors, and
gets one marker of shape (0,).

Validation, tied weights and the batch's own tensors in a cut model are never compressed. `simulate`, `plan` and the
balanced partition count the smaller messages, but not the time to encode them, nor tensors that stay exact because of
their values or origin.
"""

from collections.abc import Callable
from math import ceil
from typing import NamedTuple

import torch
from torch import Tensor

from pipeline.core.activation_compression import BYTES_PER_VALUE, MIN_VALUES
from pipeline.core.stateless_rng import draw
from pipeline.sync.comm_ops import Payload
from pipeline.sync.compression.cast import BFloat16
from pipeline.sync.compression.int8 import BLOCK, Int8, UnbiasedInt8
from pipeline.sync.compression.protocol import Compressor

MAX_MAGNITUDE = 1e37  # above this magnitude, rounding may overflow
MASK_MAGNITUDE = 8192.0  # additive masks are at least -10,000; in int8 they would erase the rest of their block
ALIGNMENT = 8  # bytes; enough for every dtype
# A marker's kind is _EXACT or _COMPRESSED, plus _CHANNELS_LAST for a tensor in that memory format.
_EXACT = 1
_COMPRESSED = 2
_CHANNELS_LAST = 2


class _Direction(NamedTuple):
    """A compressor, and the magnitude from which a tensor is sent exactly."""

    compressor: Compressor
    limit: float


class ActivationCodec:
    """Encodes activations with rounding to nearest, and int8 gradients with stochastic rounding.

    A tensor is sent exactly if it is small or not floating-point, has a huge or non-finite value, or holds only whole
    numbers, as masks and positions do.

    Args:
        compression: "bf16" or "int8".
        device: where the transport expects tensors.
        synchronize: waits until the tensors to encode have been computed.
    """

    def __init__(
        self, compression: str, *, device: torch.device, synchronize: Callable[[], object] = lambda: None
    ) -> None:
        self._device = device
        self._synchronize = synchronize
        self._is_int8 = compression == "int8"
        self._bytes_per_value = BYTES_PER_VALUE[compression]
        self._forward = self._backward = _Direction(BFloat16(), MAX_MAGNITUDE)
        if self._is_int8:
            self._forward = _Direction(Int8(), MASK_MAGNITUDE)
            self._backward = _Direction(UnbiasedInt8(), MAX_MAGNITUDE)

    def encode(self, tensors: Payload, *, gradients: bool, exact: int = 0) -> Payload:
        """Return the message for `tensors`, of which the first `exact` are not compressed."""
        direction = self._backward if gradients else self._forward
        chosen = [index for index, tensor in enumerate(tensors) if index >= exact and self._would_shrink(tensor)]
        if chosen:
            self._synchronize()
        payloads = {index: _compressed(_flat(tensors[index]), direction) for index in chosen}
        if not any(payloads.values()):
            return (*tensors, torch.empty(0, device=self._device))
        parts = list[Tensor]()
        markers = list[Tensor]()
        for index, tensor in enumerate(tensors):
            payload = payloads.get(index)
            parts += payload or (_flat(tensor),)
            kind = (_COMPRESSED if payload else _EXACT) + _CHANNELS_LAST * _is_channels_last(tensor)
            markers.append(torch.empty((0, kind, *tensor.shape), dtype=tensor.dtype, device=self._device))
        return (self._joined(parts), *markers)

    def decode(self, message: Payload) -> Payload:
        """Return the tensors of a message, in their dtypes and memory formats, each in memory of its own."""
        if message[-1].dim() == 1:
            return message[:-1]
        (buffer, *markers) = message
        tensors = []
        at = 0

        def take(count: int, dtype: torch.dtype) -> Tensor:
            nonlocal at
            start = at
            at = at + _aligned(count * dtype.itemsize)
            return buffer[start : start + count * dtype.itemsize].view(dtype)

        for marker in markers:
            kind = marker.shape[1]
            shape = marker.shape[2:]
            count = shape.numel()
            channels_last = kind > _COMPRESSED
            if kind - _CHANNELS_LAST * channels_last == _EXACT:
                flat = take(count, marker.dtype).clone()
            else:
                payload = tuple(take(*part) for part in self._payload_layout(count))
                flat = self._forward.compressor.decode(payload, buffer.new_empty(count, dtype=marker.dtype))
            tensors.append(_shaped(flat, shape, channels_last=channels_last))
        return tuple(tensors)

    def _would_shrink(self, tensor: Tensor) -> bool:
        return tensor.is_floating_point() and tensor.numel() >= MIN_VALUES and tensor.itemsize > self._bytes_per_value

    def _payload_layout(self, count: int) -> list[tuple[int, torch.dtype]]:
        """Return the length and dtype of each tensor that the compressors make of `count` values."""
        if self._is_int8:
            return [(count, torch.int8), (ceil(count / BLOCK), torch.float32)]
        return [(count, torch.bfloat16)]

    def _joined(self, parts: list[Tensor]) -> Tensor:
        buffer = torch.zeros(sum(_aligned(part.nbytes) for part in parts), dtype=torch.uint8, device=self._device)
        at = 0
        for part in parts:
            buffer[at : at + part.nbytes].view(part.dtype).copy_(part)
            at += _aligned(part.nbytes)
        return buffer


def _compressed(x: Tensor, direction: _Direction) -> Payload:
    """Return the payload of x, (n,), or () if x has to be sent exactly.

    The rounding noise is seeded by x's own range, so a run repeats, also after a resume, and no state is kept.
    """
    low, high = map(float, torch.stack(torch.aminmax(x)).tolist())
    if not -direction.limit < low <= high < direction.limit:  # a NaN is sent exactly too
        return ()
    if low.is_integer() and high.is_integer() and not bool(x.frac().any()):
        return ()
    compressor = direction.compressor
    return compressor.encode(x, compressor.init(x, draw(hash(low), hash(high))))[0]


def _is_channels_last(tensor: Tensor) -> bool:
    return tensor.dim() == 4 and not tensor.is_contiguous() and tensor.is_contiguous(memory_format=torch.channels_last)


def _flat(tensor: Tensor) -> Tensor:
    """Return a tensor's values as a contiguous vector; for a channels-last tensor, in the order of its memory."""
    tensor = tensor.detach()
    return (tensor.permute(0, 2, 3, 1) if _is_channels_last(tensor) else tensor).contiguous().view(-1)


def _shaped(flat: Tensor, shape: torch.Size, *, channels_last: bool) -> Tensor:
    """Invert `_flat`."""
    if not channels_last:
        return flat.view(shape).detach()
    batch, channels, height, width = shape
    return flat.view(batch, height, width, channels).permute(0, 3, 1, 2).detach()


def _aligned(nbytes: int) -> int:
    return ceil(nbytes / ALIGNMENT) * ALIGNMENT
