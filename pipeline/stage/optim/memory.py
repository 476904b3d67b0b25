"""Measure the memory of any optimiser, by stepping it on small stand-ins for the parameters."""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from pipeline.core.log import get_logger
from pipeline.models.global_rng import kept_generators
from pipeline.models.memory_terms import NO_SCRATCH, StepScratch
from pipeline.models.memory_tracker import LiveBytes, stored_bytes
from pipeline.stage.optim.base import OptimizerFactory
from pipeline.stage.optim.checks import refusing_collectives
from pipeline.stage.optim.copies import copy_optimizer, without_global_hooks
from pipeline.stage.optim.float32_step import ParameterUpdate, step_in_float32, steps_in_float32
from pipeline.torch_internals import forcing_eager, tree_leaves

logger = get_logger(__name__)

MAX_ELEMENTS = 1 << 16  # largest stand-in; 8-bit optimisers keep tensors of fewer than 4,096 elements in float32
UNKNOWN_STATE = 2.0  # AdamW's state size, assumed for an optimiser that fails on stand-ins

Named = Sequence[tuple[str, nn.Parameter]]
Build = Callable[[Named], Optimizer]  # stand-ins -> a new optimiser on them


class OptimizerMemory(NamedTuple):
    """An optimiser's state, in copies of the trained weights, and the temporary memory of its step."""

    state: float
    scratch: StepScratch = NO_SCRATCH


def built_in(factory: OptimizerFactory) -> Build:
    """Return the builder of a built-in optimiser, which steps as a stage steps it."""

    def build(named: Named) -> Optimizer:
        optimizer = factory([{"params": list(named)}])
        if steps_in_float32(optimizer, named[0][1]):
            vars(optimizer)["step"] = partial(_first_sliced_step, optimizer, named)
        return optimizer

    return build


def _first_sliced_step(optimizer: Optimizer, named: Named) -> None:
    """Make the state. Later steps do nothing, since the memory of a bucket does not grow with the weights."""
    del vars(optimizer)["step"]
    for name, parameter in named:
        update = ParameterUpdate(optimizer.param_groups[0], name, parameter, torch.ones_like(parameter))
        step_in_float32(optimizer, [update], 0)
    vars(optimizer)["step"] = lambda: None


def groups_of(optimizer: Optimizer) -> list[tuple[Build, Named]]:
    """Return an optimiser object's groups as `measure_optimizer` takes them; the object itself is never stepped."""

    def builder(number: int) -> Build:
        def build(named: Named) -> Optimizer:
            twin, _ = copy_optimizer(optimizer, None, fresh=True)
            twin.param_groups = [twin.param_groups[number] | {"params": [parameter for _, parameter in named]}]
            return twin

        return build

    groups = enumerate(optimizer.param_groups)
    return [(builder(number), [("", parameter) for parameter in group["params"]]) for number, group in groups]


def measure_optimizer(groups: Sequence[tuple[Build, Named]], trained: int, device: torch.device) -> OptimizerMemory:
    """Measure each shape of each group once. The caller holds the lock of the random generators.

    Args:
        trained: the bytes of the model's trained parameters, of which the groups may lack some.
    """
    sizes = Counter[Any]()
    first = dict[Any, tuple[Build, str, Tensor]]()
    for build, named in groups:
        for name, parameter in (pair for pair in named if pair[1].requires_grad and pair[1].numel()):
            key = build, parameter.shape, parameter.dtype
            sizes[key] += parameter.numel() * parameter.element_size()
            first.setdefault(key, (build, name, parameter))
    if not sizes:
        return OptimizerMemory(0.0)
    try:
        with forcing_eager(), kept_generators(device), without_global_hooks():
            state = sum(size * _state(*first[key], device) for key, size in sizes.items()) / max(1, trained)
            largest = max(first.values(), key=lambda entry: entry[2].numel())
            one, two, three = (_scratch(*largest, device, count) for count in (1, 2, 3))
    except Exception as error:  # the optimiser needs its real parameters; other errors recur in the first step
        logger.info(
            f"could not measure the optimiser's memory use ({type(error).__name__}); assuming the same as for AdamW"
        )
        return OptimizerMemory(UNKNOWN_STATE)
    of_all = max(0.0, three - two)
    return OptimizerMemory(round(state, 3), StepScratch(round(of_all, 2), round(max(0.0, one - of_all), 2)))


def _stepped(build: Build, name: str, like: Tensor, device: torch.device, count: int) -> tuple[Optimizer, list[Tensor]]:
    """Return an optimiser after its first step on `count` stand-ins, and the stand-ins."""
    shape = list(like.shape)
    while math.prod(shape) > MAX_ELEMENTS:  # down to the next power of two, which fills whole quantisation blocks
        shape[shape.index(max(shape))] = 1 << (max(shape) - 1).bit_length() - 1
    parameters = [nn.Parameter(torch.randn(shape, dtype=like.dtype, device=device)) for _ in range(count)]
    for parameter in parameters:
        parameter.grad = torch.randn_like(parameter)
    optimizer = build([(name, parameter) for parameter in parameters])
    with refusing_collectives(type(optimizer)):  # the other ranks do not measure
        optimizer.step()
    return optimizer, [*parameters]


def _state(build: Build, name: str, like: Tensor, device: torch.device) -> float:
    optimizer, (parameter,) = _stepped(build, name, like, device, 1)
    return sum(map(stored_bytes, _state_tensors(optimizer))) / parameter.nbytes


def _scratch(build: Build, name: str, like: Tensor, device: torch.device, count: int) -> float:
    optimizer, parameters = _stepped(build, name, like, device, count)
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    with LiveBytes(*parameters, *gradients, *_state_tensors(optimizer)) as live:
        optimizer.step()
    return float(live.most / parameters[0].nbytes)


def _state_tensors(optimizer: Optimizer) -> list[Tensor]:
    return [value for value in tree_leaves(list(optimizer.state.values())) if isinstance(value, Tensor)]
