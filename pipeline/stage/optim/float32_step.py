"""Step a built-in optimiser on 16-bit weights without losing small updates.

    weight, gradient, state  --copy-->  float32  --optimizer.step()-->  --stochastic rounding-->  weight, state

The state is rounded in the same way, since bfloat16 would also drop the decay of Adam's second moment. Only one slice
of one parameter is in float32 at a time.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from pipeline.stage.optim.adamw8bit import BLOCK, AdamW8bit
from pipeline.stage.optim.gradient_stash import GradientStash
from pipeline.stage.optim.lamb import Lamb
from pipeline.stage.optim.lars import Lars
from pipeline.stage.optim.muon import MATRIX_MOMENTA, MuonWithAdamW
from pipeline.stage.optim.rounding import DROPPED_BITS, round_into, rounding_seed
from pipeline.stage.optim.state import STEP, built_in_state, state_keys

CPU_SLICE, GPU_SLICE = 1 << 18, 1 << 22  # elements: within a CPU's cache, and few kernel launches on a GPU


def steps_in_float32(optimizer: Optimizer, weight: Tensor) -> bool:
    """Whether this weight needs `step_in_float32`. The CPU kernels of adamw8bit need its slices for any dtype."""
    if isinstance(optimizer, AdamW8bit):
        return True
    is_narrow = weight.dtype in DROPPED_BITS
    return is_narrow and state_keys(optimizer) is not None and not isinstance(optimizer, GradientStash)


@torch.no_grad()
def step_in_float32(
    optimizer: Optimizer, group: dict[str, Any], name: str, weight: Tensor, gradient: Tensor, seed: int
) -> None:
    """Update one parameter of `group`; `seed` must differ from step to step."""
    state = optimizer.state[weight]
    if not state:  # Muon's, whose keys depend on the parameter, is made by its own step
        keys = sorted(state_keys(optimizer) or ())
        state.update({key: built_in_state(optimizer, key, weight, group) for key in keys})
    tensors = {"weight": weight, "gradient": gradient, **{key: each for key, each in state.items() if key != STEP}}
    count, size = weight.numel(), CPU_SLICE if weight.is_cpu else GPU_SLICE
    is_muon = isinstance(optimizer, MuonWithAdamW) and MATRIX_MOMENTA[0] in state
    whole = is_muon or isinstance(optimizer, Lars | Lamb) or not all(each.is_contiguous() for each in tensors.values())
    step = {key: value for key, value in state.items() if key == STEP}
    for start in [0] if whole else range(0, count, size):
        parts = tensors if whole else {key: _slice(each, start, size, count) for key, each in tensors.items()}
        wide = {key: _widened(each) for key, each in parts.items()}
        counted = {key: value.clone() for key, value in step.items()}  # each slice counts this step
        _step(optimizer, group, name, wide | counted)
        for key in (key for key in parts if key != "gradient" and wide[key] is not parts[key]):
            round_into(parts[key], wide[key], rounding_seed(f"{name}.{key}", seed), start=start)
        state.update(counted)


def _slice(tensor: Tensor, start: int, size: int, count: int) -> Tensor:
    """Return what belongs to `size` weights from `start` on, of one value per weight or one per block."""
    per_value = 1 if tensor.numel() == count else BLOCK
    return tensor.view(-1)[start // per_value : (start + size) // per_value]


def _widened(tensor: Tensor) -> Tensor:
    """Return a float32 copy of 16-bit floats. Fused kernels need one memory format for all, so it is contiguous."""
    return (tensor.float() if tensor.dtype in DROPPED_BITS else tensor).contiguous()


def _step(optimizer: Optimizer, group: dict[str, Any], name: str, state: dict[str, Tensor]) -> None:
    """Step the optimiser on the "weight" and "gradient" in `state` alone."""
    groups, weight = optimizer.param_groups, nn.Parameter(state.pop("weight"))
    weight.grad = state.pop("gradient")
    optimizer.param_groups, optimizer.state[weight] = [{**group, "params": [weight], "param_names": [name]}], state
    try:
        optimizer.step()
    finally:
        optimizer.param_groups = groups
        del optimizer.state[weight]
