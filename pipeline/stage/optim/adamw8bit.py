"""AdamW with 8-bit moments (Dettmers et al., ICLR 2022), computed by bitsandbytes.

The state has bitsandbytes' layout: `state1` and `state2` are the moments, and `absmax1` and `absmax2` their scales per
block. Small parameters keep float32 moments. Unlike in `bitsandbytes.optim.AdamW8bit` all state is tensors, and the
quantisation tables are not part of it, so that it can be stored and sliced like the other optimisers' state.
"""

import math
from functools import cache
from typing import Any, override

import torch
from torch import Tensor

from pipeline.errors import UserError
from pipeline.stage.optim.base import ForeachOptimizer

BLOCK = 256  # elements per scale
MIN_QUANTISED = 4096  # fewest elements in a parameter with 8-bit moments
MOMENTS = ("state1", "state2")
SCALES = ("absmax1", "absmax2")


class AdamW8bit(ForeachOptimizer):
    """Makes the updates of `bitsandbytes.optim.AdamW8bit`.

    Raises:
        UserError: bitsandbytes is not installed.
    """

    def __init__(self, params: Any, *, lr: float, betas: tuple[float, float], eps: float, weight_decay: float) -> None:
        _kernels()
        super().__init__(params, {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay})

    @staticmethod
    def zeros(key: str, weight: Tensor) -> Tensor:
        """Return the initial value of one entry of a parameter's state."""
        if key in MOMENTS:
            dtype = torch.uint8 if weight.numel() >= MIN_QUANTISED else torch.float32
            return torch.zeros(weight.shape, dtype=dtype, device=weight.device)
        if key in SCALES:
            return torch.zeros(math.ceil(weight.numel() / BLOCK), dtype=torch.float32, device=weight.device)
        return torch.zeros((), dtype=torch.float32, device="cpu")

    @override
    def _update_group(self, weights: list[Tensor], gradients: list[Tensor], group: dict[str, Any]) -> None:
        options = {key: group[key] for key in ("lr", "eps", "weight_decay")}
        options.update(zip(("beta1", "beta2"), group["betas"], strict=True), beta3=0.0, alpha=0.0)
        for weight, gradient in zip(weights, gradients, strict=True):
            state = self.state[weight]
            state.update({key: self.zeros(key, weight) for key in (*MOMENTS, *SCALES, "step") if key not in state})
            state["step"] += 1
            dense = weight.contiguous()
            arguments = {"g": gradient.contiguous(), "p": dense, **options, **state, "step": int(state["step"])}
            if state["state1"].dtype is torch.uint8:
                _kernels().optimizer_update_8bit_blockwise("adam", **arguments, **_tables(weight.device))
            else:
                _kernels().optimizer_update_32bit("adam", **{k: v for k, v in arguments.items() if k not in SCALES})
            weight.copy_(dense)


def _kernels() -> Any:
    try:
        from bitsandbytes import functional
    except ImportError as error:
        raise UserError(
            f"--optimizer adamw8bit needs bitsandbytes ({error}); run pip install 'bitsandbytes>=0.50' on every host"
        ) from None
    return functional


@cache
def _tables(device: torch.device) -> dict[str, Tensor]:
    """Return the values of the 256 codes, for each moment."""
    signs = {"qmap1": True, "qmap2": False}
    return {key: _kernels().create_dynamic_map(signed=signed).to(device) for key, signed in signs.items()}
