"""The cross-entropy of a linear head, computed for a few tokens at a time, so that the full logits never exist.

The backward computes each chunk's logits again. So a micro-batch in flight holds only the head's input, and the loss
scale of float16 is known when the gradients are computed.
"""

import math
from collections.abc import Callable
from functools import cache, partial
from typing import Any, override

import torch
import torch.nn.functional as F
from torch import Tensor

from pipeline.core.signatures import signature_of

MIN_CHUNKS = 8  # fewest chunks per loss
MAX_LOGITS = 1 << 25  # most logits per chunk

TokenLosses = Callable[[Tensor, Tensor], Tensor]  # (logits, labels) -> one loss per token


def chunk_tokens(tokens: int, classes: int) -> int:
    """Return the number of tokens whose logits exist at a time."""
    return max(1, min(math.ceil(tokens / MIN_CHUNKS), MAX_LOGITS // classes))


def token_losses(
    hidden: Tensor, weight: Tensor, bias: Tensor | None, labels: Tensor, *, ignore_index: int, label_smoothing: float
) -> Tensor:
    """Return `cross_entropy(linear(hidden, weight, bias), labels, reduction="none")`, in float32 or wider.

    hidden: (tokens, width), in the dtype of weight (classes, width) and bias (classes,); labels: (tokens,).
    """
    size = chunk_tokens(len(hidden), len(weight))
    with torch.autocast(hidden.device.type, enabled=False):
        # On 16-bit floats torch's function returns 16-bit losses, and with label smoothing it builds all logits.
        if _torch_has_it() and hidden.element_size() >= 4 and not label_smoothing:
            options = torch.nn.LinearCrossEntropyOptions(batch_chunk_size=size, chunking_method=None)
            return F.linear_cross_entropy(
                hidden, weight, labels, linear_bias=bias, reduction="none", ignore_index=ignore_index, options=options
            )
        losses = partial(_losses, ignore_index=ignore_index, label_smoothing=label_smoothing)
        return _InChunks.apply(hidden, weight, bias, labels, losses, size)  # type: ignore[no-any-return]


@cache
def _torch_has_it() -> bool:
    function = getattr(F, "linear_cross_entropy", None)
    return function is not None and {"linear_bias", "options"} <= signature_of(function).parameters.keys()


def _losses(logits: Tensor, labels: Tensor, **options: Any) -> Tensor:
    wide = logits.to(torch.promote_types(logits.dtype, torch.float32))
    return F.cross_entropy(wide, labels, reduction="none", **options)


class _InChunks(torch.autograd.Function):
    @staticmethod
    @override
    def forward(
        ctx: Any, hidden: Tensor, weight: Tensor, bias: Any, labels: Tensor, losses: TokenLosses, size: int
    ) -> Tensor:
        ctx.save_for_backward(hidden, weight, bias, labels)
        ctx.losses = losses
        ctx.size = size
        chunks = zip(torch.split(hidden, size), torch.split(labels, size), strict=True)
        return torch.cat([losses(F.linear(rows, weight, bias), wanted) for rows, wanted in chunks])

    @staticmethod
    @override
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> Any:
        hidden, weight, bias, labels = ctx.saved_tensors
        of_hidden, of_weight, of_bias = (
            torch.zeros_like(tensor) if needed else None
            for tensor, needed in zip((hidden, weight, bias), ctx.needs_input_grad, strict=False)
        )
        for rows in (slice(start, start + ctx.size) for start in range(0, len(hidden), ctx.size)):
            logits = F.linear(hidden[rows], weight, bias).requires_grad_()
            with torch.enable_grad():
                (of_logits,) = torch.autograd.grad(ctx.losses(logits, labels[rows]), logits, gradient[rows])
            if of_hidden is not None:
                of_hidden[rows] = of_logits @ weight
            if of_weight is not None:
                of_weight.addmm_(of_logits.T, hidden[rows])
            if of_bias is not None:
                of_bias += of_logits.sum(0)
        return of_hidden, of_weight, of_bias, None, None, None
