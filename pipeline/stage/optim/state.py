"""Per-parameter optimiser state: momenta shaped like the parameter, and a step count.

state[parameter]    momentum_buffer                  SGD with momentum; Muon's matrices
                    velocity                         LARS with momentum
                    exp_avg, exp_avg_sq, step        Adam, AdamW, LAMB; the step count is for bias correction
"""

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from pipeline.stage.optim.adamw8bit import MOMENTS, SCALES, AdamW8bit
from pipeline.stage.optim.base import state_dtype
from pipeline.stage.optim.gradient_stash import GradientStash
from pipeline.stage.optim.lamb import Lamb
from pipeline.stage.optim.lars import VELOCITY, Lars
from pipeline.stage.optim.muon import MATRIX_MOMENTA, OTHER_MOMENTA, MuonWithAdamW
from pipeline.stage.optim.mxnet import MOMENTUM, SQUARES, Adagrad, SignMomentum

STEP = "step"
OptimizerDict = dict[str, Any]


def is_momentum(key: str, value: Any, parameter: Tensor) -> bool:
    """Return whether a state entry is a momentum or moment; a step count never is, whatever its shape."""
    return key != STEP and isinstance(value, Tensor) and value.shape == parameter.shape and value.is_floating_point()


def keyed_momenta(state: OptimizerDict, parameter: Tensor) -> list[tuple[str, Tensor]]:
    """Return one parameter's momenta with their keys, sorted by key."""
    return [(key, state[key]) for key in sorted(state) if is_momentum(key, state[key], parameter)]


def momenta(state: OptimizerDict, parameter: Tensor) -> list[Tensor]:
    """Return one parameter's momenta, sorted by key."""
    return [momentum for _, momentum in keyed_momenta(state, parameter)]


@torch.no_grad()
def reset(states: Iterable[tuple[Tensor, OptimizerDict]]) -> None:
    """Zero the momenta and step count of each (parameter, state) pair, so that bias correction restarts too."""
    for parameter, state in states:
        for tensor in momenta(state, parameter):
            tensor.zero_()
        if isinstance(state.get(STEP), Tensor):
            state[STEP].zero_()
        elif STEP in state:
            state[STEP] = 0


def state_keys(optimizer: torch.optim.Optimizer) -> frozenset[str] | None:
    """Return the keys of the tensors that this optimiser keeps per parameter; None for an unknown optimiser."""
    if isinstance(optimizer, GradientStash):
        return frozenset()
    if isinstance(optimizer, torch.optim.SGD):
        return frozenset({"momentum_buffer"} if optimizer.defaults["momentum"] else ())
    if isinstance(optimizer, Lars):
        return frozenset({VELOCITY} if optimizer.defaults["momentum"] else ())
    if isinstance(optimizer, SignMomentum):
        return frozenset({MOMENTUM} if optimizer.defaults["momentum"] else ())
    if isinstance(optimizer, Adagrad):
        return frozenset({SQUARES})
    if isinstance(optimizer, torch.optim.RMSprop) and not optimizer.defaults["momentum"]:
        return frozenset({STEP, "square_avg"})
    if isinstance(optimizer, MuonWithAdamW):  # a parameter has either Muon's keys or AdamW's
        return frozenset({STEP, *MATRIX_MOMENTA, *OTHER_MOMENTA})
    if isinstance(optimizer, AdamW8bit):
        return frozenset({STEP, *MOMENTS, *SCALES})
    if isinstance(optimizer, Lamb):
        return frozenset({STEP, "exp_avg", "exp_avg_sq"})
    if isinstance(optimizer, torch.optim.Adam | torch.optim.AdamW):
        return frozenset(
            {STEP, "exp_avg", "exp_avg_sq"} | ({"max_exp_avg_sq"} if optimizer.defaults["amsgrad"] else set())
        )
    return None


def max_momenta(optimizer: torch.optim.Optimizer) -> int:
    """Return the most momenta that this optimiser keeps for one parameter; 1 for an unknown optimiser."""
    if isinstance(optimizer, MuonWithAdamW):
        return len(OTHER_MOMENTA)
    known = state_keys(optimizer)
    return 1 if known is None else len(known - {STEP, *SCALES})


def built_in_state(optimizer: torch.optim.Optimizer, key: str, parameter: Tensor, group: Mapping[str, Any]) -> Tensor:
    """Return the initial value of one of a built-in optimiser's `state_keys`."""
    if isinstance(optimizer, AdamW8bit):
        return optimizer.zeros(key, parameter)
    if key == STEP:
        return allocate_state(key, torch.Size(), parameter, group)
    return torch.zeros_like(parameter.detach(), dtype=state_dtype(parameter))


def allocate_state(key: str, shape: torch.Size, parameter: Tensor, group: Mapping[str, Any]) -> Tensor:
    """Return zeros for one state entry, with the dtype and device that torch's `load_state_dict` would choose.

    A step count is float32, on the parameter's device for a fused or capturable optimiser and on the CPU otherwise.
    Other entries have the parameter's dtype and device, and its memory format if they have its shape.
    """
    if key == STEP:
        there = bool(group.get("fused") or group.get("capturable"))
        return torch.zeros(shape, dtype=torch.float32, device=parameter.device if there else "cpu")
    if shape == parameter.shape:
        return torch.zeros_like(parameter.detach())
    return torch.zeros(shape, dtype=parameter.dtype, device=parameter.device)
