"""Make a forward on the CPU save for its backward what a GPU's kernels would, for estimates of memory."""

from collections.abc import Callable
from typing import Any, override

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode


def _attention(
    query: Tensor, key: Tensor, value: Tensor, attn_mask: Any = None, dropout_p: float = 0.0, *args: Any, **kwargs: Any
) -> Tensor:
    """Attend without saving the scores, as a GPU's fused kernel does. The CPU's fused kernel allows no dropout."""
    return F.scaled_dot_product_attention(query, key, value, attn_mask, 0.0, *args, **kwargs)


def _dropout(values: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False) -> Tensor:
    """Apply dropout as a GPU does, which saves a byte per value; the CPU's saves a mask of the values' dtype."""
    if inplace or not training or not 0 < p < 1:
        return F.dropout(values, p, training, inplace)
    output, _ = torch.native_dropout(values, p, True)
    return output


_AS_ON_GPU: dict[object, Callable[..., Tensor]] = {F.scaled_dot_product_attention: _attention, F.dropout: _dropout}


class SavingAsOnGpu(TorchFunctionMode):
    """Imitates a GPU's kernels on tensors without values: results keep their shapes, but not their content."""

    @override
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _AS_ON_GPU.get(func, func)(*args, **(kwargs or {}))
