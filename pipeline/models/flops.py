"""Count the floating-point operations of training a model, without computing any."""

from copy import deepcopy

import torch

from pipeline.models.boundary import caller, from_inputs
from pipeline.models.layered import LayeredModel

SAMPLES = 2  # BatchNorm refuses a single one
PASSES = 3  # by convention, a backward counts as two forwards


@torch.no_grad()
def training_flops(model: LayeredModel) -> float:
    """Return the FLOPs per sample: three times what `FlopCounterMode` counts in a forward on the meta device."""
    from torch.utils.flop_counter import FlopCounterMode  # imports Triton

    value = from_inputs(tuple(tensor.to("meta") for tensor in model.sample(SAMPLES)))
    with FlopCounterMode(display=False) as counter:
        for block, skeleton in zip(model.blocks, model.skeletons, strict=True):
            value = caller(deepcopy(skeleton).train(), sequential=block.sequential)(value)
    forward_flops: int = counter.get_total_flops()
    return PASSES * forward_flops / SAMPLES
