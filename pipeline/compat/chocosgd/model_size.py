"""How large a model is, and how much of it a worker sends in a step, as ChocoSGD's log tells."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from pipeline.models import make_model
from pipeline.models.layered import build_whole
from pipeline.settings import default_settings
from pipeline.sync.compression import make_compressor


def parameter_sizes(model: str, **options: Any) -> list[int]:
    """How many numbers each parameter has; `options` are those that its maker needs."""
    made = make_model(model, **options)
    return [parameter.numel() for parameter in build_whole(made, seed=0).parameters()]


def message_bytes(sizes: Sequence[int], compressor: str | None) -> int:
    """Bytes of one message about parameters of these sizes; None: as they are."""
    if compressor is None:
        return 4 * sum(sizes)
    coder, total = make_compressor(compressor, default_settings("resnet")), 0
    for size in sizes:
        x = torch.ones(size)
        payload, _ = coder.encode(x, coder.init(x))
        total += sum(tensor.nbytes for tensor in payload)
    return total
