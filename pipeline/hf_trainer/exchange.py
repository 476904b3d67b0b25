"""Metrics and batches in the form in which the ranks of a Trainer's job send and compare them."""

import json
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from pipeline.models.checksums import checksum_of_inputs, fast_checksum
from pipeline.models.replay.structure import Described, Known

MAX_METRIC_CHARACTERS = 1 << 16  # longest metric as JSON; the coordinator's messages are limited in size
COPIED_ELEMENTS = 1 << 16  # size of the largest tensor that is copied to the host for a checksum


def sendable(metrics: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the metrics that JSON keeps as they are, with scalars of NumPy and torch as Python's numbers."""
    kept = {}
    for name, value in metrics.items():
        if isinstance(value, Tensor | np.ndarray | np.generic) and value.ndim == 0:
            value = value.item()
        try:
            text = json.dumps(value)
        except TypeError, ValueError:
            continue
        is_kept = isinstance(value, float) or json.loads(text) == value
        if isinstance(name, str) and is_kept and len(text) <= MAX_METRIC_CHARACTERS:
            kept[name] = value
    return kept


def digest(value: Any) -> int:
    """Return a checksum of a batch or a sample: of its structure, its Python values and its tensors."""
    if isinstance(value, Mapping):  # the order of the keys may come from a set, and so vary
        value = {key: value[key] for key in sorted(value, key=str)}
    described = Described(value, Known())
    dense = [tensor for tensor in described.tensors if tensor.layout is torch.strided and not tensor.is_nested]
    return zlib.crc32(json.dumps(described.tree).encode(), checksum_of_tensors(dense))


def checksum_of_tensors(tensors: Sequence[Tensor]) -> int:
    """Return a checksum for which no large tensor leaves its device."""
    small = [tensor for tensor in tensors if tensor.numel() <= COPIED_ELEMENTS]
    of_large = [fast_checksum(tensor) for tensor in tensors if tensor.numel() > COPIED_ELEMENTS]
    return zlib.crc32(repr(of_large).encode(), checksum_of_inputs(small))
