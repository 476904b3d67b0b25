"""Model and message sizes for ChocoSGD's log."""

from collections.abc import Sequence
from typing import Any

import torch

from pipeline.models.layered import build_whole
from pipeline.settings import default_settings
from pipeline.sync.compression import make_compressor
from pipeline.zoo import make_model


def parameter_sizes(model: str, **options: Any) -> list[int]:
    """Return the number of elements of each parameter; `options` are passed to `make_model`."""
    made = make_model(model, **options)
    return [parameter.numel() for parameter in build_whole(made, seed=0).parameters()]


def message_bytes(sizes: Sequence[int], compressor: str | None) -> int:
    """Return the bytes of one message for parameters of these sizes; uncompressed float32 if `compressor` is None."""
    if compressor is None:
        return 4 * sum(sizes)
    coder = make_compressor(compressor, default_settings("resnet"))
    total = 0
    for size in sizes:
        x = torch.ones(size)
        payload, _ = coder.encode(x, coder.init(x))
        total += sum(tensor.nbytes for tensor in payload)
    return total
