"""`nn.TransformerEncoder`'s results at padded positions, as one process gets them.

Without gradients, torch drops the padding from a batch, and fills its positions with zeros afterwards. It skips this if
anything overrides torch's functions, as replay and remote tensors do. Its nested tensors could not be sent anyway.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import wraps
from typing import Any

import torch
from torch import Tensor, nn

from pipeline.core import patches


def zeroing_padding() -> AbstractContextManager[None]:
    """Context in which an encoder zeroes the padded positions wherever it would in one process."""
    stock: Callable[..., Tensor] = patches.PADDED_POSITIONS.original(nn.TransformerEncoder, "forward")

    @wraps(stock)
    def forward(
        self: nn.TransformerEncoder,
        src: Tensor,
        mask: Tensor | None = None,
        src_key_padding_mask: Tensor | None = None,
        is_causal: bool | None = None,
    ) -> Tensor:
        padding = src_key_padding_mask
        if mask is not None or padding is None or not _would_drop_padding(self, src, padding):
            return stock(self, src, mask, padding, is_causal)
        is_padded = padding.bool()
        output = src
        for layer in self.layers:
            output = layer(output, src_mask=None, is_causal=False, src_key_padding_mask=is_padded)
        output = output.masked_fill(is_padded.unsqueeze(-1), 0.0)
        return output if self.norm is None else self.norm(output)

    return patches.PADDED_POSITIONS.applied(nn.TransformerEncoder, forward=forward)


def _would_drop_padding(encoder: Any, inputs: Tensor, padding: Tensor) -> bool:
    """Whether torch would drop the padding if nothing overrode its functions."""
    first_layer = encoder.layers[0]
    if first_layer.training or not getattr(encoder, "use_nested_tensor", False):
        return False
    if not torch.backends.mha.get_fastpath_enabled() or torch.is_autocast_enabled():
        return False
    if inputs.dim() != 3 or inputs.is_nested:
        return False
    tensors = [inputs, *first_layer.parameters()]
    if not torch.overrides.has_torch_function(tensors):  # torch drops the padding itself
        return False
    if torch.is_grad_enabled() and any(tensor.requires_grad for tensor in tensors):
        return False
    is_padded = padding.bool()
    return not (is_padded[:, :-1] & ~is_padded[:, 1:]).any().item()  # all padding is at the end
