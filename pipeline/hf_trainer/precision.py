"""Mixed precision as the stock class has it: autocast inside the model's forward only, and float32 outputs."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any

import torch
from accelerate.utils import convert_to_fp32
from torch import nn

from pipeline.core import patches


@contextmanager
def in_stock_precision(model: nn.Module, args: Any) -> Iterator[None]:
    """Confine the autocast of a stage or a trial to the model's forward, and convert its outputs, as Accelerate does.

    Args:
        args: the `TrainingArguments`. Some trials run without autocast, and their outputs are converted all the same.
    """
    dtypes = {kind: torch.get_autocast_dtype(kind) for kind in ("cpu", "cuda") if torch.is_autocast_enabled(kind)}
    if not dtypes and args.mixed_precision == "no":
        yield
        return
    forward = model.forward

    @wraps(forward)
    def mixed_forward(*more: Any, **named: Any) -> Any:
        with _autocast(dtypes, enabled=True):
            outputs = forward(*more, **named)
        return convert_to_fp32(outputs)

    with _autocast(dtypes, enabled=False), patches.MODEL_METHODS.applied(model, forward=mixed_forward):
        yield


@contextmanager
def _autocast(dtypes: Mapping[str, torch.dtype], *, enabled: bool) -> Iterator[None]:
    with ExitStack() as stack:
        for kind, dtype in dtypes.items():
            stack.enter_context(torch.autocast(kind, dtype=dtype, enabled=enabled))
        yield
