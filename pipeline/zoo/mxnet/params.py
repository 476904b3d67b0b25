"""Read and write MXNet's .params files, and convert between MXNet's and torch's parameter names.

u64 0x112, u64 0 │ u64 count, arrays │ u64 count, names, each after its length as u64           little-endian
array: u32 0xF993FAC9, i32 0 = dense │ u32 dimensions, i64 each │ i32 device type, number │ i32 type │ elements

stage1_unit1_conv1.weight        arg:stage1_unit1_conv1_weight
bn0.weight, .bias                arg:bn0_gamma, arg:bn0_beta
bn0.running_mean, .running_var   aux:bn0_moving_mean, aux:bn0_moving_var

Older files lack the kind of array (0xF993FAC8), or begin with the dimensions, each as u32.
"""

import math
import struct
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor

FILE = 0x112
DENSE = 0xF993FAC9
INT64_SHAPE = 0xF993FAC8
ON_CPU = (1, 0)
TYPES = (torch.float32, torch.float64, torch.float16, torch.uint8, torch.int32, torch.int8, torch.int64)
NORMS: Mapping[str, str] = MappingProxyType(
    {
        "weight": "arg:{}_gamma",
        "bias": "arg:{}_beta",
        "running_mean": "aux:{}_moving_mean",
        "running_var": "aux:{}_moving_var",
    }
)
OTHERS: Mapping[str, str] = MappingProxyType({"weight": "arg:{}_weight", "bias": "arg:{}_bias"})
ENDINGS = {
    mxnet_name.partition("}")[2]: f".{torch_name}"
    for table in (NORMS, OTHERS)
    for torch_name, mxnet_name in table.items()
}  # _gamma -> .weight


def to_mxnet_names(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Rename a state dict to MXNet's names, dropping entries that MXNet lacks (num_batches_tracked)."""
    named = {}
    for name, tensor in state.items():
        module, _, kind = name.rpartition(".")
        names = NORMS if f"{module}.running_mean" in state else OTHERS
        if kind in names:
            named[names[kind].format(module)] = tensor
    return named


def from_mxnet_name(mxnet_name: str) -> str:
    """Return the state-dict name for one of MXNet's parameter names.

    >>> from_mxnet_name("arg:bn0_gamma"), from_mxnet_name("aux:stage1_unit1_bn1_moving_var")
    ('bn0.weight', 'stage1_unit1_bn1.running_var')
    """
    name = mxnet_name.partition(":")[2] or mxnet_name
    ending = next((ending for ending in ENDINGS if name.endswith(ending)), None)
    return name if ending is None else name.removesuffix(ending) + ENDINGS[ending]


def to_bytes(arrays: Mapping[str, Tensor]) -> bytes:
    """Serialise arrays as a .params file; dtypes that MXNet lacks (bfloat16) become float32."""
    parts = [struct.pack("<3Q", FILE, 0, len(arrays))]
    for tensor in arrays.values():
        known = tensor.detach().cpu().contiguous()
        known = known if known.dtype in TYPES else known.float()
        shape = known.shape
        parts.append(struct.pack(f"<IiI{len(shape)}q", DENSE, 0, len(shape), *shape))
        parts.append(struct.pack("<3i", *ON_CPU, TYPES.index(known.dtype)))
        parts.append(known.numpy().tobytes())
    parts.append(struct.pack("<Q", len(arrays)))
    for name in arrays:
        encoded = name.encode()
        parts += [struct.pack("<Q", len(encoded)), encoded]
    return b"".join(parts)


class _Reader:
    """Sequential reader of little-endian values from bytes."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def numbers(self, layout: str) -> tuple[Any, ...]:
        return struct.unpack(f"<{layout}", self.take(struct.calcsize(f"<{layout}")))

    def take(self, count: int) -> bytes:
        taken = self._data[self._at : self._at + count]
        if len(taken) < count:
            raise ValueError("it is truncated")
        self._at += count
        return taken


def from_bytes(data: bytes) -> dict[str, Tensor]:
    """Parse a .params file into arrays by name.

    Raises:
        ValueError: the file is malformed or unsupported.
    """
    reader = _Reader(data)
    kind, _, count = reader.numbers("3Q")
    if kind != FILE:
        raise ValueError("it is not a .params file")
    arrays = [_array(reader) for _ in range(count)]
    (named,) = reader.numbers("Q")
    if named != count:
        raise ValueError(f"it has {count} arrays and {named} names")
    return {reader.take(*reader.numbers("Q")).decode(): array for array in arrays}


def _array(reader: _Reader) -> Tensor:
    (first,) = reader.numbers("I")
    if first == DENSE and reader.numbers("i") != (0,):
        raise ValueError("it has sparse arrays")
    wide = first in (DENSE, INT64_SHAPE)
    (dimensions,) = reader.numbers("I") if wide else (first,)
    if dimensions > 32:
        raise ValueError(f"it has an array of {dimensions} dimensions")
    shape = reader.numbers(f"{dimensions}{'q' if wide else 'I'}")
    *_, kind = reader.numbers("3i")
    if not 0 <= kind < len(TYPES) or min(shape, default=1) < 0:
        raise ValueError("it has an array with an unknown dtype or a negative size")
    data = reader.take(math.prod(shape) * TYPES[kind].itemsize)
    return torch.frombuffer(bytearray(data), dtype=TYPES[kind]).view(shape) if data else torch.empty(shape)
