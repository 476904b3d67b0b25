"""The int8 messages of the compressed all-reduce: one row of bytes for each block of 256 gradients.

    | 256 levels, int8 | scale, float32 |        level = round(x / u)      u = max |x| / 127 of the block

Any range of rows is a message too, so a bucket can be divided between ranks without changing a result. Unlike `Int8`,
this format does not saturate: an infinity or a NaN enters its block's scale, and so reaches every replica.

The caller provides all large tensors. `scratch` is float32, with at least as many blocks as are encoded or decoded.
"""

from collections.abc import Iterable, Sequence
from math import prod

import torch
from torch import Tensor

from pipeline.core.all_reduce_codecs import BLOCK

MAX_LEVEL = 127  # not taken from `int8.py`, since the hook for DDP must import without numpy
LARGEST_SUM = 3.4e38  # a little below float32's limit, so that 127 times its scale is finite


def is_quantised(shape: Sequence[int], dtype: torch.dtype, exact_limit: int = 0) -> bool:
    """Return whether a parameter's gradient travels as int8.

    Vectors are sent exactly: they are small, and their elements differ so much in magnitude that many would always
    round to zero. Matrices of up to `exact_limit` elements are sent exactly too.

    >>> [is_quantised(shape, torch.float32) for shape in [(8, 4), (8, 4, 1, 1), (8,), (1, 1, 8), ()]]
    [True, True, False, False, False]
    """
    return dtype.is_floating_point and prod(shape) > exact_limit and sum(size > 1 for size in shape) > 1


def trained_matrices(parameters: Iterable[Tensor]) -> list[tuple[int, int]]:
    """Return (number of elements, bytes per element) of each parameter that int8 may round."""
    matrices = []
    for parameter in parameters:
        if parameter.requires_grad and is_quantised(parameter.shape, parameter.dtype):
            matrices.append((parameter.numel(), parameter.dtype.itemsize))
    return matrices


def encode(blocks: Tensor, rows: Tensor, scratch: Tensor, *, divisor: int = 1) -> None:
    """Write `blocks / divisor`, of shape (n, 256), into n rows."""
    values = scratch[: len(blocks)]
    units = values.copy_(blocks).abs_().amax(dim=1, keepdim=True).div_(MAX_LEVEL)
    torch.div(units, divisor, out=_scales(rows))
    torch.div(blocks, units.clamp_(min=torch.finfo(units.dtype).tiny), out=values)
    _levels(rows).copy_(values.round_())


def decode(rows: Tensor, scratch: Tensor) -> Tensor:
    """Return the values of rows of shape (..., 260), in the memory of `scratch`."""
    levels = _levels(rows)
    values = scratch[: levels.numel() // BLOCK].view(levels.shape)
    return torch.mul(levels, _scales(rows), out=values)


def decode_sum(messages: Sequence[Tensor], blocks: Tensor, scratch: Tensor) -> None:
    """Write the sum of the messages into `blocks`, with the same bits on any device.

    Each product and each sum is an operation of its own, since only some processors would fuse them.
    """
    torch.mul(_levels(messages[0]), _scales(messages[0]), out=blocks)
    for message in messages[1:]:
        blocks.add_(decode(message, scratch))


def saturate(sums: Tensor) -> None:
    """Clamp sums of decoded messages, since rounding may have lifted them past their type's limit.

    A non-finite gradient stays non-finite: its scale has turned its block into NaN.
    """
    limit = min(LARGEST_SUM, torch.finfo(sums.dtype).max)
    sums.clamp_(-limit, limit)


def _levels(rows: Tensor) -> Tensor:
    return rows[..., :BLOCK]


def _scales(rows: Tensor) -> Tensor:
    return rows[..., BLOCK:].view(torch.float32)
